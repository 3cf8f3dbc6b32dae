//! Fuzzes the memory receiver with arbitrary frame headers and tails.

use fuzzing::messages::encoded;
use fuzzing::{Outcome, target};
use machine::pid::HomePid;
use migration::back::staging::StagedRange;
use migration::travel::compression::Compressor;
use migration::travel::image::{Advice, Backing, Layout, Vma};
use migration::travel::pages;
use transport::wire;

use super::*;
use crate::bulk::BATCH_BYTES;
use crate::bulk::place::to_staged_addresses;
use crate::memory::LayoutPlan;

fn valid() -> Vec<(&'static str, Vec<u8>)> {
    let runs = vec![PageRun { start: 0x1000, pages: 1 }, PageRun { start: 0x4000, pages: 1 }];
    let data = vec![7; 2 * pages::PAGE_BYTES];
    let digest = digest::batch(HomePid::new(77), &runs, &data);
    let (packed, unpacked_bytes) = Compressor::default().compress(data, true);
    let (start, end) = (0x1000, 0x5000);
    let vma = Vma { start, end, protection: 3, backing: Backing::Anonymous, advice: Advice::default() };
    let layout =
        Layout { vmas: vec![vma], guards: vec![PageRun { start: 0x3000, pages: 1 }], ..Layout::default() };
    let plan = LayoutPlan { layout, is_new_program: true, empty_pages: runs.clone(), is_frozen: false };
    let frames = [
        (
            "batch",
            MemoryMessage::PageBatch {
                transfer: 1,
                pid: HomePid::new(77),
                runs,
                unpacked_bytes,
                digest,
                is_resend: false,
            },
            packed,
        ),
        ("layout", MemoryMessage::Layout { transfer: 1, pid: HomePid::new(77), plan }, Vec::new()),
        ("mark", MemoryMessage::Barrier { transfer: 1, number: 2 }, Vec::new()),
        ("complete", MemoryMessage::FinalBarrier { transfer: 1, number: 3 }, Vec::new()),
    ];
    let inputs = frames.map(|(name, frame, tail)| {
        let header = encoded(&frame).unwrap();
        let length = u16::try_from(header.len()).unwrap().to_le_bytes();
        (name, [&length[..], &header, &tail].concat())
    });
    inputs.to_vec()
}

#[test]
fn fuzz_memory_frames() {
    let staged_ranges = [
        StagedRange { start: 0x1000, end: 0x3000, staged_at: 0x1400_0000_1000 },
        StagedRange { start: 0x3000, end: 0x10_0000, staged_at: 0x1400_0000_3000 },
    ];
    target!("memory").valid_inputs(valid).length_max(64 * 1024).run(|input| {
        let (length, rest) = input.split_first_chunk().unwrap_or((&[0; 2], &[]));
        let (header, tail) = rest.split_at(rest.len().min(u16::from_le_bytes(*length).into()));
        let frame = match wire::decode::<MemoryMessage>(header) {
            Ok(frame) => frame,
            Err(error) => return Outcome::refused(&error),
        };
        let MemoryMessage::PageBatch { pid, runs, unpacked_bytes, digest, .. } = &frame else {
            return Outcome::accepted(&frame);
        };
        if !is_valid_batch(runs) {
            return Outcome::refused(&"more than a batch");
        }
        let placed = to_staged_addresses(runs, &staged_ranges);
        let pages = |runs: &[PageRun]| runs.iter().map(|run| u64::from(run.pages)).sum::<u64>();
        assert!(
            placed.as_ref().is_none_or(|placed| pages(placed) == pages(runs)),
            "staging must keep the number of pages"
        );
        let data = decompress_tail(&Bytes::copy_from_slice(tail), *unpacked_bytes)
            .map_err(|error| error.to_string());
        let digest_matches = data.map(|data| {
            assert!(*unpacked_bytes == 0 || data.len() <= BATCH_BYTES);
            digest::batch(*pid, runs, &data) == *digest
        });
        let accepted = digest_matches == Ok(true);
        let class = Outcome::accepted(&(placed.is_some(), &digest_matches)).class;
        Outcome { accepted, class }
    });
}
