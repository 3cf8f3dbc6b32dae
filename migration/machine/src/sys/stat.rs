//! Inspects files and their mounts.

use std::ffi::CStr;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};

use super::{Errno, check};

/// The attributes of a file that the kernel knows without asking its file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CachedStat {
    /// Whether it is a regular file.
    pub is_regular: bool,
    /// The ID of its mount, which is never reused.
    pub mount_id: u64,
}

/// Returns the cached attributes of the file at `path` below `base`, or of `base` itself if the path is empty. It follows
/// a final symbolic link, and never waits for a file server.
///
/// # Errors
/// The errno of statx(2); ENOSYS before Linux 6.8, which has no unique mount IDs.
pub fn cached_stat(base: BorrowedFd<'_>, path: &CStr) -> Result<CachedStat, Errno> {
    // SAFETY: plain data.
    let mut stat: libc::statx = unsafe { std::mem::zeroed() };
    let flags = libc::AT_EMPTY_PATH | libc::AT_STATX_DONT_SYNC | libc::AT_NO_AUTOMOUNT;
    let mask = libc::STATX_TYPE | STATX_MNT_ID_UNIQUE;
    // SAFETY: the path is terminated, and the kernel writes one statx to the local.
    check(unsafe { libc::statx(base.as_raw_fd(), path.as_ptr(), flags, mask, &raw mut stat) })?;
    if stat.stx_mask & mask != mask {
        return Err(Errno(libc::ENOSYS));
    }
    Ok(CachedStat {
        is_regular: u32::from(stat.stx_mode) & libc::S_IFMT == libc::S_IFREG,
        mount_id: stat.stx_mnt_id,
    })
}

/// Returns the magic number of a mount's file system. Unlike statfs(2), it never waits for a file server.
///
/// # Errors
/// The errno of statmount(2): ENOENT if the mount is not in this process's namespace.
pub fn file_system_magic(mount_id: u64) -> Result<u64, Errno> {
    // `struct mnt_id_req` starts with its own size, and `sb_magic` is the fourth word of `struct statmount`.
    let request = [24, mount_id, STATMOUNT_SB_BASIC];
    let mut reply = [0u64; 128];
    // SAFETY: the kernel reads the request and writes at most the given size to the reply.
    check(unsafe {
        libc::syscall(SYS_STATMOUNT, request.as_ptr(), reply.as_mut_ptr(), size_of_val(&reply), 0)
    })?;
    Ok(reply[3])
}

/// Returns the result of fstat(2) in the kernel's own layout.
///
/// # Errors
/// The errno of the call.
pub fn fstat_bytes(fd: BorrowedFd<'_>) -> Result<[u8; size_of::<libc::stat>()], Errno> {
    let mut stat = [0; size_of::<libc::stat>()];
    // SAFETY: the kernel writes one `struct stat` to the local, and needs no alignment.
    check(unsafe { libc::syscall(libc::SYS_fstat, fd.as_raw_fd(), stat.as_mut_ptr()) })?;
    Ok(stat)
}

/// Returns whether all of a non-empty byte range of a file is in the page cache. It starts no I/O.
#[must_use]
pub fn is_cached(fd: BorrowedFd<'_>, Range { start, end }: Range<u64>) -> bool {
    // `struct cachestat_range`, and `struct cachestat`, which starts with the number of cached pages.
    let (range, mut counts) = ([start, end - start], [0u64; 5]);
    // SAFETY: the kernel reads the range and writes the counts, which have the sizes of its structs.
    let result = check(unsafe {
        libc::syscall(SYS_CACHESTAT, fd.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0)
    });
    result.is_ok() && counts[0] == end.div_ceil(PAGE_BYTES) - start / PAGE_BYTES
}

/// Returns whether a file on XFS may be on one that was made with `version=ci`, whose names ignore case.
#[must_use]
pub fn may_xfs_ignore_case(fd: BorrowedFd<'_>) -> bool {
    // `struct xfs_fsop_geom_v1`, whose `flags` are at byte 92.
    let mut geometry = [0u32; 28];
    // SAFETY: the kernel writes at most the 112 bytes that the request encodes, which is the size of the local.
    let result = check(unsafe { libc::ioctl(fd.as_raw_fd(), XFS_IOC_FSGEOMETRY_V1, geometry.as_mut_ptr()) });
    result.is_err() || geometry[23] & XFS_FSOP_GEOM_FLAGS_DIRV2CI != 0
}

/// Returns whether a file's file system has user, group or project quotas, or that cannot be excluded.
#[must_use]
pub fn may_have_quotas(fd: BorrowedFd<'_>) -> bool {
    (0..QUOTA_TYPES).any(|kind| {
        let mut format = 0u32;
        // SAFETY: Q_GETFMT writes one 32-bit word to the local.
        let result = check(unsafe {
            libc::syscall(
                libc::SYS_quotactl_fd,
                fd.as_raw_fd(),
                libc::QCMD(libc::Q_GETFMT, kind),
                0,
                &raw mut format,
            )
        });
        // The quota is off, or the kernel or file system does not support it.
        !matches!(result, Err(Errno(libc::ESRCH | libc::ENOSYS | libc::EINVAL)))
    })
}

/// From `xfs/xfs_fs.h`.
const XFS_IOC_FSGEOMETRY_V1: libc::Ioctl = 0x8070_5864;
const XFS_FSOP_GEOM_FLAGS_DIRV2CI: u32 = 1 << 12;

const QUOTA_TYPES: i32 = 3;

const PAGE_BYTES: u64 = 4096;

/// From `linux/stat.h`, `linux/mount.h` and `asm/unistd_64.h` of Linux 6.8.
const STATX_MNT_ID_UNIQUE: u32 = 0x4000;
const STATMOUNT_SB_BASIC: u64 = 1;
const SYS_CACHESTAT: i64 = 451;
const SYS_STATMOUNT: i64 = 457;
