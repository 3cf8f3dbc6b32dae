//! Applies the program's memory resource limits, which are set at home, to its bodies.

use std::collections::HashMap;

use machine::pid::{HomePid, LocalPid};
use machine::remote_addr::RemoteAddr;
use migration::process::limits::{Limit, Limits};

use super::{FamilyEvent, Handler, Verdict};
use crate::guest::Guest;
use crate::guest::bodies::Bodies;
use crate::guest::memory::MemoryView;
use crate::guest::state::PendingCall;
use crate::protocol::FromBody;
use crate::syscall::marshal::Memory;
use crate::syscall::vocabulary::{Class, Special};

/// The memory limits of each process. They are kept across an exec.
#[derive(Debug, Default)]
pub(in crate::guest) struct MemoryLimits {
    by_pid: HashMap<HomePid, Limits>,
}

impl Handler for MemoryLimits {
    /// Brings the family home for a call that locks more memory than this guest allows, if home's limit is higher.
    fn on_call(&mut self, bodies: &mut Bodies, tid: HomePid, call: &mut PendingCall) -> Option<Verdict> {
        if call.class != Class::Special(Special::MemLock) {
            return None;
        }
        let fits = || {
            let pid = bodies.threads.get(&tid)?.pid;
            let (wanted, outer_pid) = (self.by_pid.get(&pid)?, bodies.processes.get(&pid)?.outer_pid);
            let bytes = if i64::from(call.nr) == libc::SYS_mlockall { u64::MAX } else { call.args[1] };
            wanted.may_lock(outer_pid, bytes).ok()
        };
        Some(if fits() == Some(false) {
            Verdict::ComeHome("mlock", libc::ENOMEM)
        } else {
            Verdict::RunLocally
        })
    }

    fn observe(&mut self, bodies: &mut Bodies, tid: HomePid, event: FamilyEvent<'_>) {
        let pid = || bodies.threads.get(&tid).map(|thread| thread.pid);
        match event {
            FamilyEvent::Completed { nr, args, result: 0 } => self.mirror_rlimit(bodies, tid, nr, args),
            FamilyEvent::Forked { child } => {
                let inherited = pid().and_then(|parent| self.by_pid.get(&parent).copied());
                self.by_pid.extend(inherited.map(|limits| (child, limits)));
            }
            FamilyEvent::TaskChange(FromBody::ProcessExit(_) | FromBody::ProcessKilled(_))
                if let Some(pid) = pid() =>
            {
                self.by_pid.remove(&pid);
            }
            _ => {}
        }
    }
}

impl MemoryLimits {
    /// Applies the stored limits to the body of a process.
    fn impose_limits(&self, pid: HomePid, outer_pid: LocalPid) {
        let imposed = self.by_pid.get(&pid).map_or(Ok(()), |limits| limits.apply(outer_pid));
        if let Err(error) = imposed {
            tracing::warn!(?pid, %error, "cannot apply the process's memory limits on this guest");
        }
    }

    /// If a call that succeeded at home has set a resource limit, applies the limit here too.
    fn mirror_rlimit(&mut self, bodies: &Bodies, tid: HomePid, nr: u32, args: &[u64; 6]) {
        let (target_pid, resource, new) = match i64::from(nr) {
            libc::SYS_setrlimit => (0, args[0], args[1]),
            libc::SYS_prlimit64 => (args[0], args[1], args[2]),
            _ => return,
        };
        let Some(caller_pid) = bodies.threads.get(&tid).map(|thread| thread.pid) else { return };
        let pid = u32::try_from(target_pid).ok().filter(|pid| *pid != 0).map_or(caller_pid, HomePid::new);
        let (Some(process), Some(caller)) = (bodies.processes.get(&pid), bodies.processes.get(&caller_pid))
        else {
            return;
        };
        let mut raw = [0; 16];
        if new == 0 || MemoryView::new(caller).read(RemoteAddr::new(new), &mut raw).is_err() {
            return;
        }
        let (soft, hard) = raw.split_at(8);
        let bytes = |raw: &[u8]| {
            raw.try_into().ok().map(u64::from_le_bytes).filter(|limit| *limit != libc::RLIM_INFINITY)
        };
        let limit: Limit = (bytes(soft), bytes(hard));
        let outer_pid = process.outer_pid;
        if let Some(limits) = self.by_pid.get_mut(&pid) {
            limits.set(resource, limit);
            self.impose_limits(pid, outer_pid);
        }
    }
}

impl Guest {
    /// Applies the limits received from home to a process that is about to become a body. After an exec the previous
    /// program's limits are kept.
    pub fn set_limits(&mut self, pid: HomePid, outer_pid: LocalPid, received: Option<Limits>) {
        self.handlers.limits.by_pid.extend(received.map(|limits| (pid, limits)));
        self.handlers.limits.impose_limits(pid, outer_pid);
    }
}
