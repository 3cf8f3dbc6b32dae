//! Access to socket options by number (socket(7)).

use std::os::fd::{AsRawFd, BorrowedFd};

use super::{Errno, check};

/// Reads a `SOL_SOCKET` option into `value` and returns the length that the kernel reports.
///
/// # Errors
/// Returns the errno of `getsockopt`: ENOPROTOOPT if the kernel does not support the option.
pub fn get(socket: BorrowedFd<'_>, option: i32, value: &mut [u8]) -> Result<u32, Errno> {
    // SO_GET_FILTER counts the length in instructions, not bytes, so only query the length and read no data.
    let mut length = if option == libc::SO_GET_FILTER { 0 } else { u32::try_from(value.len()).unwrap_or(0) };
    let (socket, value) = (socket.as_raw_fd(), value.as_mut_ptr().cast());
    // SAFETY: the kernel writes at most `length` bytes to the slice, and the new length to the live local `length`.
    check(unsafe { libc::getsockopt(socket, libc::SOL_SOCKET, option, value, &raw mut length) })?;
    Ok(length)
}

/// Makes `sendmsg` fail with EPERM for peers that send descriptors to this Unix socket, or to the connections of this
/// listener. Does nothing before Linux 6.16, so the caller must still cope with descriptors that arrive.
pub fn refuse_passed_fds(socket: BorrowedFd<'_>) {
    let _ = set_int(socket, SO_PASSRIGHTS, 0);
}

/// Sets a `SOL_SOCKET` option whose value is an `int`.
pub(super) fn set_int(socket: BorrowedFd<'_>, option: i32, value: libc::c_int) -> Result<(), Errno> {
    set(socket, option, &value.to_ne_bytes())
}

/// Sets a `SOL_SOCKET` option.
///
/// # Errors
/// Returns the errno of `setsockopt`.
pub fn set(socket: BorrowedFd<'_>, option: i32, value: &[u8]) -> Result<(), Errno> {
    let length = u32::try_from(value.len()).unwrap_or(0);
    let (socket, value) = (socket.as_raw_fd(), value.as_ptr().cast());
    // SAFETY: the kernel reads at most `length` bytes of the slice. No option of this level makes it write.
    check(unsafe { libc::setsockopt(socket, libc::SOL_SOCKET, option, value, length) }).map(drop)
}

/// Like [`get`], for an option of any of the levels `SOL_SOCKET`, `SOL_TCP`, `SOL_IP` and `SOL_IPV6`.
///
/// # Errors
/// Also ENOPROTOOPT unless the option is known to be a plain value.
pub fn get_at(socket: BorrowedFd<'_>, (level, option): (i32, i32), value: &mut [u8]) -> Result<u32, Errno> {
    if level == libc::SOL_SOCKET {
        return get(socket, option, value);
    }
    check_plain(level, option)?;
    let mut length = u32::try_from(value.len()).unwrap_or(0);
    let (socket, value) = (socket.as_raw_fd(), value.as_mut_ptr().cast());
    // SAFETY: for a plain option the kernel writes at most `length` bytes to the slice, and the new length to `length`.
    check(unsafe { libc::getsockopt(socket, level, option, value, &raw mut length) })?;
    Ok(length)
}

/// Like [`set`], for the options of [`get_at`].
///
/// # Errors
/// As for [`get_at`].
pub fn set_at(socket: BorrowedFd<'_>, (level, option): (i32, i32), value: &[u8]) -> Result<(), Errno> {
    if level == libc::SOL_SOCKET {
        return set(socket, option, value);
    }
    check_plain(level, option)?;
    let length = u32::try_from(value.len()).unwrap_or(0);
    let (socket, value) = (socket.as_raw_fd(), value.as_ptr().cast());
    // SAFETY: for a plain option the kernel reads at most `length` bytes of the slice, and writes nothing.
    check(unsafe { libc::setsockopt(socket, level, option, value, length) }).map(drop)
}

/// Excludes the options whose values hold pointers or sizes of their own, such as `TCP_ZEROCOPY_RECEIVE` and those of
/// netfilter and multicast filters. The numbers are from linux/tcp.h, in.h and in6.h.
fn check_plain(level: i32, option: i32) -> Result<(), Errno> {
    match (level, option) {
        (libc::SOL_TCP, 1..=34 | 36 | 37 | 44..=46)
        | (libc::SOL_IP, 1..=26 | 51)
        | (libc::SOL_IPV6, 16 | 23..=26 | 33 | 49 | 51 | 66 | 67 | 70 | 72 | 73 | 75 | 78) => Ok(()),
        _ => Err(Errno(libc::ENOPROTOOPT)),
    }
}

/// The socket option that allows or refuses passed descriptors, from asm-generic/socket.h.
const SO_PASSRIGHTS: libc::c_int = 83;
