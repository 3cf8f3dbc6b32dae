//! Creates shadow threads and deputies for a `clone`. Home does this before the guest creates the matching body tasks.

use std::fs;

use migration::leave::unused::UnusedMemory;
use migration::process::tracee::{Running, Stopped};

use super::freeing::Freeing;
use super::state::{DeputyProcess, ShadowState, Thread};
use super::{Deputy, low_32_bits};

impl Deputy {
    /// Handles the ptrace event of a clone in progress by registering the new task.
    pub(super) fn on_clone(&mut self, parent: &Thread, task: &Stopped, flags: u64) {
        let Ok(tid) = task.event_message().map(low_32_bits) else { return };
        let is_process = fs::metadata(format!("/proc/{}/task/{tid}", parent.pid)).is_err();
        let pid = if is_process { tid } else { parent.pid };
        let mut child = Thread::new(pid, parent.slot, parent.mask, ShadowState::Idle(Running::attached(tid)));
        if is_process {
            let memory = fs::OpenOptions::new().read(true).write(true).open(format!("/proc/{tid}/mem"));
            let (Ok(memory), Some(home)) = (memory, self.processes.get(&parent.pid)) else { return };
            let child_process = DeputyProcess {
                memory,
                actions: home.actions.clone(),
                slots: home.slots.after_fork(parent.slot),
                anchored: home.anchored.clone(),
                // The child did not inherit any of the memory that its parent has yet to free.
                freeing: Freeing::new(UnusedMemory::default()),
                is_vfork_child: flags & CLONE_VFORK != 0,
            };
            self.processes.insert(tid, child_process);
        } else if let Some(home) = self.processes.get_mut(&pid) {
            // The slots can run out if several threads were being created when the last one was taken. The child's
            // first call then has no buffer, and the family is terminated instead of continuing incorrectly.
            child.slot = home.slots.allocate().unwrap_or(u32::MAX);
            child.slot_mapped = false;
        }
        if self.early_stops.remove(&tid) {
            child.state = ShadowState::Parked(Running::attached(tid).stopped());
        }
        self.threads.insert(tid, child);
    }

    pub(super) fn can_come_home(&self, pid: u32) -> bool {
        !self.is_confined() && self.processes.get(&pid).is_some_and(|home| !home.is_vfork_child)
    }

    /// Returns whether this clone would create a thread for which no call buffer (slot) is left.
    pub(super) fn is_out_of_slots(&self, pid: u32, flags: u64) -> bool {
        flags & CLONE_THREAD != 0 && self.processes.get(&pid).is_some_and(|home| home.slots.are_all_in_use())
    }
}

/// Returns the clone flags to use in the deputy. A child process always gets a copy of the deputy's small memory, and
/// flags that write to the program's addresses are dropped.
pub(super) fn deputy_clone_flags(flags: u64) -> u64 {
    let flag = |bit: i32| u64::from(bit.unsigned_abs());
    if flags & CLONE_THREAD != 0 {
        return flag(libc::CLONE_VM)
            | flag(libc::CLONE_FS)
            | flag(libc::CLONE_FILES)
            | flag(libc::CLONE_SIGHAND)
            | CLONE_THREAD
            | flag(libc::CLONE_SYSVSEM);
    }
    flags
        & (flag(libc::CLONE_FS)
            | flag(libc::CLONE_FILES)
            | flag(libc::CLONE_SYSVSEM)
            | flag(libc::CLONE_PARENT))
}

const CLONE_THREAD: u64 = libc::CLONE_THREAD as u64;
const CLONE_VFORK: u64 = libc::CLONE_VFORK as u64;
