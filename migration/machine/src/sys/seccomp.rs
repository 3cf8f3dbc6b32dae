//! The supervisor's end of a seccomp listener (seccomp_unotify(2)).

use std::os::fd::{AsRawFd, BorrowedFd};

use libc::{SECCOMP_IOCTL_NOTIF_RECV, SECCOMP_IOCTL_NOTIF_SEND, SECCOMP_IOCTL_NOTIF_SET_FLAGS};

use super::{Errno, check};
use crate::pid::LocalPid;

/// A trapped system call that waits for a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Notification {
    /// Notification ID, valid until the reply is sent.
    pub id: u64,
    /// The calling thread, in the reader's pid namespace.
    pub tid: LocalPid,
    /// The system call number.
    pub nr: u32,
    /// The system call arguments.
    pub args: [u64; 6],
}

/// The reply to a trapped system call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotificationReply {
    /// The call returns this value. Values from -4095 to -1 are errors, and -512 to -516 make the kernel restart the
    /// call.
    Return(i64),
    /// The kernel executes the call itself. Safe only if the decision does not depend on memory that the arguments
    /// point to.
    Continue,
}

/// `SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV`. Without the second flag, a signal can
/// cause two notifications for one call, which would then be executed twice.
pub const NEW_LISTENER_FLAGS: u64 = 1 << 3 | 1 << 5;

/// `SECCOMP_FILTER_FLAG_TSYNC | SECCOMP_FILTER_FLAG_TSYNC_ESRCH`: a further filter is for all threads, or the call
/// fails.
pub const TSYNC_FLAGS: u32 = 1 | 1 << 4;

/// The operation of seccomp(2) that installs a filter: `SECCOMP_SET_MODE_FILTER`.
pub const SET_MODE_FILTER: u64 = 1;

/// Receives the next notification. Returns `None` if the calling thread died or was interrupted first.
///
/// # Errors
/// The errno of the ioctl.
pub fn receive(listener: BorrowedFd<'_>) -> Result<Option<Notification>, Errno> {
    // SAFETY: plain data; the kernel demands that it be all zero.
    let mut raw: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes one seccomp_notif, whose size is part of the request, to the local.
    match check(unsafe { libc::ioctl(listener.as_raw_fd(), SECCOMP_IOCTL_NOTIF_RECV, &raw mut raw) }) {
        Err(Errno(libc::ENOENT | libc::EINTR)) => return Ok(None),
        Err(error) => return Err(error),
        Ok(_) => {}
    }
    Ok(Some(Notification {
        id: raw.id,
        tid: LocalPid::new(raw.pid),
        nr: raw.data.nr.cast_unsigned(),
        args: raw.data.args,
    }))
}

/// Replies to a notification. Fails with ENOENT if the calling thread has been killed in the meantime.
///
/// # Errors
/// The errno of the ioctl.
pub fn reply(listener: BorrowedFd<'_>, id: u64, reply: NotificationReply) -> Result<(), Errno> {
    let mut raw = libc::seccomp_notif_resp { id, val: 0, error: 0, flags: 0 };
    match reply {
        NotificationReply::Return(code @ -4095..=-1) => raw.error = code.try_into().unwrap_or(-libc::EIO),
        NotificationReply::Return(value) => raw.val = value,
        NotificationReply::Continue => raw.flags = FLAG_CONTINUE,
    }
    // SAFETY: the kernel reads one seccomp_notif_resp, whose size is part of the request, from the local.
    check(unsafe { libc::ioctl(listener.as_raw_fd(), SECCOMP_IOCTL_NOTIF_SEND, &raw mut raw) }).map(drop)
}

/// Makes the kernel wake the seccomp supervisor and the trapped thread on the CPU of whichever wakes the other, which
/// lowers the latency of a trapped call.
///
/// # Errors
/// The errno of the ioctl; EINVAL before Linux 6.6.
pub fn enable_sync_wakeup(listener: BorrowedFd<'_>) -> Result<(), Errno> {
    // SAFETY: the request takes a number, not a pointer.
    check(unsafe { libc::ioctl(listener.as_raw_fd(), SECCOMP_IOCTL_NOTIF_SET_FLAGS, 1u64) }).map(drop)
}

/// `SECCOMP_USER_NOTIF_FLAG_CONTINUE`.
const FLAG_CONTINUE: u32 = 1;
