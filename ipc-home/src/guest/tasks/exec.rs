//! Decides whether the body of a process that has called `execve` may be killed before its successor can be built.

use machine::pid::HomePid;

use super::bodies::Bodies;
use super::state::{CallWait, ThreadState};
use super::thread::Thread;

impl Bodies {
    /// Returns whether this process has a body that the family would not miss for a moment, because there are other
    /// processes and all their threads wait for children.
    ///
    /// A thread that runs, such as the parent after `posix_spawn`, might read the process's memory or CPU clock at
    /// once. Without a body, that would bring the family home.
    #[must_use]
    pub fn can_spare_body(&self, pid: HomePid) -> bool {
        let processes = &self.processes;
        processes.len() > 1
            && processes.contains_key(&pid)
            && self.threads.values().all(|thread| thread.pid == pid || waits_for_child(thread))
    }
}

fn waits_for_child(thread: &Thread) -> bool {
    let ThreadState::Waiting(_, call) = &thread.state else { return false };
    matches!(call.wait_state, CallWait::Forwarded { .. })
        && matches!(i64::from(call.nr), libc::SYS_wait4 | libc::SYS_waitid)
}
