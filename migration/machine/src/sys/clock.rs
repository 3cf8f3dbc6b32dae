//! Reads the clocks that a time namespace shifts, CPU-time clocks, and per-CPU values.

use std::mem;

use super::{Errno, check};
use crate::pid::KernelPid;

/// Returns CLOCK_MONOTONIC in nanoseconds, in this process's time namespace.
///
/// # Errors
/// The errno of clock_gettime(2).
pub fn monotonic_ns() -> Result<i64, Errno> {
    read(libc::CLOCK_MONOTONIC)
}

/// Returns CLOCK_BOOTTIME in nanoseconds, in this process's time namespace.
///
/// # Errors
/// The errno of clock_gettime(2).
pub fn boottime_ns() -> Result<i64, Errno> {
    read(libc::CLOCK_BOOTTIME)
}

/// Returns the CPU time of a process in nanoseconds (clock_getcpuclockid(3)).
///
/// # Errors
/// EINVAL if the process has exited.
pub fn cpu_time_ns(pid: impl KernelPid) -> Result<i64, Errno> {
    read(!pid.local().raw() << 3 | 2)
}

fn read(clock: libc::clockid_t) -> Result<i64, Errno> {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the kernel writes one timespec to the local.
    check(i64::from(unsafe { libc::clock_gettime(clock, &raw mut now) }))?;
    Ok(now.tv_sec * 1_000_000_000 + now.tv_nsec)
}

/// A `timespec` as seconds and nanoseconds.
pub type RawTimespec = [u64; 2];

/// Calls `clock_gettime` or `clock_getres`, selected by system call number, for a clock.
///
/// # Errors
/// The errno of the call, or EINVAL for any other call number.
pub fn query(call: i64, clock: libc::clockid_t) -> Result<RawTimespec, Errno> {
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
pub fn on_cpu<T>(cpu: usize, read: impl FnOnce() -> T) -> Result<T, Errno> {
    if cpu >= libc::CPU_SETSIZE as usize {
        return Err(Errno(libc::EINVAL));
    }
    let bytes = mem::size_of::<libc::cpu_set_t>();
    // SAFETY: an all-zero set is a valid value.
    let mut saved_affinity: libc::cpu_set_t = unsafe { mem::zeroed() };
    let mut single_cpu = saved_affinity;
    // SAFETY: the kernel writes at most `bytes` to the local.
    check(i64::from(unsafe { libc::sched_getaffinity(0, bytes, &raw mut saved_affinity) }))?;
    // SAFETY: the CPU number was checked against the size of the set.
    unsafe { libc::CPU_SET(cpu, &mut single_cpu) };
    // SAFETY: the kernel reads `bytes` of the local.
    check(i64::from(unsafe { libc::sched_setaffinity(0, bytes, &raw const single_cpu) }))?;
    // SAFETY: no memory is passed.
    unsafe { libc::sched_yield() };
    let value = read();
    // SAFETY: the kernel reads `bytes` of the local.
    check(i64::from(unsafe { libc::sched_setaffinity(0, bytes, &raw const saved_affinity) }))?;
    Ok(value)
}
