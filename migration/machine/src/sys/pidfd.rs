//! Wrappers for pidfds, which refer to a process without the risk of PID reuse and can duplicate its descriptors.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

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

/// Like [`get_fd`], for the process with this PID.
///
/// # Errors
/// See [`open`] and [`get_fd`].
pub fn duplicate_fd(pid: impl KernelPid, fd: RawFd) -> Result<OwnedFd, Errno> {
    get_fd(open(pid)?.as_fd(), fd)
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

/// Like [`send_signal`], with a value as from sigqueue(3).
///
/// # Errors
/// The errno of pidfd_send_signal(2).
pub fn queue_signal(pidfd: BorrowedFd<'_>, signal: i32, value: i32) -> Result<(), Errno> {
    let info = super::signal::queued_info(signal, value);
    // SAFETY: the kernel reads the 128 bytes of the local.
    check(unsafe {
        libc::syscall(libc::SYS_pidfd_send_signal, pidfd.as_raw_fd(), signal, info.0.as_ptr(), 0)
    })
    .map(drop)
}

/// The parent and the IDs of a process, in the caller's namespaces: the first version of `struct pidfd_info`.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub struct ProcessInfo {
    mask: u64,
    cgroup_id: u64,
    pid: u32,
    tgid: u32,
    /// The PID of the parent.
    pub ppid: u32,
    /// The real user ID.
    pub uid: u32,
    /// The real group ID.
    pub gid: u32,
    /// The effective user ID.
    pub euid: u32,
    /// The effective group ID.
    pub egid: u32,
    rest: [u32; 5],
}

/// Returns the parent of a process, and the IDs of its main thread.
///
/// # Errors
/// The errno of `PIDFD_GET_INFO`; ENOTTY before Linux 6.13.
pub fn info(pidfd: BorrowedFd<'_>) -> Result<ProcessInfo, Errno> {
    const { assert!(size_of::<ProcessInfo>() == 64) };
    let mut info = ProcessInfo::default();
    // SAFETY: the kernel reads and writes the 64 bytes that the request encodes.
    check(unsafe { libc::ioctl(pidfd.as_raw_fd(), PIDFD_GET_INFO, &raw mut info) })?;
    Ok(info)
}

const PIDFD_GET_INFO: u64 = 0xc040_ff0b;
