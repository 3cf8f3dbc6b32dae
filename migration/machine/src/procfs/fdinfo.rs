//! Reads `/proc/PID/fdinfo/FD`; see proc_pid_fdinfo(5).

use std::fmt::Display;
use std::io;

use super::{parse_status, read_text};

/// The kernel's description of one descriptor.
#[derive(Clone, Debug)]
pub struct FdInfo(String);

impl FdInfo {
    /// Reads the description. `pid` may be `"self"`.
    ///
    /// # Errors
    /// Fails if the descriptor is not open.
    pub fn read(pid: impl Display, fd: impl Display) -> io::Result<FdInfo> {
        read_text(format!("/proc/{pid}/fdinfo/{fd}")).map(FdInfo)
    }

    /// Returns the first value with this key.
    #[must_use]
    pub fn value(&self, key: &str) -> Option<&str> {
        parse_status(&self.0, key)
    }

    /// Returns the lines that start with a key that can be repeated, such as `lock` or `tfd`.
    pub fn lines(&self, key: &str) -> impl Iterator<Item = &str> {
        self.0.lines().filter(move |line| line.strip_prefix(key).is_some_and(|rest| rest.starts_with(':')))
    }

    /// Returns the `O_*` flags.
    #[must_use]
    pub fn flags(&self) -> Option<i32> {
        i32::from_str_radix(self.value("flags")?, 8).ok()
    }

    /// Returns the file offset. Unlike lseek(2), reading it does not wait for a write through the same open file.
    #[must_use]
    pub fn offset(&self) -> Option<u64> {
        self.value("pos")?.parse().ok()
    }
}
