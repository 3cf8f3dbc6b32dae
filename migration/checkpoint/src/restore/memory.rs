//! Gives an empty process the mappings of a saved one, still without their pages.

use std::collections::{BTreeMap, HashSet};

use machine::procfs;
use migration::arrive::mappings::{apply_madvise, map_anonymous};
use migration::process::batch::SyscallBatch;
use migration::travel::image::Vma;
use migration::vdso;

use super::RestoreError;
use super::files::Files;
use super::open_files::MappedOpenFiles;
use super::process::EmptyProcess;
use super::tuning::Tuner;
use crate::description::{FileMapping, RunningProcess};

/// Returns the address of this kernel's vDSO in the process.
pub(super) fn map(
    process: &mut EmptyProcess<'_>,
    saved: &RunningProcess,
    old_vdso: &vdso::Image,
    (files, mapped): (&Files<'_>, &mut MappedOpenFiles<'_>),
    tuner: &mut Tuner,
) -> Result<u64, RestoreError> {
    let (layout, restorer, mut batch) = (&saved.image.layout, &mut process.leader, SyscallBatch::default());
    let maps = procfs::maps(process.pid)?;
    for map in maps
        .iter()
        .filter(|map| !map.is_vdso_related() && !restorer.reserved_region.range().contains(&map.start))
    {
        batch.push_required("emptying the process", libc::SYS_munmap, [map.start, map.end - map.start]);
    }
    batch.run(&mut restorer.remote)?;
    let own_vdso = vdso::place_for_good(restorer, maps, layout, old_vdso)?;
    tuner.allocate_keys(restorer, &saved.settings.tuning)?;

    let mut by_file: BTreeMap<_, Vec<(&Vma, &FileMapping)>> = BTreeMap::new();
    let mut with_files = HashSet::new();
    for mapping in &saved.mappings {
        if let Ok(index) = layout.vmas.binary_search_by_key(&mapping.start, |vma| vma.start) {
            by_file
                .entry((mapping.file, mapping.may_write, mapping.open_file))
                .or_default()
                .push((&layout.vmas[index], mapping));
            with_files.insert(mapping.start);
        }
    }
    let mut batch = SyscallBatch::default();
    for vma in layout.vmas.iter().filter(|vma| !with_files.contains(&vma.start)) {
        if saved.settings.tuning.droppable.binary_search(&vma.start).is_ok() {
            let flags = libc::MAP_DROPPABLE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE;
            let args = [vma.start, vma.len(), vma.protection.into(), flags.unsigned_abs().into(), u64::MAX];
            // This fails before Linux 6.11.
            let is_mapped = restorer.remote.call(libc::SYS_mmap, args)?.is_ok();
            tuner.note("MAP_DROPPABLE", is_mapped);
            if is_mapped {
                apply_madvise(&mut batch, vma);
                continue;
            }
        }
        map_anonymous(&mut batch, vma);
    }
    batch.run(&mut restorer.remote)?;
    for ((file, may_write, open_file), mappings) in by_file {
        let fd = match open_file {
            Some(index) => process.receive(mapped.get(index, files)?)?,
            None => process.receive(files.open_for_mapping(file, may_write)?)?,
        };
        let mut batch = SyscallBatch::default();
        for (vma, FileMapping { offset, is_shared, .. }) in mappings {
            let sharing = if *is_shared { libc::MAP_SHARED } else { libc::MAP_PRIVATE };
            let flags = sharing
                | libc::MAP_FIXED_NOREPLACE
                | if vma.advice.no_reserve { libc::MAP_NORESERVE } else { 0 };
            let args =
                [vma.start, vma.len(), vma.protection.into(), flags.unsigned_abs().into(), fd, *offset];
            batch.push_required("mapping a file", libc::SYS_mmap, args);
            apply_madvise(&mut batch, vma);
        }
        batch.push_required("closing a mapped file", libc::SYS_close, [fd]);
        batch.run(&mut process.leader.remote)?;
    }
    tuner.tune_ranges(&mut process.leader, (layout, &saved.settings.tuning))?;
    Ok(own_vdso)
}
