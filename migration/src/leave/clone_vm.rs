//! Finds CLONE_VM siblings: distinct processes that share one address space. Neither of them can migrate.

use std::time::{Duration, Instant};

use machine::pid::LocalPid;
use machine::sys::kcmp;

use super::freeze::FrozenProcess;
use crate::process::call_site::RecoveryArea;
use crate::process::tracee::{TraceError, Waiter};

/// Returns whether a frozen process has neither other threads nor CLONE_VM siblings, without visiting other processes.
/// `unshare(CLONE_VM)` succeeds only then, and has no effect.
///
/// # Errors
/// Fails if the call cannot be injected. The thread is then no longer in `frozen`.
pub fn is_alone_in_memory(
    frozen: &mut FrozenProcess,
    area: &RecoveryArea,
    waiter: &Waiter,
) -> Result<bool, TraceError> {
    let last = frozen.threads.len().saturating_sub(1);
    let result = frozen.inject_in_thread(last, area, waiter, |remote| {
        remote.call(libc::SYS_unshare, [libc::CLONE_VM as u64])
    })?;
    Ok(result.is_ok())
}

/// Returns the first of `others` that keeps sharing the address space. It waits briefly to rule out a `vfork` child,
/// which wakes its parent before it releases the memory.
pub(super) fn find_vm_sharer(pid: LocalPid, others: impl IntoIterator<Item = LocalPid>) -> Option<LocalPid> {
    let started_at = Instant::now();
    others.into_iter().filter(|other| *other != pid).find(|other| {
        while kcmp::have_same_memory(pid, *other) {
            if started_at.elapsed() > VFORK_TIMEOUT {
                return true;
            }
            std::thread::sleep(VFORK_POLL_INTERVAL);
        }
        false
    })
}

/// Time allowed for a `vfork` child to release the memory. It needs microseconds if it has a CPU.
const VFORK_TIMEOUT: Duration = Duration::from_secs(1);
const VFORK_POLL_INTERVAL: Duration = Duration::from_micros(100);
