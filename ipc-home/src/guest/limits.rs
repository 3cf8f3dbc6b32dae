//! Applies the program's memory resource limits, which are set at home, to its bodies.

use machine::sys::seccomp::NotificationReply;
use migration::process::limits::{Limit, Limits};
use migration::process::tracee::Running;

use super::Guest;
use super::memory::MemoryView;
use super::state::{PendingCall, ThreadState};
use crate::syscall::marshal::Memory;

impl Guest {
    /// Applies the limits received from home to a process that is about to become a body. After an exec the previous
    /// program's limits are kept.
    pub fn set_limits(&mut self, pid: u32, outer_pid: u32, received: Option<Limits>) {
        self.limits.extend(received.map(|limits| (pid, limits)));
        self.impose_limits(pid, outer_pid);
    }

    /// Applies the stored limits to the body of a process.
    fn impose_limits(&self, pid: u32, outer_pid: u32) {
        let imposed = self.limits.get(&pid).map_or(Ok(()), |limits| limits.apply(outer_pid));
        if let Err(error) = imposed {
            tracing::warn!(pid, %error, "cannot apply the process's memory limits on this guest");
        }
    }

    /// Copies a parent's limits to its new child.
    pub(super) fn inherit_limits(&mut self, parent: u32, child: u32) {
        if let Some(limits) = self.limits.get(&parent).copied() {
            self.limits.insert(child, limits);
        }
    }

    /// If a call that succeeded at home has set a resource limit, applies the limit here too.
    pub(super) fn mirror_rlimit(&mut self, tid: u32, nr: u32, args: &[u64; 6]) {
        let (target_pid, resource, new) = match i64::from(nr) {
            libc::SYS_setrlimit => (0, args[0], args[1]),
            libc::SYS_prlimit64 => (args[0], args[1], args[2]),
            _ => return,
        };
        let Some(caller_pid) = self.threads.get(&tid).map(|thread| thread.pid) else { return };
        let pid = u32::try_from(target_pid).ok().filter(|pid| *pid != 0).unwrap_or(caller_pid);
        let (Some(process), Some(caller)) = (self.processes.get(&pid), self.processes.get(&caller_pid))
        else {
            return;
        };
        let mut raw = [0; 16];
        if new == 0 || MemoryView::new(caller).read(new, &mut raw).is_err() {
            return;
        }
        let (soft, hard) = raw.split_at(8);
        let bytes = |raw: &[u8]| {
            raw.try_into().ok().map(u64::from_le_bytes).filter(|limit| *limit != libc::RLIM_INFINITY)
        };
        let limit: Limit = (bytes(soft), bytes(hard));
        let outer_pid = process.outer_pid;
        if let Some(limits) = self.limits.get_mut(&pid) {
            limits.set(resource, limit);
            self.impose_limits(pid, outer_pid);
        }
    }

    /// Handles a call that locks memory. If it exceeds this guest's limit and home's limit is higher, the family comes
    /// home for it.
    pub(super) fn lock_memory(&mut self, tid: u32, task: Running, call: PendingCall) -> ThreadState {
        let fits = |guest: &Guest| {
            let pid = guest.threads.get(&tid)?.pid;
            let (wanted, outer_pid) = (guest.limits.get(&pid)?, guest.processes.get(&pid)?.outer_pid);
            let bytes = if i64::from(call.nr) == libc::SYS_mlockall { u64::MAX } else { call.args[1] };
            wanted.may_lock(outer_pid, bytes).ok()
        };
        if fits(self) == Some(false) {
            return self.come_home_for_call(tid, task, call, ("mlock", libc::ENOMEM));
        }
        self.reply(tid, task, call.notification, NotificationReply::Continue)
    }
}
