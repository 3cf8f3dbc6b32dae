//! Locates the `[vvar]` values that the vDSO returns with no fallback to the kernel: the coarse clocks, the time in
//! seconds, and the clock resolution.
//!
//! A thread that a signal interrupted in the vDSO may resume in home's code on another node, where `[vvar]` is all
//! zeros. For other clocks, zeros make the vDSO fall back to a system call, but these values would be returned as the
//! time. Their offsets differ between kernels, so home sends them, and the guest writes its own values there.

use std::io;

use machine::procfs;
use machine::sys::clock::{self, RawTimespec};
use machine::sys::procvm;
use serde::{Deserialize, Serialize};

use crate::travel::pages::PAGE_BYTES;

/// The position in `[vvar]` of a clock value that a system call also returns, so that a guest can fill it in for home's
/// vDSO code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VvarField {
    /// Index in [`VVAR_CLOCK_SYSCALLS`] of the system call and clock that yield the value.
    clock_index: u8,
    /// Byte offset in `[vvar]`.
    offset: u16,
}

/// The system call and clock that yield each kind of `[vvar]` value. The index is sent to peers, so only append to this
/// list.
const VVAR_CLOCK_SYSCALLS: [(i64, libc::clockid_t); 3] = [
    (libc::SYS_clock_gettime, libc::CLOCK_REALTIME_COARSE),
    (libc::SYS_clock_gettime, libc::CLOCK_MONOTONIC_COARSE),
    (libc::SYS_clock_getres, libc::CLOCK_MONOTONIC),
];

impl VvarField {
    /// Returns the system call and clock that yield this value, or `None` if the kind is invalid.
    pub(crate) fn clock_query(self) -> Option<(i64, libc::clockid_t)> {
        VVAR_CLOCK_SYSCALLS.get(usize::from(self.clock_index)).copied()
    }

    /// Returns the offset, or `None` if the value does not fit in the first page of `[vvar]`.
    pub(super) fn checked_offset(self) -> Option<u64> {
        let fits = usize::from(self.offset) + size_of::<RawTimespec>() <= PAGE_BYTES;
        fits.then_some(u64::from(self.offset))
    }
}

/// Returns the positions of the clock values in this kernel's `[vvar]`. The list is empty if it has no such data or
/// hides it from a time namespace.
pub(super) fn local_vvar_fields() -> Vec<VvarField> {
    read_local_fields().unwrap_or_else(|error| {
        tracing::debug!("cannot read the vDSO data page: {error}");
        Vec::new()
    })
}

fn read_local_fields() -> io::Result<Vec<VvarField>> {
    let Some(map) = procfs::maps(std::process::id())?.into_iter().find(|map| map.name == VVAR_NAME) else {
        return Ok(Vec::new());
    };
    let read_clocks = || -> Result<Vec<_>, _> {
        VVAR_CLOCK_SYSCALLS.iter().map(|(call, clock)| clock::query_clock(*call, *clock)).collect()
    };
    let mut page = [0; PAGE_BYTES];
    loop {
        let before = read_clocks()?;
        procvm::read_own_memory(map.start, &mut page)?;
        // Equal readings mean that no kernel tick came in between, so the page matches them.
        if read_clocks()? == before {
            return Ok(find_fields(&page, &before));
        }
    }
}

/// Finds the positions of these clock readings in `page`.
fn find_fields(page: &[u8], readings: &[RawTimespec]) -> Vec<VvarField> {
    let words: Vec<u64> = page.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
    let mut found = Vec::new();
    for (query, reading) in (0..).zip(readings) {
        // `time` reads only the seconds, which may be followed by unrelated data.
        let is_seconds = VVAR_CLOCK_SYSCALLS[usize::from(query)].1 == libc::CLOCK_REALTIME_COARSE;
        let length = if is_seconds { 1 } else { reading.len() };
        let matches =
            words.windows(reading.len()).enumerate().filter(|(_, pair)| pair[..length] == reading[..length]);
        let field_at =
            |(at, _): (usize, _)| Some(VvarField { clock_index: query, offset: u16::try_from(at * 8).ok()? });
        found.extend(matches.filter_map(field_at));
    }
    found.truncate(VVAR_FIELDS_MAX);
    found
}

/// Name of the mapping in `/proc/PID/maps`.
pub(super) const VVAR_NAME: &str = "[vvar]";

/// Maximum number of clock values located in `[vvar]`, several times what any kernel has.
pub(super) const VVAR_FIELDS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_clock_values_are_found_in_the_local_vvar() {
        let found = local_vvar_fields();
        for query in 0..3 {
            assert!(found.iter().any(|field| field.clock_index == query), "{query}: {found:?}");
        }
        assert!(found.len() < 10, "{found:?}");
        assert!(found.iter().all(|field| field.checked_offset().is_some() && field.clock_query().is_some()));
    }

    #[test]
    fn invalid_fields_from_a_peer_are_rejected() {
        let out_of_range = VvarField { clock_index: 3, offset: 4081 };
        assert_eq!((out_of_range.clock_query(), out_of_range.checked_offset()), (None, None));
    }
}
