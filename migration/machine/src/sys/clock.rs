//! Reads the clocks that a time namespace shifts, CPU-time clocks, and per-CPU values.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity, sched_yield};

use super::{Errno, check};
use crate::pid::KernelPid;

/// Returns CLOCK_MONOTONIC in nanoseconds, in this process's time namespace.
///
/// # Errors
/// The errno of clock_gettime(2).
pub fn monotonic_ns() -> Result<i64, Errno> {
    read_clock_ns(libc::CLOCK_MONOTONIC)
}

/// Returns CLOCK_BOOTTIME in nanoseconds, in this process's time namespace.
///
/// # Errors
/// The errno of clock_gettime(2).
pub fn boottime_ns() -> Result<i64, Errno> {
    read_clock_ns(libc::CLOCK_BOOTTIME)
}

/// Returns the CPU time of a process in nanoseconds (clock_getcpuclockid(3)).
///
/// # Errors
/// EINVAL if the process has exited.
pub fn cpu_time_ns(pid: impl KernelPid) -> Result<i64, Errno> {
    read_clock_ns(!pid.local().raw() << 3 | 2)
}

/// Returns the time of any clock in nanoseconds.
///
/// # Errors
/// The errno of clock_gettime(2).
pub fn read_clock_ns(clock: libc::clockid_t) -> Result<i64, Errno> {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the kernel writes one timespec to the local.
    check(unsafe { libc::clock_gettime(clock, &raw mut now) })?;
    Ok(now.tv_sec * 1_000_000_000 + now.tv_nsec)
}

/// A `timespec` as seconds and nanoseconds.
pub type RawTimespec = [u64; 2];

/// Calls `clock_gettime` or `clock_getres`, selected by system call number, for a clock.
///
/// # Errors
/// The errno of the call, or EINVAL for any other call number.
pub fn query_clock(call: i64, clock: libc::clockid_t) -> Result<RawTimespec, Errno> {
    let mut timespec = [0; 2];
    if ![libc::SYS_clock_gettime, libc::SYS_clock_getres].contains(&call) {
        return Err(Errno(libc::EINVAL));
    }
    // SAFETY: both calls write one timespec, two words, to the local.
    check(unsafe { libc::syscall(call, clock, timespec.as_mut_ptr()) })?;
    Ok(timespec)
}

/// Runs `read` on the given CPU right after being scheduled there, so that the caller's scheduler statistics are
/// current.
///
/// # Errors
/// The errno of sched_setaffinity(2) if the caller may not use that CPU.
pub fn run_on_cpu<T>(cpu: usize, read: impl FnOnce() -> T) -> Result<T, Errno> {
    if cpu >= CpuSet::MAX_CPU {
        return Err(Errno(libc::EINVAL));
    }
    let (saved_affinity, mut single_cpu) = (sched_getaffinity(None)?, CpuSet::new());
    single_cpu.set(cpu);
    sched_setaffinity(None, &single_cpu)?;
    sched_yield();
    let value = read();
    sched_setaffinity(None, &saved_affinity)?;
    Ok(value)
}
