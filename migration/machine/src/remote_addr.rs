//! Addresses in another process.

use std::ops::{Add, Sub};

use derive_more::Debug;
use serde::{Deserialize, Serialize};

/// An address in another process, as opposed to a length, an offset or a value.
///
/// It may come from an untrusted program or peer and have any value. `+` and `-` overflow like those of `u64`, so use
/// them only on addresses that have been checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[debug("{_0:#x}")]
#[serde(transparent)]
pub struct RemoteAddr(u64);

impl RemoteAddr {
    /// Interprets a register, a system call argument or a word of memory as an address.
    #[must_use]
    pub const fn new(word: u64) -> RemoteAddr {
        RemoteAddr(word)
    }

    /// Returns the number, for a register or an offset in `/proc/PID/mem`.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Returns true for the null pointer.
    #[must_use]
    pub const fn is_null(self) -> bool {
        self.0 == 0
    }

    /// Returns the address `bytes` further on, or `None` on overflow.
    #[must_use]
    pub fn checked_add(self, bytes: u64) -> Option<RemoteAddr> {
        self.0.checked_add(bytes).map(RemoteAddr)
    }

    /// Returns the address `bytes` further on, wrapping around as the kernel's pointer arithmetic does.
    #[must_use]
    pub const fn wrapping_add(self, bytes: u64) -> RemoteAddr {
        RemoteAddr(self.0.wrapping_add(bytes))
    }

    /// Returns the distance from `base`, or `None` if this address lies below it.
    #[must_use]
    pub const fn offset_from(self, base: RemoteAddr) -> Option<u64> {
        self.0.checked_sub(base.0)
    }

    /// Returns the offset within an aligned block of `block_bytes`, such as a page.
    #[must_use]
    pub const fn offset_in(self, block_bytes: u64) -> u64 {
        self.0 % block_bytes
    }
}

impl Add<u64> for RemoteAddr {
    type Output = RemoteAddr;

    fn add(self, bytes: u64) -> RemoteAddr {
        RemoteAddr(self.0 + bytes)
    }
}

impl Sub for RemoteAddr {
    type Output = u64;

    fn sub(self, base: RemoteAddr) -> u64 {
        self.0 - base.0
    }
}
