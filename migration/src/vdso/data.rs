//! Locates the `[vvar]` values that the vDSO returns with no fallback to the kernel: the coarse clocks, the time in
//! seconds, and the clock resolution.
//!
//! A thread that a signal interrupted in the vDSO may resume in home's code on another node, where `[vvar]` is all
//! zeros. For other clocks, zeros make the vDSO fall back to a system call, but these values would be returned as the
//! time. Their offsets differ between kernels, so home sends them, and the guest writes its own values there.

use std::io;

use serde::{Deserialize, Serialize};

use crate::procfs;
use crate::sys::clock::{self, Answer};
use crate::sys::procvm;
use crate::travel::pages::PAGE_BYTES;

/// The position of a value in `[vvar]` that a system call also returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Datum {
    /// Index in [`CLOCK_QUERIES`].
    question: u8,
    /// Byte offset in `[vvar]`.
    at: u16,
}

/// The system call and clock for each kind of value. The index is sent to peers, so only append to this list.
const QUESTIONS: [(i64, libc::clockid_t); 3] = [
    (libc::SYS_clock_gettime, libc::CLOCK_REALTIME_COARSE),
    (libc::SYS_clock_gettime, libc::CLOCK_MONOTONIC_COARSE),
    (libc::SYS_clock_getres, libc::CLOCK_MONOTONIC),
];

impl Datum {
    /// Returns the system call and clock that yield this value, or `None` if only a later version knows the kind.
    pub(crate) fn question(self) -> Option<(i64, libc::clockid_t)> {
        QUESTIONS.get(usize::from(self.question)).copied()
    }

    /// Returns the offset, or `None` if the value does not fit in the first page of `[vvar]`.
    pub(super) fn place(self) -> Option<u64> {
        let fits = usize::from(self.at) + size_of::<Answer>() <= PAGE_BYTES;
        fits.then_some(u64::from(self.at))
    }
}

/// Returns the fields of this machine's kernel. The list is empty if it has no such data or hides it from a time
/// namespace.
pub(super) fn own() -> Vec<Datum> {
    read_own().unwrap_or_else(|error| {
        tracing::debug!("cannot read the vDSO data page: {error}");
        Vec::new()
    })
}

fn read_own() -> io::Result<Vec<Datum>> {
    let Some(map) = procfs::maps(std::process::id())?.into_iter().find(|map| map.name == NAME) else {
        return Ok(Vec::new());
    };
    let ask =
        || QUESTIONS.iter().map(|(call, clock)| clock::ask(*call, *clock)).collect::<Result<Vec<_>, _>>();
    let mut page = [0; PAGE_BYTES];
    loop {
        let before = ask()?;
        procvm::read_own(map.start, &mut page)?;
        // Equal readings mean that no kernel tick came in between, so the page matches them.
        if ask()? == before {
            return Ok(find(&page, &before));
        }
    }
}

/// Finds the positions of these clock readings in `page`.
fn find(page: &[u8], answers: &[Answer]) -> Vec<Datum> {
    let words: Vec<u64> =
        page.chunks_exact(8).filter_map(|word| Some(u64::from_le_bytes(word.try_into().ok()?))).collect();
    let mut found = Vec::new();
    for (question, answer) in (0..).zip(answers) {
        // `time` reads only the seconds, which may be followed by unrelated data.
        let length =
            if QUESTIONS[usize::from(question)].1 == libc::CLOCK_REALTIME_COARSE { 1 } else { answer.len() };
        let places =
            words.windows(answer.len()).enumerate().filter(|(_, pair)| pair[..length] == answer[..length]);
        found.extend(places.filter_map(|(at, _)| Some(Datum { question, at: u16::try_from(at * 8).ok()? })));
    }
    found.truncate(DATA_MAX);
    found
}

/// Name of the mapping in `/proc/PID/maps`.
pub(super) const NAME: &str = "[vvar]";

/// Maximum number of fields, several times what any kernel has.
pub(super) const DATA_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_kernel_keeps_what_it_answers() {
        let found = own();
        for question in 0..3 {
            assert!(found.iter().any(|datum| datum.question == question), "{question}: {found:?}");
        }
        assert!(found.len() < 10, "{found:?}");
        assert!(found.iter().all(|datum| datum.place().is_some() && datum.question().is_some()));
    }

    #[test]
    fn what_another_machine_tells_may_be_anything() {
        let beyond = Datum { question: 3, at: 4081 };
        assert_eq!((beyond.question(), beyond.place()), (None, None));
    }
}
