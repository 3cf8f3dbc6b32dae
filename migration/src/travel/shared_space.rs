//! Reserves space at home for shared memory whose content is at a guest.
//!
//! Natively a store to a full `/dev/shm` raises SIGBUS. At a guest it succeeds, and the page could never come home. An
//! object on a file system with a size limit therefore migrates only if all its pages are allocated at home. tmpfs
//! reports such pages as holes until they are used, so they are not sent, and can be found and freed afterwards.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, fallocate, fstat, fstatvfs};

use super::pages::PAGE;
use super::shared::{data_ranges, punch_hole};

/// Why the space for a shared memory object cannot be reserved.
#[derive(Debug, thiserror::Error)]
pub enum SpaceError {
    /// The reservation would leave too little for other programs, or take too long.
    #[error(
        "its shared memory can grow by {} KiB, but only {} KiB can be reserved in /dev/shm; free space there, or \
         move it once it has filled that memory",
        .needed >> 10,
        .allowed >> 10
    )]
    TooLarge {
        /// Bytes of the object that are not allocated.
        needed: u64,
        /// Bytes that one reservation may take now.
        allowed: u64,
    },
    /// A system call failed.
    #[error("cannot reserve space in /dev/shm for its shared memory: {0}")]
    Io(io::Error),
}

/// How much of a file system a family may reserve. The program may never use these pages, and others then lack them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowance {
    /// For a move that a user has requested: half of the file system stays free.
    Manual,
    /// For load balancing, which nobody expects to take space: also at most a small part of what is free.
    Balanced {
        /// Bytes that the family has reserved already.
        reserved: u64,
    },
}

/// Returns how many bytes must be allocated to back all of an object, or `None` if its file system has no size limit.
/// `bytes_min` is the size that will be passed to [`reserve`], because the object's owner can truncate it at any time.
///
/// # Errors
/// Fails if that exceeds a fixed limit or the allowance.
pub fn bytes_to_reserve(
    file: impl AsFd,
    bytes_min: u64,
    allowance: Allowance,
) -> Result<Option<u64>, SpaceError> {
    let system = fstatvfs(&file).map_err(|errno| SpaceError::Io(errno.into()))?;
    if system.f_blocks == 0 {
        return Ok(None);
    }
    let status = fstat(&file).map_err(|errno| SpaceError::Io(errno.into()))?;
    let allocated = status.st_blocks.unsigned_abs().saturating_mul(STAT_BLOCK_BYTES);
    let needed =
        status.st_size.unsigned_abs().max(bytes_min).next_multiple_of(PAGE).saturating_sub(allocated);
    let spare_blocks = system.f_bavail.saturating_sub(system.f_blocks / 2);
    let mut allowed = spare_blocks.saturating_mul(system.f_frsize).min(RESERVED_BYTES_MAX);
    if let Allowance::Balanced { reserved } = allowance {
        let share = system.f_bavail.saturating_mul(system.f_frsize) / BALANCED_SHARE_DIVISOR;
        allowed = allowed.min(share.saturating_sub(reserved));
    }
    if needed > allowed { Err(SpaceError::TooLarge { needed, allowed }) } else { Ok(Some(needed)) }
}

/// Allocates the missing pages in the first `bytes` of an object.
///
/// # Errors
/// Returns the errno of `fallocate`, which then has allocated nothing.
pub fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    Ok(rustix::io::retry_on_intr(|| fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes))?)
}

/// Frees the reserved pages that were never used. No process may write to the object meanwhile.
///
/// # Errors
/// Returns the errno of `lseek` or `fallocate`.
pub fn release(file: &File, bytes: u64) -> io::Result<()> {
    let mut from = 0;
    for data in data_ranges(file, 0..bytes)? {
        punch_hole(file, from..data.start)?;
        from = data.end;
    }
    punch_hole(file, from..bytes)
}

/// Makes `part` read as zero without freeing its pages, which another program could then take.
///
/// # Errors
/// Returns the errno of `lseek` or `pwrite`.
pub fn fill_with_zeros(file: &File, part: Range<u64>) -> io::Result<()> {
    static ZEROS: [u8; 16 << 10] = [0; 16 << 10];
    for data in data_ranges(file, part)? {
        for at in data.clone().step_by(ZEROS.len()) {
            let length = usize::try_from(data.end - at).unwrap_or(usize::MAX).min(ZEROS.len());
            file.write_all_at(&ZEROS[..length], at)?;
        }
    }
    Ok(())
}

/// The most that is reserved for one object. The program waits meanwhile.
const RESERVED_BYTES_MAX: u64 = 1 << 30;

/// A family that load balancing places reserves at most this fraction of the free space.
const BALANCED_SHARE_DIVISOR: u64 = 64;

/// Unit of `st_blocks`.
pub(crate) const STAT_BLOCK_BYTES: u64 = 512;
