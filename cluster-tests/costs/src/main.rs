//! Records what each test of a nextest run costs.
//!
//! `test-costs run LOG BINARY ARGS...` is cargo's runner. It appends a line to the log for each test, and hides from the list of
//! tests those that the log shows to have passed. `test-costs report LOG` prints the sums.

use std::path::Path;
use std::process::ExitCode;
use std::{env, io};

mod log;
mod report;
mod runner;

fn main() -> io::Result<ExitCode> {
    let args: Vec<String> = env::args().skip(1).collect();
    match &args[..] {
        [verb, log, binary, args @ ..] if verb == "run" => runner::run(Path::new(log), binary, args),
        [verb, log] if verb == "report" => {
            print!("{}", report::format(&log::read(Path::new(log))?));
            Ok(ExitCode::SUCCESS)
        }
        _ => Err(io::Error::other("usage: test-costs run LOG BINARY ARGS... | test-costs report LOG")),
    }
}
