//! Interval timers that count CPU time (`ITIMER_VIRTUAL`, `ITIMER_PROF`), which only the process itself can read.

use std::fs::File;
use std::os::unix::fs::FileExt;

use crate::leave::capture::CaptureError;
use crate::leave::freeze::{Frozen, FrozenThread};
use crate::process::landing::HealingArea;
use crate::process::remote::Remote;
use crate::process::scratch;
use crate::process::tracee::{TraceError, Waiter};
use crate::procfs;
use crate::sys::signal::bit;

/// Returns whether the signal handlers of a process suggest that it uses a CPU-time interval timer.
///
/// Go and interactive shells catch every fatal signal, even SIGXFSZ, so their handlers suggest nothing.
#[must_use]
pub fn may_run_in(pid: u32) -> bool {
    let caught = procfs::signals(pid).unwrap_or_default().caught;
    let of_timers = bit(libc::SIGPROF) | bit(libc::SIGVTALRM);
    let catch_all = of_timers | bit(libc::SIGXFSZ);
    caught & of_timers != 0 && caught & catch_all != catch_all
}

/// Returns whether a CPU-time interval timer is running in a frozen process, which is left unchanged.
///
/// # Errors
/// Fails if the process dies.
pub fn probe(frozen: &mut Frozen, area: &HealingArea, waiter: &Waiter) -> Result<bool, CaptureError> {
    let pid = frozen.pid;
    let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem"));
    let memory = memory.map_err(|error| CaptureError::Proc(pid, error))?;
    if frozen.threads.is_empty() {
        return Err(TraceError::Died(pid).into());
    }
    let FrozenThread { task, signal } = frozen.threads.remove(0);
    let mut remote = Remote::healing(waiter, task, area)?;
    let runs = scratch::map(&mut remote, &memory).and_then(|scratch| {
        let runs = any_runs(&mut remote, &memory, scratch);
        scratch::unmap(&mut remote, scratch).and(runs)
    });
    frozen.threads.insert(0, FrozenThread { task: remote.leave()?, signal });
    Ok(runs?)
}

/// Returns whether either timer is running, reading them through scratch memory.
pub(super) fn any_runs(remote: &mut Remote<'_>, memory: &File, scratch: u64) -> Result<bool, TraceError> {
    for which in [libc::ITIMER_VIRTUAL, libc::ITIMER_PROF] {
        remote.must("reading an interval timer", libc::SYS_getitimer, [which as u64, scratch, 0, 0, 0, 0])?;
        let mut raw = [0; 32];
        memory.read_exact_at(&mut raw, scratch).map_err(|_| TraceError::Died(remote.tid()))?;
        if raw[16..] != [0; 16] {
            return Ok(true);
        }
    }
    Ok(false)
}
