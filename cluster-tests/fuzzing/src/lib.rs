//! A mutation fuzzer for all decoders, with time and memory limits. For tests only.
//!
//! A [`Target`] is a decoder under test. An ordinary test in the crate that owns the decoder calls [`Target::run`],
//! which runs every file of the target's corpus unchanged and then mutations of them until its time budget is used up.
//! An input that panics, takes too long or allocates too much fails the test and is written to a file. Once that file
//! is added to the corpus, every later run replays it.
//!
//! ```text
//! corpus/NAME/*  ──▶ pool ──▶ mutate ──▶ decoder ──▶ panic, slow, too much memory: a finding
//!                     ▲                     │
//!                     └──── a new outcome ──┘
//! ```
//! Each input is limited to one second of CPU time and 16 MiB, whatever lengths it claims, or to 256 MiB if it is
//! [a user's file or argument](Target::for_user_input). One that hangs is aborted after ten seconds. Memory is measured
//! by the allocator, as the peak above the previous usage. The whole process is limited to 4 GiB of address space, so
//! that a huge allocation ends the test rather than exhausting the machine.
//!
//! This search needs no instrumentation, so it runs in every build. An input counts as new based on the decoder's result
//! ([`Outcome`]) and on how often and how much it allocated. The same seed gives the same inputs in the same order.
//!
//! `cluster-tests/run --endurance libfuzzer` builds the same tests with coverage instrumentation, and libFuzzer then drives them.
//! It is guided by branches and comparisons, but takes longer to find the extreme numbers of `tests/planted.rs`.
//!
//! | variable | meaning |
//! |---|---|
//! | `HOMING_FULL=1` | ten seconds of CPU time per target instead of at most one |
//! | `HOMING_ENDURANCE=1` | ten minutes, with a fresh seed |
//! | `HOMING_FUZZ_S=60` | this many seconds of CPU time per target |
//! | `HOMING_FUZZ_SEED=7` | use this seed |
//! | `HOMING_FUZZ_TRACE=1` | write every input to a file before running it, to find one that crashes the process |
//! | `HOMING_FUZZ_CORPUS=write` | regenerate the corpus's valid inputs first |
#![forbid(unsafe_code)]

mod codec;
mod libfuzzer;
pub mod messages;
mod mutate;
mod outcome;
mod pool;
mod random;
mod search;
mod target;
mod watchdog;

pub use codec::{Decoder, choice, choice_input, codec, codec_with_growth, text};
pub use outcome::Outcome;
pub use search::{Budget, FailureKind, Finding, FuzzStats};
pub use target::{ALLOCATED_MAX, Target};

/// Returns the peak number of bytes that `run` allocates on this thread.
pub fn peak_allocation(run: impl FnOnce()) -> u64 {
    allocation_counter::measure(run).bytes_max
}

/// Creates the fuzz target of this name, whose corpus is in `corpus/NAME` of the calling crate.
#[macro_export]
macro_rules! target {
    ($name:literal) => {
        $crate::Target::new(concat!(env!("CARGO_MANIFEST_DIR"), "/corpus"), $name)
    };
}
