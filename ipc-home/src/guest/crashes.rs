//! Signals that kill a body and dump core. Only home's kernel can write the core file where, and as whom, the program would.
//!
//! The thread waits before the delivery while home is asked for `RLIMIT_CORE`. If that is not 0, the family comes home and the
//! signal is delivered there. Meanwhile no other thread of the process gets a call through, since natively it would be dead.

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
    /// Whether the signal at whose delivery a thread has stopped will dump core.
    pub(super) fn dumps_core(task: &Stopped, number: i32) -> bool {
        is_in(DUMPED_AT_HOME, number)
            && procfs::signals(task.tid())
                .is_ok_and(|signals| !is_in(signals.caught | signals.ignored, number))
    }

    /// Whether the process of this thread is as good as dead.
    pub(super) fn has_crashed(&self, tid: u32) -> bool {
        self.threads.get(&tid).is_some_and(|thread| self.crashes.contains_key(&thread.pid))
    }

    /// Handles the delivery of such a signal.
    pub(super) fn crash(&mut self, tid: u32, task: Stopped, number: i32) -> Standing {
        let (Some(thread), Ok(info)) = (self.threads.get_mut(&tid), task.signal_info()) else {
            return Standing::Lost;
        };
        // These would keep the family from being frozen.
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

    /// Home has answered: after the length of the output comes the soft limit.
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

    /// Puts the signal first in the image of the thread that it was for. A call's temporary mask may have let it in.
    pub(super) fn add_crash(&self, pid: u32, seen: &mut ThreadImage) {
        if let Some(Crash { info, .. }) = self.crashes.get(&pid).filter(|crash| crash.tid == seen.tid) {
            seen.pending.insert(0, info.0.to_vec());
            seen.mask &= !bit(info.signo());
        }
    }

    /// The family stays here after all. Its crashed processes end without a core rather than wait for another return.
    pub(super) fn end_crashed(&mut self) {
        for (pid, Crash { tid, info }) in self.crashes.clone() {
            self.close_account(pid);
            let Some(process) = self.processes.get_mut(&pid).filter(|process| !process.ending) else {
                continue;
            };
            process.ending = true;
            // A body that is gone already needs no end.
            let _ = signal::kill(process.outer, libc::SIGKILL);
            self.send(tid, FromBody::ProcessKilled(info.signo()), Bytes::new());
        }
    }
}

/// A `struct rlimit`.
const RLIMIT_BYTES: u32 = 16;
