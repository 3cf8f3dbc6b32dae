//! Where homing keeps something of its own in foreign processes. Ordinary programs map nothing there.
//!
//! | address | what | where |
//! |---|---|---|
//! | [`STUB_PAGE`](crate::sys::spawn::STUB_PAGE) | the only page of an empty process | at a guest, until a body is built |
//! | [`SWAPPING`] | the kernel's own mappings, while they change places | at a guest, while a body is built |
//! | [`SCRATCH`] | a page for the results of injected calls | in a program at home, while it is read |
//! | [`FOOTHOLDS`] | code and buffers of homing ([`Foothold`](crate::process::foothold::Foothold)); memory of a deputy that is freed bit by bit lies in the next free one | in every process of a family |
//! | [`STAGED_LOW`] and above | memory that comes home, before its place is free | in a deputy |

use std::ops::Range;

/// Below all others.
pub(crate) const SWAPPING: u64 = 0x1000_0000_0000;

/// Just below the first foothold.
pub(crate) const SCRATCH: u64 = 0x1233_0000_0000;

/// The first place for a foothold, and how far the next ones are: below the kernel's own choice of addresses, above every
/// heap and static program.
pub(crate) const FOOTHOLDS: u64 = 0x1234_0000_0000;
pub(crate) const FOOTHOLD_STEP: u64 = 0x40_0000_0000;

/// Static programs, heaps of runtimes and reservations of sanitizers lie below.
pub(crate) const LOW_END: u64 = 0x1000_0000_0000;
/// Position-independent programs and everything that the kernel finds a place for lie above.
pub(crate) const HIGH_START: u64 = 0x5500_0000_0000;
/// Where the lowest address is staged; a multiple of what a page middle directory spans.
pub(crate) const STAGED_LOW: u64 = 0x1400_0000_0000;
/// How far down the high ones are staged.
pub(crate) const STAGED_DOWN: u64 = 0x3000_0000_0000;

/// Where memory of these addresses is staged; `None` for addresses that no ordinary program uses.
pub(crate) fn staged(range: &Range<u64>) -> Option<u64> {
    if range.end <= LOW_END {
        Some(range.start + STAGED_LOW)
    } else if range.start >= HIGH_START {
        Some(range.start - STAGED_DOWN)
    } else {
        None
    }
}

/// The address whose memory is staged at this one.
pub(crate) fn unstaged(at: u64) -> Option<u64> {
    let low = at.checked_sub(STAGED_LOW).filter(|address| *address < LOW_END);
    low.or_else(|| at.checked_add(STAGED_DOWN).filter(|address| *address >= HIGH_START))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::spawn::STUB_PAGE as STUB;

    #[test]
    fn nothing_lies_on_anything_else() {
        let low = STAGED_LOW..LOW_END + STAGED_LOW;
        let high = HIGH_START - STAGED_DOWN..(1 << 47) - STAGED_DOWN;
        let places =
            [STUB..STUB + 4096, SWAPPING..SCRATCH, SCRATCH..SCRATCH + 4096, FOOTHOLDS..low.start, low, high];
        assert!(places.is_sorted_by(|below, above| below.end <= above.start), "{places:x?}");
        assert!(places.last().is_some_and(|last| last.end <= HIGH_START));
        for start in [0x40_0000, 0xc0_0000_0000, 0x5555_5555_4000, 0x7fff_ffff_0000] {
            let at = staged(&(start..start + 4096)).unwrap();
            assert!((LOW_END..HIGH_START).contains(&at), "{at:x}");
            // Neighbours stay neighbours, and page tables can be moved as they are.
            assert_eq!(staged(&(start + 4096..start + 8192)), Some(at + 4096));
            assert_eq!((at ^ start) % (1 << 30), 0);
        }
        assert_eq!(staged(&(0x2000_0000_0000..0x2000_0000_1000)), None);
    }
}
