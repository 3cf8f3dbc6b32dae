//! Where homing keeps something of its own in foreign processes. Programs rarely map anything there.
//!
//! | address | what | where |
//! |---|---|---|
//! | [`STUB_PAGE`](crate::sys::spawn::STUB_PAGE) | the only page of an empty process | at a guest, until a body is built |
//! | [`SWAPPING`] | the kernel's own mappings, while they change places | at a guest, while a body is built |
//! | [`SCRATCH`] | a page for the results of injected calls | in a program at home, while it is read |
//! | [`FOOTHOLDS`] | code and buffers of homing ([`Foothold`](crate::process::foothold::Foothold)); memory of a deputy that is freed bit by bit lies in the next free one | in every process of a family |
//! | [`STAGED_LOW`] and above | memory that comes home, before its place is free; wherever the program has mapped nothing | in a deputy |

/// Below all others.
pub(crate) const SWAPPING: u64 = 0x1000_0000_0000;

/// Just below the first foothold.
pub(crate) const SCRATCH: u64 = 0x1233_0000_0000;

/// The first place for a foothold, and how far the next ones are: below the kernel's own choice of addresses, above every
/// heap and static program.
pub(crate) const FOOTHOLDS: u64 = 0x1234_0000_0000;
pub(crate) const FOOTHOLD_STEP: u64 = 0x40_0000_0000;

/// Memory is staged from here up to [`STAGED_END`]; all other addresses of homing's own lie below.
pub(crate) const STAGED_LOW: u64 = 0x1400_0000_0000;
/// Position-independent programs lie above, and with an ordinary stack limit all mappings that the kernel places.
pub(crate) const STAGED_END: u64 = 0x5500_0000_0000;

/// Returns the distances by which memory may be shifted for staging, best first.
///
/// The first two serve the kernel's layouts: the usual one, and the one of `ulimit -s unlimited`, which maps below
/// 0x1555_5555_5000. Each is a multiple of what a page middle directory spans, so that page tables move as they are.
pub(crate) fn stage_distances() -> impl Iterator<Item = i64> {
    let bases = [-0x3000_0000_0000, 0x2000_0000_0000, 0x3400_0000_0000, -0x1800_0000_0000];
    (0..16).flat_map(move |round| bases.map(|base: i64| base + round * 0x41_4000_0000))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::spawn::STUB_PAGE as STUB;

    #[test]
    fn nothing_lies_on_anything_else() {
        let stage = STAGED_LOW..STAGED_END;
        let places =
            [STUB..STUB + 4096, SWAPPING..SCRATCH, SCRATCH..SCRATCH + 4096, FOOTHOLDS..stage.start, stage];
        assert!(places.is_sorted_by(|below, above| below.end <= above.start), "{places:x?}");
        assert!(stage_distances().all(|distance| distance % (1 << 30) == 0));
    }
}
