//! Handles signals that kill a body with a core dump. Only home's kernel can write the core file in the right place and
//! as the right user.
//!
//! The thread is held before delivery while `RLIMIT_CORE` is requested from home. If the limit is not 0, the family
//! comes home and the signal is delivered there. Meanwhile the calls of the process's other threads are blocked,
//! because natively those threads would be dead.

use bytes::Bytes;
use migration::process::tracee::Stopped;
use migration::procfs;
use migration::sys::ptrace::{Resume, SigInfo};
use migration::sys::signal::{self, DUMPED_AT_HOME, bit, is_in};
use migration::travel::image::ThreadImage;

use super::answers::is_restart;
use super::state::{Standing, Trapped};
use super::{Guest, running, waits};
use crate::protocol::{FromBody, Issue};
use crate::syscall::marshal::{Filled, Fixup, Output, Place, Request, When};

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
    pub(super) fn crash(&mut self, tid: u32, task: Stopped, number: i32) -> Standing {
        let (Some(thread), Ok(info)) = (self.threads.get_mut(&tid), task.signal_info()) else {
            return Standing::Lost;
        };
        // Clear this state, because it would prevent the family from being frozen.
        (thread.own_mask, thread.deliver_under, thread.again) = (None, None, None);
        let pid = thread.pid;
        if self.has_crashed(tid) {
            return waits(task, Trapped::Homeward);
        }
        if !self.can_come_home(tid) {
            return self.die(tid, task, number);
        }
        self.crashes.insert(pid, Crash { tid, info });
        self.ask_for_core_limit(tid);
        waits(task, Trapped::Crashing(number))
    }

    fn ask_for_core_limit(&mut self, tid: u32) {
        let mut request = Request::plain(libc::SYS_getrlimit, [libc::RLIMIT_CORE.into(), 0, 0, 0, 0, 0]);
        request.slot_bytes = RLIMIT_BYTES;
        request.fixups.push(Fixup { place: Place::Arg(1), target: 0 });
        request.outputs.push(Output {
            offset: 0,
            capacity: RLIMIT_BYTES,
            filled: Filled::Whole,
            when: When::Success,
        });
        self.ask(tid, request, Bytes::new(), Issue::First);
    }

    /// Handles home's reply to `getrlimit`, in which the soft limit follows the 4-byte output length.
    pub(super) fn got_core_limit(
        &mut self,
        tid: u32,
        task: Stopped,
        number: i32,
        (result, reply): (i64, &[u8]),
    ) -> Standing {
        if is_restart(result) {
            self.ask_for_core_limit(tid);
            return waits(task, Trapped::Crashing(number));
        }
        if result != 0 || reply.get(4..12).is_none_or(|limit| limit == [0; 8]) {
            return self.die(tid, task, number);
        }
        self.ask_for_home(format!("a core dump after signal {number}"));
        waits(task, Trapped::Homeward)
    }

    fn die(&mut self, tid: u32, task: Stopped, number: i32) -> Standing {
        if let Some(pid) = self.threads.get(&tid).map(|thread| thread.pid) {
            self.close_account(pid);
        }
        running(task.resume(Resume::Cont, number))
    }

    /// Puts the fatal signal first in its thread's pending signals and unblocks it, because a call's temporary mask may
    /// have let it through.
    pub(super) fn add_crash(&self, pid: u32, seen: &mut ThreadImage) {
        if let Some(Crash { info, .. }) = self.crashes.get(&pid).filter(|crash| crash.tid == seen.tid) {
            seen.pending.insert(0, info.0.to_vec());
            seen.mask &= !bit(info.signo());
        }
    }

    /// Kills the crashed processes without a core dump after the migration home was aborted, instead of waiting for
    /// another attempt.
    pub(super) fn end_crashed(&mut self) {
        for (pid, Crash { tid, info }) in self.crashes.clone() {
            self.close_account(pid);
            let Some(process) = self.processes.get_mut(&pid).filter(|process| !process.ending) else {
                continue;
            };
            process.ending = true;
            // This fails only if the body is already dead.
            let _ = signal::kill(process.outer, libc::SIGKILL);
            self.send(tid, FromBody::ProcessKilled(info.signo()), Bytes::new());
        }
    }
}

/// Size of `struct rlimit`.
const RLIMIT_BYTES: u32 = 16;
