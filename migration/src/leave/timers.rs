//! Interval timers that count CPU time (`ITIMER_VIRTUAL`, `ITIMER_PROF`), which only the process itself can read.

use std::fs::File;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::signal::bit;

use crate::leave::capture::CaptureError;
use crate::leave::freeze::FrozenProcess;
use crate::process::call_site::RecoveryArea;
use crate::process::memory::{open_memory, read_words};
use crate::process::remote::Injector;
use crate::process::scratch;
use crate::process::tracee::{TraceError, Waiter};

/// Returns whether the signal handlers of a process suggest that it uses a CPU-time interval timer.
///
/// Go and interactive shells catch every fatal signal, even SIGXFSZ, so their handlers suggest nothing.
#[must_use]
pub fn may_use_cpu_timer(pid: LocalPid) -> bool {
    let caught = procfs::signals(pid).unwrap_or_default().caught;
    let timer_signals = bit(libc::SIGPROF) | bit(libc::SIGVTALRM);
    let catch_all = timer_signals | bit(libc::SIGXFSZ);
    caught & timer_signals != 0 && caught & catch_all != catch_all
}

/// Returns whether a CPU-time interval timer is running in a frozen process, which is left unchanged.
///
/// # Errors
/// Fails if the process dies.
pub fn has_running_timer(
    frozen: &mut FrozenProcess,
    area: &RecoveryArea,
    waiter: &Waiter,
) -> Result<bool, CaptureError> {
    let pid = frozen.pid;
    let memory = open_memory(pid).map_err(|error| CaptureError::ReadProcfs(pid, error))?;
    // The thread is restored even if a call fails.
    let is_running = frozen.inject_in_leader(area, waiter, |remote| {
        Ok(scratch::map(remote, &memory).and_then(|scratch| {
            let is_running = is_any_timer_running(remote, &memory, scratch);
            scratch::unmap(remote, scratch).and(is_running)
        }))
    })?;
    Ok(is_running?)
}

/// Returns whether `ITIMER_VIRTUAL` or `ITIMER_PROF` is running. The injected `getitimer` calls write to `scratch`.
pub(super) fn is_any_timer_running(
    remote: &mut Injector<'_>,
    memory: &File,
    scratch: u64,
) -> Result<bool, TraceError> {
    for which in [libc::ITIMER_VIRTUAL, libc::ITIMER_PROF] {
        remote.call_checked("reading an interval timer", libc::SYS_getitimer, [which as u64, scratch])?;
        // A `struct itimerval`: the interval, then the time until the timer expires.
        let [_, _, seconds, micros] =
            read_words(memory, scratch).map_err(|_| TraceError::Died(remote.tid()))?;
        if seconds != 0 || micros != 0 {
            return Ok(true);
        }
    }
    Ok(false)
}
