//! Checks whether two processes share a kernel resource (kcmp(2)).

use std::cmp::Ordering;

use super::Errno;
use crate::pid::LocalPid;

/// Returns whether two processes share one address space, or false if the kernel cannot compare them.
#[must_use]
pub fn have_same_memory(one: LocalPid, other: LocalPid) -> bool {
    const KCMP_VM: i32 = 1;
    // SAFETY: no memory is passed.
    unsafe { libc::syscall(libc::SYS_kcmp, one.raw(), other.raw(), KCMP_VM, 0, 0) == 0 }
}

/// Returns whether two tasks share their descriptor table, or false if the kernel cannot compare them.
#[must_use]
pub fn share_files(one: LocalPid, other: LocalPid) -> bool {
    const KCMP_FILES: i32 = 2;
    // SAFETY: no memory is passed.
    unsafe { libc::syscall(libc::SYS_kcmp, one.raw(), other.raw(), KCMP_FILES, 0, 0) == 0 }
}

/// Returns whether two processes share their descriptor table, or their root and working directory. Returns false if the
/// kernel cannot compare them.
#[must_use]
pub fn share_files_or_cwd(one: LocalPid, other: LocalPid) -> bool {
    share_files(one, other) || share_cwd(one, other)
}

/// Returns whether two descriptors, each given as (PID, fd), may refer to the same open file. Returns true if the
/// kernel cannot compare them.
#[must_use]
pub fn may_be_same_file(one: (u32, i32), other: (u32, i32)) -> bool {
    !matches!(
        compare_files(one, other),
        Ok(Ordering::Less | Ordering::Greater) | Err(Errno(libc::ESRCH | libc::EBADF))
    )
}

/// Compares the open files of two descriptors in an arbitrary order that lasts while they are open.
///
/// # Errors
/// Fails if one is closed, or if the kernel cannot compare them.
pub fn compare_files((one, fd): (u32, i32), (other, other_fd): (u32, i32)) -> Result<Ordering, Errno> {
    const KCMP_FILE: i32 = 0;
    let (fd, other_fd) = (i64::from(fd), i64::from(other_fd));
    // SAFETY: no memory is passed.
    let order = unsafe {
        libc::syscall(libc::SYS_kcmp, one.cast_signed(), other.cast_signed(), KCMP_FILE, fd, other_fd)
    };
    Ok(match super::check(order)? {
        0 => Ordering::Equal,
        1 => Ordering::Less,
        _ => Ordering::Greater,
    })
}

/// Returns whether two tasks share their descriptor table, and their root and working directory too.
#[must_use]
pub fn share_files_and_cwd(one: LocalPid, other: LocalPid) -> bool {
    share_files(one, other) && share_cwd(one, other)
}

fn share_cwd(one: LocalPid, other: LocalPid) -> bool {
    const KCMP_FS: i32 = 3;
    // SAFETY: no memory is passed.
    unsafe { libc::syscall(libc::SYS_kcmp, one.raw(), other.raw(), KCMP_FS, 0, 0) == 0 }
}

/// Returns whether two tasks have the same list of `SEM_UNDO` adjustments, or both have none. Returns false if the kernel
/// cannot compare them.
#[must_use]
pub fn have_same_undo_list(one: LocalPid, other: LocalPid) -> bool {
    const KCMP_SYSVSEM: i32 = 6;
    // SAFETY: no memory is passed.
    unsafe { libc::syscall(libc::SYS_kcmp, one.raw(), other.raw(), KCMP_SYSVSEM, 0, 0) == 0 }
}

/// Returns whether the only entry that an epoll instance has under the number `fd` is the file that is open there now.
#[must_use]
pub fn is_only_epoll_target(pid: LocalPid, epoll: i32, fd: u32) -> bool {
    const KCMP_EPOLL_TFD: i32 = 7;
    let compare = |position: u32| {
        let slot = [epoll.cast_unsigned(), fd, position];
        // SAFETY: the kernel reads a `struct kcmp_epoll_slot`, which consists of these three integers.
        super::check(unsafe {
            libc::syscall(libc::SYS_kcmp, pid.raw(), pid.raw(), KCMP_EPOLL_TFD, u64::from(fd), slot.as_ptr())
        })
    };
    compare(0) == Ok(0) && compare(1).is_err()
}
