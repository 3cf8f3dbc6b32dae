//! System call wrappers, which contain all `unsafe` code of the workspace.
//!
//! Every function is a type-safe wrapper around one system call or one fixed sequence of them, and contains no policy.
//! Constants and layouts that libc lacks come from the kernel's uapi headers, whose names are given next to them.
#![allow(unsafe_code)]

pub mod caller_state;
pub mod clock;
pub mod confine;
pub mod epoll;
pub mod fanotify;
pub mod fds;
pub mod file_owner;
pub mod inherited;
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
pub mod range_lock;
pub mod readiness;
pub mod scheduling;
pub mod seccomp;
pub mod semaphore;
pub mod signal;
pub mod sockopt;
pub mod spawn;
pub mod stat;
pub mod terminal;
pub mod uffd;
pub mod untrusted;
pub mod user_write;
pub mod wait;
pub mod xcr0;

use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};

/// A raw kernel error number. It stays a number because a migrated program must see exactly this value.
#[derive(Clone, Copy, PartialEq, Eq, Hash, derive_more::Debug, thiserror::Error)]
#[debug("Errno({})", self)]
#[error("{}", io::Error::from_raw_os_error(self.0))]
pub struct Errno(pub i32);

impl Errno {
    /// Returns the calling thread's `errno`.
    #[must_use]
    pub fn last() -> Errno {
        io::Error::last_os_error().into()
    }

    /// Returns true if the error means that the task no longer exists (ESRCH).
    #[must_use]
    pub fn is_task_gone(self) -> bool {
        self.0 == libc::ESRCH
    }
}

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
fn check(result: impl TryInto<i64>) -> Result<u64, Errno> {
    let result = result.try_into().unwrap_or(-1);
    if result == -1 { Err(Errno::last()) } else { Ok(result.cast_unsigned()) }
}

/// Converts the result of a system call that returns a new descriptor into an `OwnedFd`.
fn check_new_fd(result: impl TryInto<i64>) -> Result<OwnedFd, Errno> {
    let fd = RawFd::try_from(check(result)?).map_err(|_| Errno(libc::EBADF))?;
    // SAFETY: the kernel has just returned this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// The maximum number of supplementary groups of a process: the kernel's `NGROUPS_MAX`.
const GROUPS_MAX: usize = 65_536;
