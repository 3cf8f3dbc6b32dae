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
use machine::sys::ptrace::SigInfo;
use machine::sys::signal::{self, CORE_DUMP_SIGNALS, bit, in_set};
use migration::process::tracee::Stopped;
use migration::travel::image::ThreadImage;

use crate::guest::calls::arguments::with_output_buffer;
use crate::guest::calls::replies::{Reply, is_restart};
use crate::guest::calls::trap::{Trap, resume};
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::{NextState, StopWait, ThreadState};
use crate::protocol::{CallAttempt, FromBody};
use crate::syscall::marshal::Request;

/// A fatal signal that has not been delivered yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Crash {
    tid: HomePid,
    info: SigInfo,
}

/// The processes that have a fatal signal awaiting delivery.
#[derive(Debug, Default)]
pub(crate) struct Crashes {
    pub(crate) by_pid: HashMap<HomePid, Crash>,
}

impl Crashes {
    /// Returns whether this thread's process has a fatal signal awaiting delivery.
    pub(crate) fn has_crashed(&self, bodies: &Bodies, tid: HomePid) -> bool {
        bodies.threads.get(&tid).is_some_and(|thread| self.by_pid.contains_key(&thread.pid))
    }

    /// Puts the fatal signal first in its thread's pending signals and unblocks it, because a call's temporary mask may
    /// have let it through.
    pub(crate) fn add_fatal_signal(&self, pid: HomePid, thread_image: &mut ThreadImage) {
        let crash = self.by_pid.get(&pid).filter(|crash| crash.tid == thread_image.tid);
        if let Some(Crash { info, .. }) = crash {
            thread_image.pending_signals.insert(0, info.0.to_vec());
            thread_image.signal_mask &= !bit(info.signo());
        }
    }

    /// Handles the delivery of a signal that dumps core.
    pub(crate) fn on_fatal_signal(
        &mut self,
        bodies: &mut Bodies,
        tid: HomePid,
        task: Stopped,
        number: i32,
    ) -> NextState {
        let (thread, info) = (bodies.thread_mut(tid)?, task.signal_info()?);
        // Clear this state, because it would prevent the family from being frozen.
        (thread.signals.saved_mask, thread.signals.mask_for_delivery, thread.interrupted_call) =
            (None, None, None);
        let pid = thread.pid;
        if self.has_crashed(bodies, tid) {
            return Ok(ThreadState::Trapped(task, StopWait::ComingHome));
        }
        if !bodies.can_come_home(tid) {
            return deliver_fatal_signal(bodies, tid, task, number);
        }
        self.by_pid.insert(pid, Crash { tid, info });
        request_core_limit(bodies, tid, task, number)
    }

    /// Kills the crashed processes without a core dump after the migration home was aborted, instead of waiting for
    /// another attempt.
    pub(crate) fn kill_crashed(&mut self, bodies: &mut Bodies) {
        for (pid, Crash { tid, info }) in self.by_pid.clone() {
            bodies.cpu_accounts.save_final_usage(&bodies.processes, pid);
            let process = bodies.processes.get_mut(&pid);
            let Some(process) = process.filter(|process| !process.is_exiting) else { continue };
            (process.is_exiting, process.is_reported_killed) = (true, true);
            // This fails only if the body is already dead.
            let _ = signal::kill(process.outer_pid, libc::SIGKILL);
            bodies.uplink.send(tid, FromBody::ProcessKilled(info.signo()));
        }
    }
}

/// Handles home's reply to `getrlimit`, in which the soft limit follows the 4-byte output length.
pub(crate) fn on_core_limit_reply(
    bodies: &mut Bodies,
    trap: Trap,
    number: i32,
    reply: Reply<'_>,
) -> NextState {
    if is_restart(reply.result) {
        return request_core_limit(bodies, trap.tid, trap.task, number);
    }
    if reply.result != 0 || reply.tail.get(4..12).is_none_or(|limit| limit == [0; 8]) {
        return deliver_fatal_signal(bodies, trap.tid, trap.task, number);
    }
    bodies.uplink.request_come_home(format!("a core dump after signal {number}"));
    trap.wait_for(StopWait::ComingHome)
}

fn deliver_fatal_signal(bodies: &mut Bodies, tid: HomePid, task: Stopped, number: i32) -> NextState {
    if let Some(pid) = bodies.pid_of(tid) {
        bodies.cpu_accounts.save_final_usage(&bodies.processes, pid);
    }
    resume(task, number)
}

/// Returns whether the signal that a thread has stopped for will dump core.
pub(crate) fn dumps_core(task: &Stopped, number: i32) -> bool {
    in_set(CORE_DUMP_SIGNALS, number)
        && procfs::signals(task.tid()).is_ok_and(|signals| !in_set(signals.caught | signals.ignored, number))
}

/// Asks home for the program's `RLIMIT_CORE`, and keeps the thread stopped before the fatal `signal` until the reply.
fn request_core_limit(bodies: &mut Bodies, tid: HomePid, task: Stopped, signal: i32) -> NextState {
    let request = Request::without_pointers(libc::SYS_getrlimit, [libc::RLIMIT_CORE.into(), 0, 0, 0, 0, 0]);
    bodies.send_call(tid, with_output_buffer(request, 1, RLIMIT_BYTES), Bytes::new(), CallAttempt::First);
    Ok(ThreadState::Trapped(task, StopWait::CoreLimit(signal)))
}

/// Size of `struct rlimit`.
const RLIMIT_BYTES: u32 = 16;
