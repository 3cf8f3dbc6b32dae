//! Files of `KEY: VALUE` lines, such as `/proc/PID/status`.

use std::io;

use super::{malformed, read_text};
use crate::pid::KernelPid;

/// Returns the value of a `KEY: VALUE` line, the format of `status` and `fdinfo`.
#[must_use]
pub fn parse_status<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':')).map(str::trim)
}

/// Returns the value of a `KEY: VALUE kB` line in bytes.
#[must_use]
pub fn status_bytes(text: &str, key: &str) -> Option<u64> {
    let kib: u64 = parse_status(text, key)?.split_whitespace().next()?.parse().ok()?;
    Some(kib.saturating_mul(1024))
}

/// Returns the value of a line of `/proc/TASK/status`, where `task` is `PID` or `PID/task/TID`.
///
/// # Errors
/// Fails if the file cannot be read or lacks the key.
pub fn status_value(task: &str, key: &str) -> io::Result<String> {
    let text = read_text(format!("/proc/{task}/status"))?;
    parse_status(&text, key).map(str::to_owned).ok_or_else(malformed)
}

/// Returns the `State` letter from `/proc/PID/status`: `S` is sleeping, `T` stopped, `Z` and `X` exited.
///
/// # Errors
/// See [`status_value`].
pub fn state_letter(task: &str) -> io::Result<char> {
    status_value(task, "State")?.chars().next().ok_or_else(malformed)
}

/// Returns the real UID of a process.
///
/// # Errors
/// When the process is gone.
pub fn real_uid(pid: impl KernelPid) -> io::Result<u32> {
    let uids = status_value(&pid.to_string(), "Uid")?;
    uids.split_whitespace().next().and_then(|uid| uid.parse().ok()).ok_or_else(malformed)
}

/// Returns the thread that traces `pid`. For a deputy, this is its home warden.
#[must_use]
pub fn tracer<P: KernelPid>(pid: P) -> Option<P> {
    status_value(&pid.to_string(), "TracerPid").ok().filter(|tracer| tracer != "0")?.parse().ok()
}

/// Returns the peak resident set size of a process in KiB, or 0 once it has released its memory.
#[must_use]
pub fn peak_rss_kib(pid: impl KernelPid) -> u64 {
    let value = status_value(&pid.to_string(), "VmHWM").unwrap_or_default();
    value.trim_end_matches(" kB").parse().unwrap_or(0)
}

/// Returns how often a thread has slept or stopped (its voluntary context switches).
#[must_use]
pub fn voluntary_switches(pid: impl KernelPid, tid: impl KernelPid) -> Option<u64> {
    status_value(&format!("{pid}/task/{tid}"), "voluntary_ctxt_switches").ok()?.parse().ok()
}
