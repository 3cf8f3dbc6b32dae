//! The attributes and modes of terminals (ioctl_tty(2)).

use std::os::fd::{AsRawFd, BorrowedFd};

use super::{Errno, check};

/// The bytes of a `struct termios2`, which unlike the C library's structure holds all attributes.
pub type Attributes = [u8; size_of::<libc::termios2>()];

/// Returns the attributes of a terminal. The master of a pseudo-terminal reports those of its slave.
///
/// # Errors
/// The errno of ioctl(2).
pub fn attributes(terminal: BorrowedFd<'_>) -> Result<Attributes, Errno> {
    let mut attributes = [0; _];
    // SAFETY: the kernel writes a `struct termios2`, which has the size of the array.
    check(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TCGETS2, attributes.as_mut_ptr()) })?;
    Ok(attributes)
}

/// Sets the attributes of a terminal at once.
///
/// # Errors
/// The errno of ioctl(2).
pub fn set_attributes(terminal: BorrowedFd<'_>, attributes: &Attributes) -> Result<(), Errno> {
    // SAFETY: the kernel reads a `struct termios2`, which has the size of the array.
    check(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TCSETS2, attributes.as_ptr()) }).map(drop)
}

/// A mode of a terminal that is off unless a program has turned it on.
#[derive(Clone, Copy, Debug)]
pub enum Mode {
    /// `TIOCPKT`, which only a master has.
    Packets,
    /// `TIOCEXCL`.
    Exclusive,
    /// Another line discipline than `N_TTY`.
    OtherDiscipline,
}

/// Returns whether a terminal is in a mode.
///
/// # Errors
/// The errno of ioctl(2).
pub fn is_in_mode(terminal: BorrowedFd<'_>, mode: Mode) -> Result<bool, Errno> {
    let request = match mode {
        Mode::Packets => libc::TIOCGPKT,
        Mode::Exclusive => libc::TIOCGEXCL,
        Mode::OtherDiscipline => libc::TIOCGETD,
    };
    let mut value: libc::c_int = 0;
    // SAFETY: each of these requests writes one `int`.
    check(unsafe { libc::ioctl(terminal.as_raw_fd(), request, &raw mut value) })?;
    Ok(value != 0)
}
