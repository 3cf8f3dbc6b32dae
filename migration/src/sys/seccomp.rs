//! The supervisor's end of a seccomp listener (seccomp_unotify(2)).

use std::os::fd::{AsRawFd, BorrowedFd};

use super::{Errno, check};

/// A system call that waits for an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Notification {
    /// Names the call until it is answered.
    pub id: u64,
    /// The calling thread, in the reader's pid namespace.
    pub tid: u32,
    /// The number of the call.
    pub nr: u32,
    /// Address behind the `syscall` instruction.
    pub rip: u64,
    /// Its arguments.
    pub args: [u64; 6],
}

/// How the call ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// It returns this value; a negative one down to -4095 is an error, -512 to -516 ask the kernel for a restart.
    Return(i64),
    /// The kernel executes it after all. Only for calls without pointers that matter.
    Continue,
}

/// `SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV`: without the second, a signal makes
/// one call be notified twice (measured), so it would be executed twice.
pub const LISTENER_FLAGS: u64 = 1 << 3 | 1 << 5;

/// `SECCOMP_FILTER_FLAG_TSYNC | SECCOMP_FILTER_FLAG_TSYNC_ESRCH`: a further filter is for all threads, or the call fails.
pub const ALL_THREADS_FLAGS: u32 = 1 | 1 << 4;

/// `SECCOMP_SET_MODE_FILTER`.
pub const SET_MODE_FILTER: u64 = 1;

/// Takes the next notification; `None` when the caller died or was interrupted before it could be taken.
///
/// # Errors
/// The kernel's.
pub fn receive(listener: BorrowedFd<'_>) -> Result<Option<Notification>, Errno> {
    // SAFETY: plain data; the kernel demands that it be all zero.
    let mut raw: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes one seccomp_notif, whose size is part of the request, to the local.
    match check(i64::from(unsafe { libc::ioctl(listener.as_raw_fd(), NOTIF_RECV, &raw mut raw) })) {
        Err(Errno(libc::ENOENT | libc::EINTR)) => return Ok(None),
        Err(error) => return Err(error),
        Ok(_) => {}
    }
    Ok(Some(Notification {
        id: raw.id,
        tid: raw.pid,
        nr: raw.data.nr.cast_unsigned(),
        rip: raw.data.instruction_pointer,
        args: raw.data.args,
    }))
}

/// Answers a notification; ENOENT: the caller was killed meanwhile.
///
/// # Errors
/// The kernel's.
pub fn answer(listener: BorrowedFd<'_>, id: u64, answer: Answer) -> Result<(), Errno> {
    let mut raw = libc::seccomp_notif_resp { id, val: 0, error: 0, flags: 0 };
    match answer {
        Answer::Return(value @ -4095..=-1) => raw.error = i32::try_from(value).unwrap_or(-libc::EIO),
        Answer::Return(value) => raw.val = value,
        Answer::Continue => raw.flags = CONTINUE,
    }
    // SAFETY: the kernel reads one seccomp_notif_resp, whose size is part of the request, from the local.
    check(i64::from(unsafe { libc::ioctl(listener.as_raw_fd(), NOTIF_SEND, &raw mut raw) })).map(drop)
}

/// Lets the kernel wake the other side on this processor: 4.5 instead of 6.4 us for a call, measured.
///
/// # Errors
/// The kernel's; EINVAL before Linux 6.6.
pub fn wake_on_this_cpu(listener: BorrowedFd<'_>) -> Result<(), Errno> {
    // SAFETY: the request takes a number, not a pointer.
    check(i64::from(unsafe { libc::ioctl(listener.as_raw_fd(), NOTIF_SET_FLAGS, 1u64) })).map(drop)
}

/// `_IOWR('!', 0, struct seccomp_notif)`.
const NOTIF_RECV: u64 = 0xc050_2100;
/// `_IOWR('!', 1, struct seccomp_notif_resp)`.
const NOTIF_SEND: u64 = 0xc018_2101;
/// `_IOW('!', 4, __u64)`.
const NOTIF_SET_FLAGS: u64 = 0x4008_2104;
/// `SECCOMP_USER_NOTIF_FLAG_CONTINUE`.
const CONTINUE: u32 = 1;
