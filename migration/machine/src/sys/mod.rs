//! System call wrappers, which contain all `unsafe` code of the workspace.
//!
//! Every function is a type-safe wrapper around one system call or one fixed sequence of them, and contains no policy.
//! Constants and layouts that libc lacks come from the kernel's uapi headers, whose names are given next to them.
#![allow(unsafe_code)]

pub mod accounts;
pub mod clock;
pub mod confine;
pub mod epoll;
pub mod fanotify;
pub mod fds;
pub mod kcmp;
pub mod kernel;
pub mod lease;
pub mod messages;
pub mod namespaces;
pub mod pagemap;
pub mod peer;
pub mod pidfd;
pub mod procmap;
pub mod procvm;
pub mod ptrace;
pub mod readiness;
pub mod seccomp;
pub mod signal;
pub mod sockopt;
pub mod spawn;
pub mod uffd;
pub mod untrusted;
pub mod wait;
pub mod xcr0;

use std::fmt;
use std::io;

/// A raw kernel error number. It stays a number because a migrated program must see exactly this value.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Errno(pub i32);

impl Errno {
    /// Returns the calling thread's `errno`.
    #[must_use]
    pub fn last() -> Errno {
        Errno(io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO))
    }

    /// Returns true if the error means that the task no longer exists (ESRCH).
    #[must_use]
    pub fn is_task_gone(self) -> bool {
        self.0 == libc::ESRCH
    }
}

impl fmt::Display for Errno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", io::Error::from_raw_os_error(self.0))
    }
}

impl fmt::Debug for Errno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Errno({self})")
    }
}

impl std::error::Error for Errno {}

impl From<io::Error> for Errno {
    fn from(error: io::Error) -> Errno {
        Errno(error.raw_os_error().unwrap_or(libc::EIO))
    }
}

impl From<rustix::io::Errno> for Errno {
    fn from(error: rustix::io::Errno) -> Errno {
        Errno(error.raw_os_error())
    }
}

impl From<Errno> for io::Error {
    fn from(error: Errno) -> io::Error {
        io::Error::from_raw_os_error(error.0)
    }
}

/// Turns the C convention (-1 and errno) into a `Result`.
fn check(result: i64) -> Result<u64, Errno> {
    if result == -1 { Err(Errno::last()) } else { Ok(result.cast_unsigned()) }
}
