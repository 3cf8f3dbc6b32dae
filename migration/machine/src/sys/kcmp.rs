//! Checks whether two processes share a kernel resource (kcmp(2)).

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
    const KCMP_FS: i32 = 3;
    // SAFETY: no memory is passed.
    share_files(one, other)
        || unsafe { libc::syscall(libc::SYS_kcmp, one.raw(), other.raw(), KCMP_FS, 0, 0) == 0 }
}

/// Returns whether two descriptors, each given as (PID, fd), may refer to the same open file. Returns true if the
/// kernel cannot compare them.
#[must_use]
pub fn may_be_same_file((one, fd): (u32, i32), (other, other_fd): (u32, i32)) -> bool {
    const KCMP_FILE: i32 = 0;
    let (fd, other_fd) = (i64::from(fd), i64::from(other_fd));
    // SAFETY: no memory is passed.
    let order = unsafe {
        libc::syscall(libc::SYS_kcmp, one.cast_signed(), other.cast_signed(), KCMP_FILE, fd, other_fd)
    };
    !matches!(super::check(order), Ok(1..) | Err(super::Errno(libc::ESRCH | libc::EBADF)))
}
