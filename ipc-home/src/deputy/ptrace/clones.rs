//! Creates shadow threads and deputies for a `clone`. Home does this before the guest creates the matching body tasks.

use machine::pid::LocalPid;
use machine::procfs;
use migration::process::tracee::{Running, Stopped};

use super::{Shadow, ShadowState};
use crate::deputy::process::Processes;
use crate::deputy::threads::{Thread, Threads};

impl Threads {
    /// Handles the ptrace event of a clone in progress by registering the new task.
    pub(super) fn on_clone(
        &mut self,
        processes: &mut Processes,
        parent: &Thread,
        task: &Stopped,
        flags: u64,
    ) {
        let Ok(Ok(tid)) = task.event_message().map(u32::try_from) else { return };
        let tid = LocalPid::new(tid);
        let is_process = !procfs::has_thread(parent.pid, tid);
        let pid = if is_process { tid } else { parent.pid };
        let state = ShadowState::Idle(Running::attached(tid));
        let Shadow { tracer, slot, signal_mask, .. } = &parent.shadow;
        let shadow = Shadow::new(tracer.clone(), tid, *slot, *signal_mask, state);
        let mut child = Thread::new(pid, shadow);
        if is_process {
            let Some(process) = processes.get(parent.pid) else { return };
            let Ok(forked) = process.after_fork(tid, *slot, flags & CLONE_VFORK != 0) else {
                return;
            };
            processes.insert(forked);
        } else if let Some(process) = processes.get_mut(pid) {
            // The slots can run out if several threads were being created when the last one was taken. The child's
            // first call then has no buffer, and the family is terminated instead of continuing incorrectly.
            child.shadow.slot = process.memory.slots.allocate().unwrap_or(u32::MAX);
            child.shadow.is_slot_mapped = false;
        }
        if self.stopped_before_clone_event.remove(&tid) {
            child.shadow.state = ShadowState::Parked(Running::attached(tid).stopped());
        }
        self.insert(child);
    }
}

/// Returns the clone flags to use in the deputy. A child process always gets a copy of the deputy's small memory, and
/// flags that write to the program's addresses are dropped.
pub(crate) fn deputy_clone_flags(flags: u64) -> u64 {
    let shared_state = (libc::CLONE_FS | libc::CLONE_FILES | libc::CLONE_SYSVSEM) as u64;
    if flags & CLONE_THREAD != 0 {
        return shared_state | CLONE_THREAD | (libc::CLONE_VM | libc::CLONE_SIGHAND) as u64;
    }
    flags & (shared_state | libc::CLONE_PARENT as u64)
}

pub(crate) const CLONE_THREAD: u64 = libc::CLONE_THREAD as u64;
pub(crate) const CLONE_VFORK: u64 = libc::CLONE_VFORK as u64;
