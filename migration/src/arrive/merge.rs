//! Merges a mapping that has ended up split into several VMAs.
//!
//! A mapping that the program created during the pre-copy may span two earlier ones. The receiver has kept pages of
//! both, and the kernel never merges memory whose pages were first written in different mappings. The program would
//! notice, because `mremap` across both parts fails with EFAULT. In this rare case the mapping is recreated and its
//! pages are copied.

use std::fs::File;
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::pagemap::{self, ZERO};

use crate::arrive::huge_pages;
use crate::arrive::mappings::{map_anonymous, restore_vma_attributes, temporary_mapping};
use crate::arrive::stub::BuildError;
use crate::process::batch::SyscallBatch;
use crate::process::memory::open_memory;
use crate::process::remote::{Injector, mremap_args};
use crate::travel::image::{Backing, Layout, Vma};
use crate::travel::pages;

/// Recreates each anonymous mapping of a stopped process that is one VMA in `layout` but several in the kernel, or
/// that could not be made executable.
///
/// # Errors
/// Fails if the process dies or runs out of memory.
pub(crate) fn merge_split_mappings(
    remote: &mut Injector<'_>,
    pid: LocalPid,
    layout: &Layout,
) -> Result<(), BuildError> {
    let maps = procfs::maps(pid)?;
    let differs = |vma: &&Vma| {
        let (earlier, later) = maps.split_at(maps.partition_point(|map| map.start <= vma.start));
        let is_split = later.first().is_some_and(|next| next.start < vma.end);
        let lacks_exec =
            vma.is_executable() && earlier.last().is_some_and(|map| map.protection != vma.protection);
        vma.backing == Backing::Anonymous && (is_split || lacks_exec)
    };
    layout.vmas.iter().filter(differs).try_for_each(|vma| recreate_mapping(remote, pid, vma))
}

fn recreate_mapping(remote: &mut Injector<'_>, pid: LocalPid, vma: &Vma) -> Result<(), BuildError> {
    let temp_address = TEMP_MAPPING_BASE + vma.start % TEMP_MAPPING_ALIGNMENT;
    let mut map_batch = SyscallBatch::default();
    let mut temporary = temporary_mapping(vma, temp_address..temp_address + vma.len());
    if vma.is_executable() {
        // With `PR_SET_MDWE` only a new mapping can be executable. Writes to `/proc/PID/mem` ignore the protection.
        temporary.protection = vma.protection;
    }
    map_anonymous(&mut map_batch, &temporary);
    map_batch.run(remote)?;
    let memory = open_memory(pid)?;
    let pagemap = File::open(format!("/proc/{pid}/pagemap"))?;
    let content = pagemap::without_guard_pages(pages::populated_except(ZERO));
    let mut runs = Vec::new();
    let regions = pagemap::scan(&pagemap, vma.start, vma.end, content);
    for region in regions.map_err(BuildError::FdOperation)? {
        pages::append_range(&mut runs, region.start, region.end);
    }
    let is_sparse = runs.iter().map(|run| run.bytes() as u64).sum::<u64>() < vma.len() / 2;
    let huge_pages = if is_sparse { huge_pages::disable_for_process(remote)? } else { None };
    for batch in pages::batches(&runs, COPY_BATCH_PAGES) {
        let data = pages::read(pid, &memory, &batch)?;
        let mut rest = &data[..];
        for run in batch {
            let (part, remainder) = rest.split_at(run.bytes());
            memory.write_all_at(part, run.start - vma.start + temp_address)?;
            rest = remainder;
        }
    }
    let mut batch = SyscallBatch::default();
    if let Some(restore) = huge_pages {
        batch.push_optional(libc::SYS_prctl, restore);
    }
    let args = mremap_args(temp_address, vma.len(), vma.start);
    batch.push_required("replacing a split mapping with its merged copy", libc::SYS_mremap, args);
    restore_vma_attributes(&mut batch, vma);
    Ok(batch.run(remote)?)
}

/// Temporary address at which a split mapping is rebuilt in one piece. It lies below the reserved regions, where
/// programs map nothing.
const TEMP_MAPPING_BASE: u64 = 0x1100_0000_0000;
const TEMP_MAPPING_ALIGNMENT: u64 = 1 << 30;
/// Number of pages copied per batch (1 MiB).
const COPY_BATCH_PAGES: u32 = 256;
