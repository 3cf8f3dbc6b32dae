//! Lists `/proc/PID/fd` and reads `/proc/PID/fdinfo/FD`; see proc_pid_fdinfo(5).

use std::fmt::Display;
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;
use std::{fs, io};

use super::{malformed, parse_status, read_text};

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

    /// Returns whether the process has taken a POSIX lock through this descriptor.
    #[must_use]
    pub fn has_posix_lock(&self) -> bool {
        self.lines("lock").any(|lock| lock.contains(" POSIX "))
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

/// Returns whether a process has taken a POSIX lock through a descriptor, or that descriptor cannot be inspected.
pub fn may_have_posix_lock(pid: impl Display, fd: i32) -> bool {
    FdInfo::read(pid, fd).map_or(true, |info| info.has_posix_lock())
}

/// Returns the `/proc/self/fd` path of a descriptor.
#[must_use]
pub fn fd_path(descriptor: &impl AsFd) -> PathBuf {
    format!("/proc/self/fd/{}", descriptor.as_fd().as_raw_fd()).into()
}

/// Iterates over the descriptors of a process, each with the path of its link. An error ends the list.
pub fn descriptors(pid: impl Display) -> impl Iterator<Item = (i32, PathBuf)> {
    try_descriptors(pid).into_iter().flatten().flatten()
}

/// Like [`descriptors`], for callers that must not miss one.
///
/// # Errors
/// Fails if the process has exited.
pub fn try_descriptors(pid: impl Display) -> io::Result<impl Iterator<Item = io::Result<(i32, PathBuf)>>> {
    Ok(fs::read_dir(format!("/proc/{pid}/fd"))?.map(|entry| {
        let entry = entry?;
        let fd = entry.file_name().to_str().and_then(|name| name.parse().ok()).ok_or_else(malformed)?;
        Ok((fd, entry.path()))
    }))
}
