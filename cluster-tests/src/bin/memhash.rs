//! Fills pages from a seed, verifies every byte of all of them on each pass, and rewrites some in between.
//!
//! usage: `memhash [MEBIBYTES [PASSES]]`; exits with status 1 at the first wrong byte and prints its page number.
#![forbid(unsafe_code)]

use std::process::ExitCode;

use inner_loops::pages::{Page, mix};

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1).map(|arg| arg.parse::<usize>());
    let (Ok(mebibytes), Ok(passes)) = (args.next().unwrap_or(Ok(32)), args.next().unwrap_or(Ok(8))) else {
        eprintln!("memhash: usage: memhash [MEBIBYTES [PASSES]]");
        return ExitCode::from(2);
    };
    let mut pages: Vec<Page> = (0..mebibytes * PAGES_PER_MEBIBYTE).map(Page::new).collect();
    for pass in 1..=passes {
        let mut hash = 0;
        for (number, page) in pages.iter().enumerate() {
            match page.verify(number) {
                Some(page_hash) => hash = mix(hash ^ page_hash),
                None => {
                    println!("wrong: page {number} in pass {pass}");
                    return ExitCode::FAILURE;
                }
            }
        }
        println!("pass {pass}: {} pages right, {hash:016x}", pages.len());
        for (number, page) in pages.iter_mut().enumerate().skip(pass % REWRITE_STRIDE).step_by(REWRITE_STRIDE)
        {
            page.rewrite(number);
        }
    }
    ExitCode::SUCCESS
}

const PAGES_PER_MEBIBYTE: usize = 256;
const REWRITE_STRIDE: usize = 7;
