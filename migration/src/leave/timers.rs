//! Interval timers that count CPU time (`ITIMER_VIRTUAL`, `ITIMER_PROF`), which only the process itself can read.

use std::fs::File;
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::signal::bit;

use crate::leave::capture::CaptureError;
use crate::leave::freeze::{FrozenProcess, FrozenThread};
use crate::process::call_site::RecoveryArea;
use crate::process::remote::Remote;
use crate::process::scratch;
use crate::process::tracee::{TraceError, Waiter};

/// Returns whether the signal handlers of a process suggest that it uses a CPU-time interval timer.
///
/// Go and interactive shells catch every fatal signal, even SIGXFSZ, so their handlers suggest nothing.
#[must_use]
pub fn is_likely_in_use(pid: LocalPid) -> bool {
    let caught = procfs::signals(pid).unwrap_or_default().caught;
    let timer_signals = bit(libc::SIGPROF) | bit(libc::SIGVTALRM);
    let catch_all = timer_signals | bit(libc::SIGXFSZ);
    caught & timer_signals != 0 && caught & catch_all != catch_all
}

/// Returns whether a CPU-time interval timer is running in a frozen process, which is left unchanged.
///
/// # Errors
/// Fails if the process dies.
pub fn probe(frozen: &mut FrozenProcess, area: &RecoveryArea, waiter: &Waiter) -> Result<bool, CaptureError> {
    let pid = frozen.pid;
    let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem"));
    let memory = memory.map_err(|error| CaptureError::Proc(pid, error))?;
    if frozen.threads.is_empty() {
        return Err(TraceError::Died(pid).into());
    }
    let FrozenThread { task, signal } = frozen.threads.remove(0);
    let mut remote = Remote::recoverable(waiter, task, area)?;
    let is_running = scratch::map(&mut remote, &memory).and_then(|scratch| {
        let is_running = is_any_running(&mut remote, &memory, scratch);
        scratch::unmap(&mut remote, scratch).and(is_running)
    });
    frozen.threads.insert(0, FrozenThread { task: remote.restore()?, signal });
    Ok(is_running?)
}

/// Returns whether either timer is running, reading them through scratch memory.
pub(super) fn is_any_running(
    remote: &mut Remote<'_>,
    memory: &File,
    scratch: u64,
) -> Result<bool, TraceError> {
    for which in [libc::ITIMER_VIRTUAL, libc::ITIMER_PROF] {
        remote.call_checked(
            "reading an interval timer",
            libc::SYS_getitimer,
            [which as u64, scratch, 0, 0, 0, 0],
        )?;
        let mut raw = [0; 32];
        memory.read_exact_at(&mut raw, scratch).map_err(|_| TraceError::Died(remote.tid()))?;
        if raw[16..] != [0; 16] {
            return Ok(true);
        }
    }
    Ok(false)
}
