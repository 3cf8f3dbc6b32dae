//! One page of scratch memory in a program at home, for the results of injected calls.
//!
//! The page has a fixed address and carries a marker. If a killed warden leaves it behind, the next warden can
//! therefore find, reuse and unmap it, and never mistakes it for the program's own memory.

use std::fs::File;
use std::os::unix::fs::FileExt;

use machine::procfs::MapLine;
use machine::sys::Errno;

use crate::addresses::SCRATCH_PAGE_ADDRESS as ADDRESS;
use crate::process::remote::{Injector, READ_WRITE, mmap_args};
use crate::process::tracee::TraceError;
use crate::travel::pages::{PAGE, PAGE_BYTES};

/// Maps the scratch page, which holds the arguments of injected system calls, and returns its address. One that a
/// killed warden left behind is reused.
///
/// # Errors
/// Fails if the thread dies or the kernel is out of memory.
pub fn map(remote: &mut Injector<'_>, memory: &File) -> Result<u64, TraceError> {
    match remote.call(libc::SYS_mmap, mmap_args(ADDRESS, PAGE, READ_WRITE, libc::MAP_FIXED_NOREPLACE))? {
        Ok(addr) => write_marker(memory, addr, remote),
        // Mark it again: the last warden may have been killed before marking it, and once written to, an unmarked page
        // is no longer recognised.
        Err(Errno(libc::EEXIST)) if is_scratch_page(memory) => write_marker(memory, ADDRESS, remote),
        Err(_) => {
            remote.call_checked("mapping scratch memory", libc::SYS_mmap, mmap_args(0, PAGE, READ_WRITE, 0))
        }
    }
}

fn write_marker(memory: &File, addr: u64, remote: &Injector<'_>) -> Result<u64, TraceError> {
    memory.write_all_at(&SCRATCH_MARKER, addr + MARKER_OFFSET).map_err(|_| TraceError::Died(remote.tid()))?;
    Ok(addr)
}

/// Unmaps the scratch page.
///
/// # Errors
/// Fails if the thread dies.
pub fn unmap(remote: &mut Injector<'_>, addr: u64) -> Result<(), TraceError> {
    remote.call_checked("unmapping scratch memory", libc::SYS_munmap, [addr, PAGE]).map(drop)
}

/// Returns whether this mapping is a scratch page that a killed warden left behind.
pub(crate) fn is_leftover_scratch(map: &MapLine, memory: &File) -> bool {
    map.start == ADDRESS && map.end == ADDRESS + PAGE && map.inode == 0 && is_scratch_page(memory)
}

/// Returns whether the page at the scratch address is homing's: it ends with [`SCRATCH_MARKER`], or is all zeros because its
/// warden was killed before writing that.
fn is_scratch_page(memory: &File) -> bool {
    let mut found = [0; PAGE_BYTES];
    memory.read_exact_at(&mut found, ADDRESS).is_ok()
        && (found.ends_with(&SCRATCH_MARKER) || found == [0; PAGE_BYTES])
}

/// Offset in the scratch page of the bytes that identify it as homing's, past everything that injected calls write.
const MARKER_OFFSET: u64 = PAGE - SCRATCH_MARKER.len() as u64;
const SCRATCH_MARKER: [u8; 16] = *b"homing's scratch";
