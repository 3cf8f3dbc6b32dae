//! Resolves open calls: those that were in progress at home when a migration stopped their thread. Usually the thread
//! reissues the call and receives its result. If a signal handler or a migration home comes first, home is asked to end
//! the call and report its outcome.

use std::time::Instant;

use machine::pid::HomePid;
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use machine::sys::ptrace::{ERESTARTNOINTR, NO_CALL, Registers};
use migration::process::tracee::{Stopped, TraceError};

use super::trap::{SYSCALL_INSN_BYTES, resume};
use crate::guest::home_shared::calls::classify_for_thread;
use crate::guest::memory::request_page;
use crate::guest::signals::Signals;
use crate::guest::signals::masks::is_signal_ignored;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::{InFlightCall, InterruptedCall, NextState, StopWait, ThreadState};
use crate::protocol::{CallAttempt, FromBody};
use crate::syscall::marshal::{GatheredCall, Memory, gather_classified};
use crate::syscall::table::is_forwardable;

/// What a thread must wait for to learn the outcome of a call that a migration interrupted.
enum OutcomeWait {
    Reply,
    /// A page that the call's outputs are written to.
    Page(RemoteAddr),
}

impl Bodies {
    /// Gets the outcomes of all calls that earlier migrations interrupted, in a family that is frozen to go home, where
    /// its threads would otherwise execute them a second time. A thread may not have run at all since the last
    /// migration. Returns true once home has replied to all of them and to the calls in flight at this freeze.
    pub fn resolve_interrupted_calls(&mut self) -> bool {
        let open = self.threads.iter().filter(|(_, thread)| thread.in_flight_call.is_none());
        let open = open.filter_map(|(&tid, thread)| {
            let ThreadState::Frozen(task) = &thread.state else { return None };
            Some((tid, interrupted_call_of(self, tid, task).filter(|call| call.is_outcome_unknown)?))
        });
        let mut all_resolved = self.threads.values().all(|thread| thread.in_flight_call.is_none());
        for (tid, interrupted) in open.collect::<Vec<_>>() {
            all_resolved &= resolve_call(self, tid, interrupted).is_none();
        }
        all_resolved
    }
}

impl Signals {
    /// Gets the outcome of the thread's call that a migration interrupted, if any, and then delivers the signal.
    /// Otherwise the signal handler's first call would reuse that call's sequence number and get its reply.
    pub(crate) fn resolve_call_then_signal(
        &mut self,
        bodies: &mut Bodies,
        tid: HomePid,
        task: Stopped,
        number: i32,
    ) -> NextState {
        reenter_interrupted_call(bodies, tid, &task)?;
        let open_call = interrupted_call_of(bodies, tid, &task);
        // Without a handler the call goes on at home. Ending it would restart its timeout.
        if open_call.is_some()
            && bodies.threads.get(&tid).is_some_and(|thread| thread.signals.saved_mask.is_none())
            && let Some(number) = signal_if_unhandled(&task, number)
        {
            return resume(task, number);
        }
        self.signal_after_call(bodies, tid, task, number, open_call)
    }

    /// Delivers a signal once home has reported the outcome of the thread's call. A transfer on a regular file is
    /// finished first, as it is natively.
    pub(crate) fn finish_transfer_then_signal(
        &mut self,
        bodies: &mut Bodies,
        tid: HomePid,
        task: Stopped,
        number: i32,
    ) -> NextState {
        let unfinished = bodies.thread_mut(tid)?.interrupted_call.filter(|call| call.transfer.bytes > 0);
        self.signal_after_call(bodies, tid, task, number, unfinished)
    }

    fn signal_after_call(
        &mut self,
        bodies: &mut Bodies,
        tid: HomePid,
        task: Stopped,
        number: i32,
        call: Option<InterruptedCall>,
    ) -> NextState {
        match call.and_then(|call| resolve_call(bodies, tid, call)) {
            Some(OutcomeWait::Reply) => Ok(ThreadState::Trapped(task, StopWait::CallOutcome(number))),
            Some(OutcomeWait::Page(page)) => {
                Ok(ThreadState::Trapped(task, StopWait::OutputPage(number, page)))
            }
            None => self.enter_signal_handler(bodies, tid, task, number),
        }
    }
}

/// Asks home for the outcome of a call that a migration interrupted, or for the next piece of one on a regular file.
/// Returns `None` if its arguments cannot be read, in which case it was never sent.
fn resolve_call(bodies: &mut Bodies, tid: HomePid, call: InterruptedCall) -> Option<OutcomeWait> {
    let view = bodies.memory_of(tid)?;
    let class = classify_for_thread(bodies, tid, call.nr, &call.args);
    let gathered = gather_classified(class, call.nr, &call.args, call.transfer.bytes, &view);
    let missing = view.missing_page().filter(|_| !view.has_touched_home_shared());
    let thread = bodies.threads.get_mut(&tid)?;
    let Ok(GatheredCall { request, input, scatter, split, .. }) = gathered else {
        let pid = thread.pid;
        request_page(bodies, pid, missing?);
        return missing.map(OutcomeWait::Page);
    };
    thread.in_flight_call = Some(InFlightCall { scatter, split, started_at: Instant::now() });
    if call.transfer.is_regular_file && !call.is_outcome_unknown && !call.transfer.has_lost_descriptor {
        bodies.send_call(tid, request, input.into(), CallAttempt::Retry);
    } else {
        request_call_outcome(bodies, tid);
    }
    Some(OutcomeWait::Reply)
}

/// Asks home to end the thread's call that was in progress during a migration, and to reply with its outcome.
pub(crate) fn request_call_outcome(bodies: &mut Bodies, tid: HomePid) {
    let Ok(seq) = bodies.next_seq(tid) else { return };
    bodies.uplink.send(tid, FromBody::FinishPendingCall { seq });
}

/// Sets the registers of a thread that is about to reissue a call that a migration interrupted, so that it appears to
/// be inside that call again. Only then can its registers take a result and show the call to the next guest.
pub(crate) fn reenter_interrupted_call(
    bodies: &Bodies,
    tid: HomePid,
    task: &Stopped,
) -> Result<(), TraceError> {
    if let Some(call) = forwarded_open_call(bodies, tid, task) {
        let registers = task.registers()?;
        if registers.rax.cast_signed() != ERESTARTNOINTR {
            let (rax, rip) = (ERESTARTNOINTR.cast_unsigned(), registers.rip + SYSCALL_INSN_BYTES);
            task.set_registers(&Registers { rax, orig_rax: call.nr.into(), rip, ..registers })?;
        }
    }
    Ok(())
}

/// Returns the interrupted call that the thread will reissue, unless it runs at the guest.
pub(crate) fn forwarded_open_call(bodies: &Bodies, tid: HomePid, task: &Stopped) -> Option<InterruptedCall> {
    let open_call = interrupted_call_of(bodies, tid, task);
    open_call.filter(|call| is_forwardable(classify_for_thread(bodies, tid, call.nr, &call.args)))
}

/// Returns the call that the thread will reissue, if it was in progress at home when a migration stopped the
/// thread.
fn interrupted_call_of(bodies: &Bodies, tid: HomePid, task: &Stopped) -> Option<InterruptedCall> {
    let interrupted = bodies.threads.get(&tid)?.interrupted_call?;
    let registers = task.registers().ok()?;
    let nr = u64::from(interrupted.nr);
    let was_in_call = registers.orig_rax == nr && registers.rax.cast_signed() == ERESTARTNOINTR;
    // The kernel rewound the thread to its `syscall` instruction, and it stopped there or before leaving the kernel.
    let is_before_call = [NO_CALL, nr].contains(&registers.orig_rax)
        && registers.rax == nr
        && is_at_syscall(bodies, tid, registers.rip);
    let is_same_call = (was_in_call || is_before_call) && registers.arguments() == interrupted.args;
    is_same_call.then_some(interrupted)
}

/// Returns whether `rip` points to a `syscall` instruction. The registers alone are ambiguous, because earlier
/// instructions can have the same values.
pub(crate) fn is_at_syscall(bodies: &Bodies, tid: HomePid, rip: u64) -> bool {
    let mut code = [0; 2];
    // If the page has not been fetched yet, the thread cannot have executed anything since it was rewound.
    let view = bodies.memory_of(tid);
    view.is_some_and(|view| view.read(RemoteAddr::new(rip), &mut code).is_err() || code == [0x0f, 0x05])
}

/// Returns the signal to resume a thread with, if this one only stops the program or is ignored. An ignored signal
/// is replaced by 0, because another thread could install a handler before the kernel delivers it.
fn signal_if_unhandled(task: &Stopped, number: i32) -> Option<i32> {
    if number == libc::SIGSTOP {
        return Some(number);
    }
    is_signal_ignored(&procfs::signals(task.tid()).ok()?, number).then_some(0)
}
