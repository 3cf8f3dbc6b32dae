//! Options of a socket by their numbers (socket(7)).

use std::os::fd::{AsRawFd, BorrowedFd};

use super::{Errno, check};

/// Reads an option of `SOL_SOCKET`, and returns the length that the kernel gives for it.
///
/// # Errors
/// The kernel's; ENOPROTOOPT for one that it does not have.
pub fn get(socket: BorrowedFd<'_>, option: i32, value: &mut [u8]) -> Result<u32, Errno> {
    // The length of a filter counts instructions, not bytes: it can only be asked for.
    let mut length = if option == libc::SO_GET_FILTER { 0 } else { u32::try_from(value.len()).unwrap_or(0) };
    let (socket, value) = (socket.as_raw_fd(), value.as_mut_ptr().cast());
    // SAFETY: the kernel writes at most `length` bytes to the slice, and the live local.
    check(unsafe { libc::getsockopt(socket, libc::SOL_SOCKET, option, value, &raw mut length) }.into())?;
    Ok(length)
}

/// Makes `sendmsg` fail with EPERM for peers that send descriptors to this Unix socket, or to the connections of this listener.
/// Does nothing before Linux 6.16, so the caller must still cope with descriptors that arrive.
pub fn refuse_descriptors(socket: BorrowedFd<'_>) {
    let off: libc::c_int = 0;
    // SAFETY: the kernel reads the four bytes of the local.
    unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, SO_PASSRIGHTS, (&raw const off).cast(), 4)
    };
}

/// From asm-generic/socket.h.
const SO_PASSRIGHTS: libc::c_int = 83;
