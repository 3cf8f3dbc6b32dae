//! Applies the program's memory resource limits, which are set at home, to its bodies.

use std::collections::{HashMap, HashSet};

use machine::pid::{HomePid, LocalPid};
use migration::process::limits::Limits;

use super::{FamilyEvent, Handler, Verdict};
use crate::guest::calls::arguments::read_words;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;
use crate::syscall::vocabulary::{Route, Special};

/// The memory limits of each process. They are kept across an exec.
#[derive(Debug, Default)]
pub(crate) struct MemoryLimits {
    by_pid: HashMap<HomePid, Limits>,
    /// The processes whose children and next programs inherit `PR_SET_MDWE`.
    passing_on_mdwe: HashSet<HomePid>,
}

impl Handler for MemoryLimits {
    /// Brings the family home for a call that locks more memory than this guest allows, if home's limit is higher.
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        if call.class != Route::Special(Special::MemLock) {
            return None;
        }
        let bytes = if i64::from(call.nr) == libc::SYS_mlockall { u64::MAX } else { call.args[1] };
        if let (Some(limits), Some(process)) = (self.by_pid.get(&call.pid), bodies.processes.get(&call.pid))
            && limits.may_lock(process.outer_pid, bytes).is_ok_and(|fits| !fits)
        {
            return Some(Verdict::ComeHome("mlock", libc::ENOMEM));
        }
        Some(Verdict::RunLocally)
    }

    fn observe(&mut self, bodies: &mut Bodies, tid: HomePid, event: FamilyEvent<'_>) {
        match event {
            FamilyEvent::CallCompleted { call, result: 0 } => {
                self.mirror_rlimit(bodies, tid, call.nr, call.args)
            }
            FamilyEvent::Forked { child } => {
                let inherited = bodies.pid_of(tid).and_then(|parent| self.by_pid.get(&parent).copied());
                self.by_pid.extend(inherited.map(|limits| (child, limits)));
                if bodies.pid_of(tid).is_some_and(|parent| self.passing_on_mdwe.contains(&parent)) {
                    self.passing_on_mdwe.insert(child);
                }
            }
            FamilyEvent::ProcessEnding if let Some(pid) = bodies.pid_of(tid) => {
                self.by_pid.remove(&pid);
                self.passing_on_mdwe.remove(&pid);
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
        let Some(caller_pid) = bodies.pid_of(tid) else { return };
        let pid = u32::try_from(target_pid).ok().filter(|pid| *pid != 0).map_or(caller_pid, HomePid::new);
        let Some(view) = bodies.memory_of(tid).filter(|_| new != 0) else { return };
        let Some(words) = read_words::<2>(&view, new) else { return };
        let [soft, hard] = words.map(|limit| (limit != libc::RLIM_INFINITY).then_some(limit));
        if let Some(limits) = self.by_pid.get_mut(&pid) {
            limits.set(resource, (soft, hard));
        }
        // During an `execve` the process may have no body. The next one then gets the recorded limits.
        if let Some(process) = bodies.processes.get(&pid) {
            self.impose_limits(pid, process.outer_pid);
        }
    }

    /// See [`GuestFamily::mdwe_flags`](crate::guest::GuestFamily::mdwe_flags).
    pub(crate) fn mdwe_flags(&mut self, pid: HomePid, received: u8) -> u8 {
        if received == MDWE_INHERITED {
            self.passing_on_mdwe.insert(pid);
        }
        if self.passing_on_mdwe.contains(&pid) { MDWE_INHERITED } else { received }
    }

    /// See [`GuestFamily::set_limits`](crate::guest::GuestFamily::set_limits).
    pub(crate) fn set(&mut self, pid: HomePid, outer_pid: LocalPid, received: Option<Limits>) {
        self.by_pid.extend(received.map(|limits| (pid, limits)));
        self.impose_limits(pid, outer_pid);
    }
}

/// `PR_MDWE_REFUSE_EXEC_GAIN` without `PR_MDWE_NO_INHERIT`.
const MDWE_INHERITED: u8 = 1;
