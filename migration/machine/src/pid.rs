//! The two IDs that a process or thread has while it runs on a guest.
//!
//! The kernel draws PIDs and TIDs from one pool, so each type covers both.

use std::fmt;
use std::str::FromStr;

use derive_more::{Debug, Display, FromStr};
use serde::{Deserialize, Serialize};

/// A PID or TID on the home node. The program sees this ID on every node, and messages and images carry it.
///
/// On a guest, the same number names an unrelated process. The type therefore lacks `Display`, so that it cannot end up
/// in a `/proc` path. `Debug` prints the bare number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[debug("{_0}")]
#[serde(transparent)]
pub struct HomePid(u32);

/// A PID or TID in the caller's own PID namespace, as ptrace, `/proc`, `kill`, `wait` and seccomp use it. On a guest,
/// this is a body's outer ID.
///
/// It means nothing on another node, so it cannot be serialized.
#[derive(Clone, Copy, Debug, Display, FromStr, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[debug("{_0}")]
pub struct LocalPid(u32);

/// An ID that may be passed to this node's kernel: a [`LocalPid`], or a plain number in code that never handles bodies.
pub trait KernelPid: Copy + Ord + fmt::Display + FromStr {
    /// Converts the ID to a [`LocalPid`].
    fn local(self) -> LocalPid;
}

impl HomePid {
    /// Wraps a number that a program or its home node supplied.
    #[must_use]
    pub const fn new(number: u32) -> HomePid {
        HomePid(number)
    }

    /// Returns the ID as a plain number.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    /// Converts this home PID to a local PID. Only valid on the home node, where both are equal: code that runs on a
    /// guest must not call this.
    #[must_use]
    pub const fn to_local_at_home(self) -> LocalPid {
        LocalPid(self.0)
    }
}

impl LocalPid {
    /// Wraps a number that this node's kernel supplied.
    #[must_use]
    pub const fn new(number: u32) -> LocalPid {
        LocalPid(number)
    }

    /// Returns the ID as a plain number.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    /// Converts this local PID to a home PID. Only valid on the home node, where both are equal: code that runs on a
    /// guest must not call this.
    #[must_use]
    pub const fn to_home_pid_at_home(self) -> HomePid {
        HomePid(self.0)
    }

    /// Returns the ID of the calling process.
    #[must_use]
    pub fn own() -> LocalPid {
        LocalPid(std::process::id())
    }

    /// Returns the number as the `pid_t` that system calls take.
    pub(crate) const fn raw(self) -> libc::pid_t {
        self.0.cast_signed()
    }
}

impl KernelPid for LocalPid {
    fn local(self) -> LocalPid {
        self
    }
}

impl KernelPid for u32 {
    fn local(self) -> LocalPid {
        LocalPid(self)
    }
}

impl LocalPid {
    /// Returns the PID in rustix's type. That cannot hold 0, for which this returns a number that no process has.
    #[must_use]
    pub fn to_rustix(self) -> rustix::process::Pid {
        let number = i32::try_from(self.0).ok().filter(|number| *number > 0).unwrap_or(i32::MAX);
        rustix::process::Pid::from_raw(number).expect("the number is positive")
    }
}
