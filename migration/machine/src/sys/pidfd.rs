//! Wrappers for pidfds, which refer to a process without the risk of PID reuse and can duplicate its descriptors.

use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};

use super::{Errno, check, check_new_fd};
use crate::pid::KernelPid;

/// Opens a pidfd for a process.
///
/// # Errors
/// The errno of pidfd_open(2).
pub fn open(pid: impl KernelPid) -> Result<OwnedFd, Errno> {
    // SAFETY: no memory is passed.
    check_new_fd(unsafe { libc::syscall(libc::SYS_pidfd_open, pid.local().raw(), 0) })
}

/// Duplicates the other process's descriptor `fd` into this process, close-on-exec.
///
/// # Errors
/// The errno of pidfd_getfd(2).
pub fn get_fd(pidfd: BorrowedFd<'_>, fd: RawFd) -> Result<OwnedFd, Errno> {
    // SAFETY: no memory is passed.
    check_new_fd(unsafe { libc::syscall(libc::SYS_pidfd_getfd, pidfd.as_raw_fd(), fd, 0) })
}

/// Sends a signal to the process that a pidfd refers to.
///
/// # Errors
/// The errno of pidfd_send_signal(2).
pub fn send_signal(pidfd: BorrowedFd<'_>, signal: i32) -> Result<(), Errno> {
    let no_info = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: no siginfo is passed.
    check(unsafe { libc::syscall(libc::SYS_pidfd_send_signal, pidfd.as_raw_fd(), signal, no_info, 0) })
        .map(drop)
}
