//! Handles signals that kill a body with a core dump. Only home's kernel can write the core file in the right place and
//! as the right user.
//!
//! The thread is held before delivery while `RLIMIT_CORE` is requested from home. If the limit is not 0, the family
//! comes home and the signal is delivered there. Meanwhile the calls of the process's other threads are blocked,
//! because natively those threads would be dead.

use std::collections::HashMap;

use bytes::Bytes;
use machine::pid::HomePid;
use machine::procfs;
use machine::sys::ptrace::{Resume, SigInfo};
use machine::sys::signal::{self, DUMPED_AT_HOME, bit, is_in};
use migration::process::tracee::Stopped;
use migration::travel::image::ThreadImage;

use super::bodies::Bodies;
use super::replies::is_restart;
use super::state::{ThreadState, TrapWait};
use super::{Guest, state_after_resume};
use crate::protocol::{Attempt, FromBody};
use crate::syscall::marshal::{Fixup, Output, OutputCondition, OutputLength, PointerSite, Request};

/// A fatal signal that has not been delivered yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Crash {
    tid: HomePid,
    info: SigInfo,
}

/// The processes that have a fatal signal awaiting delivery.
#[derive(Debug, Default)]
pub(super) struct Crashes {
    pub(super) by_pid: HashMap<HomePid, Crash>,
}

impl Crashes {
    /// Returns whether this thread's process has a fatal signal awaiting delivery.
    pub(super) fn has_crashed(&self, bodies: &Bodies, tid: HomePid) -> bool {
        bodies.threads.get(&tid).is_some_and(|thread| self.by_pid.contains_key(&thread.pid))
    }

    /// Puts the fatal signal first in its thread's pending signals and unblocks it, because a call's temporary mask may
    /// have let it through.
    pub(super) fn add_crash(&self, pid: HomePid, thread_image: &mut ThreadImage) {
        if let Some(Crash { info, .. }) = self.by_pid.get(&pid).filter(|crash| crash.tid == thread_image.tid)
        {
            thread_image.pending.insert(0, info.0.to_vec());
            thread_image.mask &= !bit(info.signo());
        }
    }
}

impl Guest {
    /// Handles the delivery of a signal that dumps core.
    pub(super) fn on_fatal_signal(&mut self, tid: HomePid, task: Stopped, number: i32) -> ThreadState {
        let (Some(thread), Ok(info)) = (self.bodies.threads.get_mut(&tid), task.signal_info()) else {
            return ThreadState::Lost;
        };
        // Clear this state, because it would prevent the family from being frozen.
        (thread.signals.saved_mask, thread.signals.delivery_mask, thread.interrupted_call) =
            (None, None, None);
        let pid = thread.pid;
        if self.crashes.has_crashed(&self.bodies, tid) {
            return ThreadState::Trapped(task, TrapWait::ComingHome);
        }
        if !self.bodies.can_come_home(tid) {
            return self.deliver_fatal_signal(tid, task, number);
        }
        self.crashes.by_pid.insert(pid, Crash { tid, info });
        request_core_limit(&mut self.bodies, tid);
        ThreadState::Trapped(task, TrapWait::CoreLimit(number))
    }

    /// Handles home's reply to `getrlimit`, in which the soft limit follows the 4-byte output length.
    pub(super) fn on_core_limit(
        &mut self,
        tid: HomePid,
        task: Stopped,
        number: i32,
        (result, reply): (i64, &[u8]),
    ) -> ThreadState {
        if is_restart(result) {
            request_core_limit(&mut self.bodies, tid);
            return ThreadState::Trapped(task, TrapWait::CoreLimit(number));
        }
        if result != 0 || reply.get(4..12).is_none_or(|limit| limit == [0; 8]) {
            return self.deliver_fatal_signal(tid, task, number);
        }
        self.bodies.outbox.request_come_home(format!("a core dump after signal {number}"));
        ThreadState::Trapped(task, TrapWait::ComingHome)
    }

    fn deliver_fatal_signal(&mut self, tid: HomePid, task: Stopped, number: i32) -> ThreadState {
        if let Some(pid) = self.bodies.threads.get(&tid).map(|thread| thread.pid) {
            self.accounts.close_account(&self.bodies, pid);
        }
        state_after_resume(task.resume(Resume::Cont, number))
    }

    /// Kills the crashed processes without a core dump after the migration home was aborted, instead of waiting for
    /// another attempt.
    pub(super) fn kill_crashed(&mut self) {
        for (pid, Crash { tid, info }) in self.crashes.by_pid.clone() {
            self.accounts.close_account(&self.bodies, pid);
            let Some(process) = self.bodies.processes.get_mut(&pid).filter(|process| !process.is_exiting)
            else {
                continue;
            };
            process.is_exiting = true;
            // This fails only if the body is already dead.
            let _ = signal::kill(process.outer_pid, libc::SIGKILL);
            self.send_task_change(tid, FromBody::ProcessKilled(info.signo()), Bytes::new());
        }
    }
}

/// Returns whether the signal that a thread has stopped for will dump core.
pub(super) fn dumps_core(task: &Stopped, number: i32) -> bool {
    is_in(DUMPED_AT_HOME, number)
        && procfs::signals(task.tid()).is_ok_and(|signals| !is_in(signals.caught | signals.ignored, number))
}

fn request_core_limit(bodies: &mut Bodies, tid: HomePid) {
    let mut request = Request::plain(libc::SYS_getrlimit, [libc::RLIMIT_CORE.into(), 0, 0, 0, 0, 0]);
    request.slot_bytes = RLIMIT_BYTES;
    request.fixups.push(Fixup { place: PointerSite::Arg(1), target: 0 });
    request.outputs.push(Output {
        offset: 0,
        capacity: RLIMIT_BYTES,
        filled: OutputLength::Whole,
        when: OutputCondition::Success,
    });
    bodies.send_call(tid, request, Bytes::new(), Attempt::First);
}

/// Size of `struct rlimit`.
const RLIMIT_BYTES: u32 = 16;
