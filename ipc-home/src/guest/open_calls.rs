//! Resolves open calls: those that were in progress at home when a migration stopped their thread. Usually the thread
//! reissues the call and receives its result. If a signal handler or a migration home comes first, home is asked to end
//! the call and report its outcome.

use bytes::Bytes;
use machine::pid::HomePid;
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use machine::sys::ptrace::{NO_CALL, RESTART_ALWAYS, Registers, Resume};
use machine::sys::signal::{IGNORED_BY_DEFAULT, is_in};
use migration::process::tracee::{Stopped, TraceError};

use super::bodies::Bodies;
use super::calls::SYSCALL_BYTES;
use super::memory::{MemoryView, request_page};
use super::state::{InFlight, InterruptedCall, ThreadState, TrapWait};
use super::{Guest, state_after_resume};
use crate::protocol::FromBody;
use crate::syscall::classify::{classify, is_forwardable};
use crate::syscall::marshal::{GatheredCall, Memory, gather_piece};

/// The event that is needed to resolve an open call.
enum Awaited {
    Reply,
    /// A page that the call's outputs are written to.
    Page(RemoteAddr),
}

impl Guest {
    /// Resolves the thread's open call, if any, and then delivers the signal. Otherwise the handler's first call would
    /// reuse the open call's sequence number and get its reply.
    pub(super) fn resolve_then_deliver(&mut self, tid: HomePid, task: Stopped, number: i32) -> ThreadState {
        let Ok(task) = reenter_open_call(&self.bodies, tid, task) else { return ThreadState::Lost };
        let open_call = in_flight_at_home(&self.bodies, tid, &task);
        // Without a handler the call goes on at home. Ending it would restart its timeout.
        if open_call.is_some()
            && self.bodies.threads.get(&tid).is_some_and(|thread| thread.signals.saved_mask.is_none())
            && let Some(number) = without_handler(&task, number)
        {
            return state_after_resume(task.resume(Resume::Cont, number));
        }
        match open_call.and_then(|interrupted| resolve_call(&mut self.bodies, tid, interrupted)) {
            Some(Awaited::Reply) => ThreadState::Trapped(task, TrapWait::CallOutcome(number)),
            Some(Awaited::Page(page)) => ThreadState::Trapped(task, TrapWait::OutputPage(number, page)),
            None => self.enter_handler(tid, task, number),
        }
    }

    /// Resolves all open calls of a family that is frozen to go home, where its threads would otherwise execute them a
    /// second time. A thread may not have run at all since the last migration. Returns true once home has replied to
    /// all of them and to the calls in flight at this freeze.
    pub fn resolve_open_calls(&mut self) -> bool {
        let open = self.bodies.threads.iter().filter_map(|(tid, thread)| match &thread.state {
            ThreadState::Frozen(task) if thread.in_flight.is_none() => Some((
                *tid,
                in_flight_at_home(&self.bodies, *tid, task)
                    .filter(|interrupted| interrupted.is_unresolved)?,
            )),
            _ => None,
        });
        let mut all_resolved = self.bodies.threads.values().all(|thread| thread.in_flight.is_none());
        for (tid, interrupted) in open.collect::<Vec<_>>() {
            all_resolved &= resolve_call(&mut self.bodies, tid, interrupted).is_none();
        }
        all_resolved
    }
}

/// Requests the outcome of an open call. Returns `None` if its arguments cannot be read, in which case it was never
/// sent.
fn resolve_call(
    bodies: &mut Bodies,
    tid: HomePid,
    InterruptedCall { nr, args, transferred, .. }: InterruptedCall,
) -> Option<Awaited> {
    let view = MemoryView::new(bodies.process_of(tid)?);
    let (gathered, missing) = (gather_piece(nr, &args, transferred, &view), view.missing_page());
    let thread = bodies.threads.get_mut(&tid)?;
    let Ok(GatheredCall { scatter, split, .. }) = gathered else {
        let pid = thread.pid;
        request_page(bodies, pid, missing?);
        return missing.map(Awaited::Page);
    };
    thread.in_flight = Some(InFlight { scatter, split });
    request_call_outcome(bodies, tid);
    Some(Awaited::Reply)
}

pub(super) fn request_call_outcome(bodies: &mut Bodies, tid: HomePid) {
    let Some(seq) = bodies.next_seq(tid) else { return };
    bodies.outbox.send(tid, FromBody::FinishPending { seq }, Bytes::new());
}

/// Puts a thread that stopped before the `syscall` instruction of an open call back into the call. Only then can
/// its registers take a result and show the call to the next guest.
pub(super) fn reenter_open_call(bodies: &Bodies, tid: HomePid, task: Stopped) -> Result<Stopped, TraceError> {
    let Some(interrupted) = in_flight_at_home(bodies, tid, &task)
        .filter(|interrupted| is_forwardable(classify(interrupted.nr, &interrupted.args)))
    else {
        return Ok(task);
    };
    let registers = task.registers()?;
    if registers.orig_rax == NO_CALL {
        let (rax, orig_rax) = (RESTART_ALWAYS.cast_unsigned(), u64::from(interrupted.nr));
        task.set_registers(&Registers { rax, orig_rax, rip: registers.rip + SYSCALL_BYTES, ..registers })?;
    }
    Ok(task)
}

/// Returns the call that the thread will reissue, if it was in progress at home when a migration stopped the
/// thread.
fn in_flight_at_home(bodies: &Bodies, tid: HomePid, task: &Stopped) -> Option<InterruptedCall> {
    let interrupted = bodies.threads.get(&tid)?.interrupted_call?;
    let registers = task.registers().ok()?;
    let nr = u64::from(interrupted.nr);
    let was_in_call = registers.orig_rax == nr && registers.rax.cast_signed() == RESTART_ALWAYS;
    // The kernel rewound the thread to its `syscall` instruction, and the signal arrived there.
    let is_before_call =
        registers.orig_rax == NO_CALL && registers.rax == nr && is_at_syscall(bodies, tid, registers.rip);
    let is_same_call = (was_in_call || is_before_call) && registers.arguments() == interrupted.args;
    is_same_call.then_some(interrupted)
}

/// Returns whether `rip` points to a `syscall` instruction. The registers alone are ambiguous, because earlier
/// instructions can have the same values.
fn is_at_syscall(bodies: &Bodies, tid: HomePid, rip: u64) -> bool {
    let mut code = [0; 2];
    // If the page has not been fetched yet, the thread cannot have executed anything since it was rewound.
    bodies.process_of(tid).is_some_and(|process| {
        MemoryView::new(process).read(RemoteAddr::new(rip), &mut code).is_err() || code == [0x0f, 0x05]
    })
}

/// Returns the signal to resume with if this one only stops the program or is ignored. An ignored signal is replaced by 0,
/// because another thread could install a handler before the kernel delivers it.
fn without_handler(task: &Stopped, number: i32) -> Option<i32> {
    if number == libc::SIGSTOP {
        return Some(number);
    }
    let local = procfs::signals(task.tid()).ok()?;
    is_in((IGNORED_BY_DEFAULT | local.ignored) & !local.caught, number).then_some(0)
}
