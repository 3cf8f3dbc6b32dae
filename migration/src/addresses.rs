//! The fixed addresses that homing uses inside traced processes. Programs rarely map anything there.
//!
//! | address | what | where |
//! |---|---|---|
//! | [`STUB_ADDRESS`](machine::sys::spawn::STUB_ADDRESS) | the only page of a stub process | at a guest, until a body is built |
//! | [`VDSO_TEMP_ADDRESS`] | the kernel's own mappings, while they are being relocated | at a guest, while a body is built |
//! | [`CONTINUATION_ADDRESS`] | the code that finishes interrupted transfers | in a program, from the first such transfer until `execve` |
//! | [`SCRATCH_PAGE_ADDRESS`] | a page for the results of injected calls | in a program at home, while its state is captured |
//! | [`FIRST_RESERVED_REGION`] | homing's code and buffers ([`ReservedRegion`](crate::process::reserved_region::ReservedRegion)); deputy memory that is being freed gradually lies in the next free slot | in every process of a family |
//! | [`STAGING_AREA_START`] and above | memory that comes home, until its final address is free; wherever the program has mapped nothing | in a deputy |

/// Temporary address for `[vdso]` and `[vvar]` while they are relocated. It lies below the other areas in this module.
pub(crate) const VDSO_TEMP_ADDRESS: u64 = 0x1000_0000_0000;

/// Preferred address of the [code](crate::process::continuation) that finishes interrupted transfers.
pub(crate) const CONTINUATION_ADDRESS: u64 = 0x1232_0000_0000;

/// Address of the page that holds the arguments of injected system calls, just below the first reserved region.
pub(crate) const SCRATCH_PAGE_ADDRESS: u64 = 0x1233_0000_0000;

/// The first candidate address for a reserved region, and the distance to the next ones. They lie below the addresses
/// that the kernel chooses and above every heap and static program.
pub(crate) const FIRST_RESERVED_REGION: u64 = 0x1234_0000_0000;
pub(crate) const RESERVED_REGION_STRIDE: u64 = 0x40_0000_0000;

/// Start of the staging area: the addresses at which a deputy holds memory that is returning home, until its final
/// addresses are free. All of homing's other addresses lie below it.
pub(crate) const STAGING_AREA_START: u64 = 0x1400_0000_0000;
/// End of the staging area. Position-independent programs lie above it, and so do all kernel-placed mappings with an
/// ordinary stack limit.
pub(crate) const STAGING_AREA_END: u64 = 0x5500_0000_0000;

/// Returns the candidate distances between the final address of returning memory and its temporary one, best first.
///
/// The first two suit the kernel's two layouts: the usual one, and that of `ulimit -s unlimited`, which maps below
/// 0x1555_5555_5000. Each is a multiple of the span of a page middle directory, so that page tables can be moved
/// unchanged.
pub(crate) fn staging_offsets() -> impl Iterator<Item = i64> {
    let bases = [-0x3000_0000_0000, 0x2000_0000_0000, 0x3400_0000_0000, -0x1800_0000_0000];
    (0..16).flat_map(move |round| bases.map(|base: i64| base + round * 0x41_4000_0000))
}

#[cfg(test)]
mod tests {
    use super::*;
    use machine::sys::spawn::STUB_ADDRESS as STUB;

    #[test]
    fn the_fixed_areas_do_not_overlap() {
        let stage = STAGING_AREA_START..STAGING_AREA_END;
        let areas = [
            STUB..STUB + 4096,
            VDSO_TEMP_ADDRESS..CONTINUATION_ADDRESS,
            CONTINUATION_ADDRESS..CONTINUATION_ADDRESS + 4096,
            SCRATCH_PAGE_ADDRESS..SCRATCH_PAGE_ADDRESS + 4096,
            FIRST_RESERVED_REGION..stage.start,
            stage,
        ];
        assert!(areas.is_sorted_by(|below, above| below.end <= above.start), "{areas:x?}");
        assert!(staging_offsets().all(|distance| distance % (1 << 30) == 0));
    }
}
