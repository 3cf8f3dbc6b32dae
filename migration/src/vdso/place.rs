//! Moves the kernel's special mappings in a new process to the addresses that the program expects.

use std::fs::File;
use std::os::unix::fs::FileExt;

use machine::procfs::MapLine;

use super::bridge::PatchedVdso;
use super::data::VVAR_NAME as DATA_NAME;
use super::{Image, NAME, Vdso};
use crate::addresses::VDSO_TEMP_ADDRESS;
use crate::arrive::restorer::ProcessRestorer;
use crate::arrive::stub::BuildError;
use crate::process::batch::SyscallBatch;
use crate::process::remote::{Injector, READ_EXECUTE, mmap_args, mremap_args};
use crate::travel::image::{Layout, SpecialVma};
use crate::travel::layout;

/// Moves this kernel's special mappings to home's addresses if both kernels are the same build. Otherwise moves them
/// to `spare_address` and installs a copy of home's vDSO that is patched to jump there. `home_image` is `None` if
/// home did not send its vDSO; then only the sizes are compared. `local_maps` are the mappings of the process. The
/// calls that are already in `batch` are executed first. The caller must run those that remain in it.
///
/// # Errors
/// Fails if the process dies, or if home runs a different kernel and did not send its vDSO.
pub(crate) fn place_kernel_mappings(
    remote: &mut Injector<'_>,
    batch: &mut SyscallBatch,
    mut local_maps: Vec<MapLine>,
    memory: &File,
    spare_address: u64,
    special: &[SpecialVma],
    home_image: Option<&Image>,
) -> Result<Vdso, BuildError> {
    local_maps.retain(|map| map.is_vdso_related() && map.name != VSYSCALL);
    let size = |vma: &SpecialVma| vma.end - vma.start;
    let local_match = |vma: &SpecialVma| {
        local_maps.iter().find(|map| map.name == vma.name && map.end - map.start == size(vma))
    };
    let unmatched = special.iter().find(|vma| local_match(vma).is_none());
    let is_same = home_image.is_none_or(|home_image| home_image.is_same_build(Image::local()));
    if unmatched.is_none() && is_same && local_maps.len() == special.len() {
        let moves = special.iter().filter_map(|vma| local_match(vma).map(|map| (map, vma.start)));
        move_mappings(batch, moves.collect());
        return Ok(Vdso::from_mappings(special));
    }
    let own = move_together(batch, spare_address, &local_maps);
    let Some(home_vdso) = special.iter().find(|vma| vma.name == NAME) else {
        return Ok(Vdso { local_vdso_range: Some(own), ..Vdso::default() });
    };
    let home_image = home_image.filter(|home_image| home_image.bytes().len() as u64 == size(home_vdso));
    let home_image = home_image
        .ok_or_else(|| BuildError::KernelMismatch(unmatched.map_or(NAME, |vma| &vma.name).to_owned()))?;
    for vma in special {
        let protection = if vma.name == NAME { READ_EXECUTE } else { libc::PROT_READ.unsigned_abs() };
        let args = mmap_args(vma.start, size(vma), protection, libc::MAP_FIXED_NOREPLACE);
        batch.push_required("mapping home's vdso", libc::SYS_mmap, args);
    }
    std::mem::take(batch).run(remote)?;
    let bridge = PatchedVdso::new(home_image, Image::local(), own.start);
    memory.write_all_at(&bridge.code, home_vdso.start)?;
    // Without a `[vvar]` mapping the data address is never used.
    let data = special.iter().find(|vma| vma.name == DATA_NAME);
    Ok(Vdso::patched((home_vdso.start, data.map_or(0, |vma| vma.start)), home_image, bridge, own))
}

/// Like `place_kernel_mappings`, for an empty process that will run without a reserved region. If the kernels differ,
/// this one's mappings become the process's own, and `old` becomes ordinary memory. Returns the address of this
/// kernel's vDSO.
///
/// # Errors
/// Fails if the process dies.
pub fn place_for_good(
    restorer: &mut ProcessRestorer<'_>,
    local_maps: Vec<MapLine>,
    layout: &Layout,
    old: &Image,
) -> Result<u64, BuildError> {
    let ProcessRestorer { remote, memory, reserved_region } = restorer;
    let spare = layout::free_range_excluding(layout, &reserved_region.range(), KERNEL_MAPPINGS_BYTES_MAX);
    let (spare, mut batch) = (spare.ok_or(BuildError::InReservedRegion)?, SyscallBatch::default());
    let placed = place_kernel_mappings(
        remote,
        &mut batch,
        local_maps,
        memory,
        spare,
        &layout.special_vmas,
        Some(old),
    )?;
    batch.run(remote)?;
    Ok(placed.local_vdso_range.unwrap_or(placed.program_range).start)
}

/// Moves this kernel's special mappings to `address` and returns the range of the vDSO. Their relative
/// positions are kept, because the vDSO addresses its data relative to its code.
fn move_together(batch: &mut SyscallBatch, address: u64, local_maps: &[MapLine]) -> std::ops::Range<u64> {
    let first = local_maps.iter().map(|map| map.start).min().unwrap_or(0);
    let new_address = |map: &MapLine| address + (map.start - first);
    move_mappings(batch, local_maps.iter().map(|map| (map, new_address(map))).collect());
    let code = local_maps.iter().find(|map| map.name == NAME);
    code.map_or(0..0, |map| new_address(map)..new_address(map) + (map.end - map.start))
}

/// Moves mappings via a temporary free range, because the old and new addresses may overlap.
fn move_mappings(batch: &mut SyscallBatch, moves: Vec<(&MapLine, u64)>) {
    if moves.iter().all(|(map, to)| map.start == *to) {
        return;
    }
    let mut parked = VDSO_TEMP_ADDRESS;
    let mut waiting = Vec::new();
    for (map, to) in moves {
        let bytes = map.end - map.start;
        let args = mremap_args(map.start, bytes, parked);
        batch.push_required("moving the vDSO to a temporary address", libc::SYS_mremap, args);
        waiting.push((parked, bytes, to));
        parked += bytes;
    }
    for (from, bytes, to) in waiting {
        let args = mremap_args(from, bytes, to);
        batch.push_required("moving the vDSO to its final address", libc::SYS_mremap, args);
    }
}

/// The `[vsyscall]` page is at a kernel address and cannot be moved.
const VSYSCALL: &str = "[vsyscall]";

/// A generous bound for the size of a kernel's special mappings together.
const KERNEL_MAPPINGS_BYTES_MAX: u64 = 1 << 20;
