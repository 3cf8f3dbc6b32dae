//! `/proc/PID/stat`. Fields are numbered as in proc(5).

use std::io;
use std::str::{FromStr, SplitWhitespace};
use std::time::Duration;

use super::{malformed, read_small_file, read_text};
use crate::pid::KernelPid;
use crate::sys::clock;

/// Reads `/proc/PID/stat`. While it stays unchanged, the process has used less than one clock tick of CPU time.
#[must_use]
pub fn stat(pid: impl KernelPid) -> Option<String> {
    read_small_file(&format!("/proc/{pid}/stat"))
}

/// Returns field `number` of a `stat` line. `number` must be at least 3.
#[must_use]
pub fn parse_stat_field<T: FromStr>(stat: &str, number: usize) -> Option<T> {
    fields_after_name(stat)?.nth(number - STATE_FIELD)?.parse().ok()
}

fn fields_after_name(stat: &str) -> Option<SplitWhitespace<'_>> {
    // The name is in parentheses and may contain any character, including parentheses and newlines.
    Some(stat.rsplit_once(')')?.1.split_whitespace())
}

/// Returns the numeric fields of `/proc/PID/stat` that follow the state. Field N of proc(5) is at index `N - 4`.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn stat_numbers(pid: impl KernelPid) -> io::Result<Vec<u64>> {
    parse_stat(&read_text(format!("/proc/{pid}/stat"))?).ok_or_else(malformed)
}

pub(crate) fn parse_stat(stat: &str) -> Option<Vec<u64>> {
    let number =
        |word: &str| word.parse::<i64>().map_or_else(|_| word.parse().unwrap_or(0), i64::cast_unsigned);
    Some(fields_after_name(stat)?.skip(1).map(number).collect())
}

/// Returns field `number` of `/proc/PID/stat`, numbered as in proc(5). `number` must be at least 4.
///
/// # Errors
/// Fails if the file cannot be read or lacks the field.
pub fn stat_field(pid: impl KernelPid, number: usize) -> io::Result<u64> {
    stat_numbers(pid)?.get(number - 4).copied().ok_or_else(malformed)
}

/// Returns whether a thread is running or runnable (state `R`).
#[must_use]
pub fn is_runnable(tid: impl KernelPid) -> bool {
    stat(tid).is_some_and(|stat| shows_runnable(&stat))
}

/// Like [`is_runnable`], for a `stat` line that was already read.
#[must_use]
pub fn shows_runnable(stat: &str) -> bool {
    parse_stat_field(stat, STATE_FIELD) == Some('R')
}

/// Returns the start time of a process, in clock ticks since boot.
///
/// # Errors
/// Fails if the process has exited.
pub fn start_ticks(pid: impl KernelPid) -> io::Result<u64> {
    stat_field(pid, START_TIME_FIELD)
}

/// Returns whether the process with this PID and start time is alive. Cheaper than [`process`](super::process()).
#[must_use]
pub fn is_alive(pid: impl KernelPid, start_ticks: u64) -> bool {
    let Some(stat) = stat(pid) else { return false };
    !is_zombie(&stat) && parse_stat_field(&stat, START_TIME_FIELD) == Some(start_ticks)
}

/// Returns the start of the stack from a `stat` line. It changes with each `exec`, unless addresses are not randomised.
#[must_use]
pub fn stack_start(stat: &str) -> Option<u64> {
    parse_stat_field(stat, START_STACK_FIELD).filter(|address| *address != 0)
}

pub(super) fn is_zombie(stat: &str) -> bool {
    matches!(parse_stat_field(stat, STATE_FIELD), Some('Z' | 'X'))
}

/// Returns the parent and the start time of a process. Cheaper than [`process`](super::process()).
#[must_use]
pub fn parent_and_start<P: KernelPid>(pid: P) -> Option<(P, u64)> {
    let stat = stat(pid)?;
    Some((parse_stat_field(&stat, PPID_FIELD)?, parse_stat_field(&stat, START_TIME_FIELD)?))
}

/// Returns whether a process is alive and has not called `exec` since its `fork`. A deputy forks and execs when its
/// body does, so this works for processes at home and away alike.
#[must_use]
pub fn is_forked_without_exec(pid: impl KernelPid) -> bool {
    stat_field(pid, FLAGS_FIELD).is_ok_and(|flags| flags & (PF_FORKNOEXEC | PF_EXITING) == PF_FORKNOEXEC)
}

pub(super) fn is_kernel_thread(pid: impl KernelPid) -> bool {
    stat_field(pid, FLAGS_FIELD).is_ok_and(|flags| flags & PF_KTHREAD != 0)
}

/// Returns the age of a process, given its start time in clock ticks since boot.
#[must_use]
pub fn process_age(start_ticks: u64) -> Option<Duration> {
    let now = Duration::from_nanos(u64::try_from(clock::boottime_ns().ok()?).ok()?);
    now.checked_sub(Duration::from_millis(start_ticks.checked_mul(1000 / TICKS_PER_S)?))
}

/// Converts the start time of a process to milliseconds since 1970. Returns the present time if its age is unknown.
#[must_use]
pub fn start_unix_ms(start_ticks: u64) -> u64 {
    let age_ms = process_age(start_ticks).map_or(0, |age| age.as_millis());
    crate::clock::unix_ms().saturating_sub(u64::try_from(age_ms).unwrap_or(u64::MAX))
}

/// Returns the current time in the unit of [`Process::start_ticks`](super::Process::start_ticks).
#[must_use]
pub fn now_ticks() -> u64 {
    clock::boottime_ns().map_or(0, |ns| ns.unsigned_abs() / (1_000_000_000 / TICKS_PER_S))
}

/// Clock ticks per second in every `/proc` file, fixed for x86_64.
pub const TICKS_PER_S: u64 = 100;

const STATE_FIELD: usize = 3;
pub(super) const PPID_FIELD: usize = 4;
pub(super) const PGRP_FIELD: usize = 5;
const FLAGS_FIELD: usize = 9;
pub(super) const UTIME_FIELD: usize = 14;
pub(super) const STIME_FIELD: usize = 15;
pub(super) const CUTIME_FIELD: usize = 16;
pub(super) const CSTIME_FIELD: usize = 17;
/// Number of the field with the count of threads.
pub const NUM_THREADS_FIELD: usize = 20;
/// Number of the field with the start time, in clock ticks.
pub const START_TIME_FIELD: usize = 22;
const START_STACK_FIELD: usize = 28;

// Bits of the `FLAGS_FIELD` field, from linux/sched.h.
const PF_EXITING: u64 = 0x04;
const PF_FORKNOEXEC: u64 = 0x40;
const PF_KTHREAD: u64 = 0x0020_0000;
