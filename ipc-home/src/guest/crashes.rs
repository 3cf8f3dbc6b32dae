//! Handles signals that kill a body with a core dump. Only home's kernel can write the core file in the right place and
//! as the right user.
//!
//! The thread is held before delivery while `RLIMIT_CORE` is requested from home. If the limit is not 0, the family
//! comes home and the signal is delivered there. Meanwhile the calls of the process's other threads are blocked,
//! because natively those threads would be dead.

use bytes::Bytes;
use machine::procfs;
use machine::sys::ptrace::{Resume, SigInfo};
use machine::sys::signal::{self, DUMPED_AT_HOME, bit, is_in};
use migration::process::tracee::Stopped;
use migration::travel::image::ThreadImage;

use super::replies::is_restart;
use super::state::{ThreadState, TrapWait};
use super::{Guest, state_after_resume, trapped_state};
use crate::protocol::{Attempt, FromBody};
use crate::syscall::marshal::{Fixup, Output, OutputCondition, OutputLength, PointerSite, Request};

/// A fatal signal that has not been delivered yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Crash {
    tid: u32,
    info: SigInfo,
}

impl Guest {
    /// Returns whether the signal that a thread has stopped for will dump core.
    pub(super) fn dumps_core(task: &Stopped, number: i32) -> bool {
        is_in(DUMPED_AT_HOME, number)
            && procfs::signals(task.tid())
                .is_ok_and(|signals| !is_in(signals.caught | signals.ignored, number))
    }

    /// Returns whether this thread's process has a fatal signal awaiting delivery.
    pub(super) fn has_crashed(&self, tid: u32) -> bool {
        self.threads.get(&tid).is_some_and(|thread| self.crashes.contains_key(&thread.pid))
    }

    /// Handles the delivery of a signal that dumps core.
    pub(super) fn on_fatal_signal(&mut self, tid: u32, task: Stopped, number: i32) -> ThreadState {
        let (Some(thread), Ok(info)) = (self.threads.get_mut(&tid), task.signal_info()) else {
            return ThreadState::Lost;
        };
        // Clear this state, because it would prevent the family from being frozen.
        (thread.saved_mask, thread.delivery_mask, thread.interrupted_call) = (None, None, None);
        let pid = thread.pid;
        if self.has_crashed(tid) {
            return trapped_state(task, TrapWait::ComingHome);
        }
        if !self.can_come_home(tid) {
            return self.deliver_fatal_signal(tid, task, number);
        }
        self.crashes.insert(pid, Crash { tid, info });
        self.request_core_limit(tid);
        trapped_state(task, TrapWait::CoreLimit(number))
    }

    fn request_core_limit(&mut self, tid: u32) {
        let mut request = Request::plain(libc::SYS_getrlimit, [libc::RLIMIT_CORE.into(), 0, 0, 0, 0, 0]);
        request.slot_bytes = RLIMIT_BYTES;
        request.fixups.push(Fixup { place: PointerSite::Arg(1), target: 0 });
        request.outputs.push(Output {
            offset: 0,
            capacity: RLIMIT_BYTES,
            filled: OutputLength::Whole,
            when: OutputCondition::Success,
        });
        self.send_call(tid, request, Bytes::new(), Attempt::First);
    }

    /// Handles home's reply to `getrlimit`, in which the soft limit follows the 4-byte output length.
    pub(super) fn on_core_limit(
        &mut self,
        tid: u32,
        task: Stopped,
        number: i32,
        (result, reply): (i64, &[u8]),
    ) -> ThreadState {
        if is_restart(result) {
            self.request_core_limit(tid);
            return trapped_state(task, TrapWait::CoreLimit(number));
        }
        if result != 0 || reply.get(4..12).is_none_or(|limit| limit == [0; 8]) {
            return self.deliver_fatal_signal(tid, task, number);
        }
        self.request_come_home(format!("a core dump after signal {number}"));
        trapped_state(task, TrapWait::ComingHome)
    }

    fn deliver_fatal_signal(&mut self, tid: u32, task: Stopped, number: i32) -> ThreadState {
        if let Some(pid) = self.threads.get(&tid).map(|thread| thread.pid) {
            self.close_account(pid);
        }
        state_after_resume(task.resume(Resume::Cont, number))
    }

    /// Puts the fatal signal first in its thread's pending signals and unblocks it, because a call's temporary mask may
    /// have let it through.
    pub(super) fn add_crash(&self, pid: u32, thread_image: &mut ThreadImage) {
        if let Some(Crash { info, .. }) = self.crashes.get(&pid).filter(|crash| crash.tid == thread_image.tid)
        {
            thread_image.pending.insert(0, info.0.to_vec());
            thread_image.mask &= !bit(info.signo());
        }
    }

    /// Kills the crashed processes without a core dump after the migration home was aborted, instead of waiting for
    /// another attempt.
    pub(super) fn kill_crashed(&mut self) {
        for (pid, Crash { tid, info }) in self.crashes.clone() {
            self.close_account(pid);
            let Some(process) = self.processes.get_mut(&pid).filter(|process| !process.is_exiting) else {
                continue;
            };
            process.is_exiting = true;
            // This fails only if the body is already dead.
            let _ = signal::kill(process.outer_pid, libc::SIGKILL);
            self.send(tid, FromBody::ProcessKilled(info.signo()), Bytes::new());
        }
    }
}

/// Size of `struct rlimit`.
const RLIMIT_BYTES: u32 = 16;
