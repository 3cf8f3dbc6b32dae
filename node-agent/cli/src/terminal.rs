//! Job control on a terminal.

use std::os::fd::AsFd;

use rustix::io::Errno;
use rustix::termios::tcgetpgrp;

/// Returns whether this process is in the foreground of `terminal`, or `None` if that is not its controlling terminal.
pub(crate) fn is_in_foreground(terminal: impl AsFd) -> Option<bool> {
    // A group whose leader is outside this PID namespace has the ID 0, which rustix's `Pid` cannot hold.
    let foreground = match tcgetpgrp(terminal) {
        Err(Errno::OPNOTSUPP) => 0,
        group => group.ok()?.as_raw_pid(),
    };
    Some(foreground == nix::unistd::getpgrp().as_raw())
}
