//! Resolves open calls: those that were in progress at home when a migration stopped their thread. Usually the thread
//! reissues the call and receives its result. If a signal handler or a migration home comes first, home is asked to end
//! the call and report its outcome.

use bytes::Bytes;
use migration::process::tracee::{Stopped, TraceError};
use migration::sys::ptrace::{NO_CALL, RESTART_ALWAYS, Registers};

use super::calls::SYSCALL_BYTES;
use super::memory::View;
use super::state::{Again, InFlight, Standing, Trapped};
use super::{Guest, waits};
use crate::protocol::FromBody;
use crate::syscall::classify::{classify, travels};
use crate::syscall::marshal::{Memory, Plan, gather_piece};

/// What is needed before an open call can be resolved.
enum Awaited {
    Answer,
    /// A page that the call's outputs are written to.
    Page(u64),
}

impl Guest {
    /// Resolves the thread's open call, if any, and then delivers the signal. Otherwise the handler's first call would
    /// reuse the open call's sequence number and get its reply.
    pub(super) fn settle(&mut self, tid: u32, task: Stopped, number: i32) -> Standing {
        let Ok(task) = self.back_in_call(tid, task) else { return Standing::Lost };
        match self.in_flight_at_home(tid, &task).and_then(|again| self.ask_for_end(tid, again)) {
            Some(Awaited::Answer) => waits(task, Trapped::Settling(number)),
            Some(Awaited::Page(page)) => waits(task, Trapped::Unsettled(number, page)),
            None => self.enter_handler(tid, task, number),
        }
    }

    /// Resolves all open calls of a family that is frozen to go home, where its threads would otherwise execute them a
    /// second time. A thread may not have run at all since the last migration. Returns true once home has replied to
    /// all of them and to the calls in flight at this freeze.
    pub fn settle_all(&mut self) -> bool {
        let open = self.threads.iter().filter_map(|(tid, thread)| match &thread.standing {
            Standing::Still(task) if thread.in_flight.is_none() => {
                Some((*tid, self.in_flight_at_home(*tid, task).filter(|again| again.is_open)?))
            }
            _ => None,
        });
        let mut is_settled = self.threads.values().all(|thread| thread.in_flight.is_none());
        for (tid, again) in open.collect::<Vec<_>>() {
            is_settled &= self.ask_for_end(tid, again).is_none();
        }
        is_settled
    }

    /// Requests the outcome of an open call. Returns `None` if its arguments cannot be read, in which case it was never
    /// sent.
    fn ask_for_end(&mut self, tid: u32, Again { nr, args, moved, .. }: Again) -> Option<Awaited> {
        let view = View::of(self.process_of(tid)?);
        let (gathered, missing) = (gather_piece(nr, &args, moved, &view), view.missing());
        let thread = self.threads.get_mut(&tid)?;
        let Ok(Plan { scatter, split, .. }) = gathered else {
            let pid = thread.pid;
            self.missing(pid, missing?);
            return missing.map(Awaited::Page);
        };
        thread.in_flight = Some(InFlight { scatter, split });
        self.ask_to_settle(tid);
        Some(Awaited::Answer)
    }

    pub(super) fn ask_to_settle(&mut self, tid: u32) {
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        thread.seq += 1;
        let seq = thread.seq;
        self.send(tid, FromBody::Settle { seq }, Bytes::new());
    }

    /// Puts a thread that stopped before the `syscall` instruction of an open call back into the call. Only then can
    /// its registers take a result and show the call to the next guest.
    pub(super) fn back_in_call(&self, tid: u32, task: Stopped) -> Result<Stopped, TraceError> {
        let Some(again) =
            self.in_flight_at_home(tid, &task).filter(|again| travels(classify(again.nr, &again.args)))
        else {
            return Ok(task);
        };
        let registers = task.registers()?;
        if registers.orig_rax == NO_CALL {
            let (rax, orig_rax) = (RESTART_ALWAYS.cast_unsigned(), u64::from(again.nr));
            task.set_registers(&Registers {
                rax,
                orig_rax,
                rip: registers.rip + SYSCALL_BYTES,
                ..registers
            })?;
        }
        Ok(task)
    }

    /// Returns the call that the thread will reissue, if it was in progress at home when a migration stopped the
    /// thread.
    fn in_flight_at_home(&self, tid: u32, task: &Stopped) -> Option<Again> {
        let again = self.threads.get(&tid)?.again?;
        let registers = task.registers().ok()?;
        let nr = u64::from(again.nr);
        let was_in_call = registers.orig_rax == nr && registers.rax.cast_signed() == RESTART_ALWAYS;
        // The kernel rewound the thread to its `syscall` instruction, and the signal arrived there.
        let is_before_call =
            registers.orig_rax == NO_CALL && registers.rax == nr && self.is_at_syscall(tid, registers.rip);
        let is_it = (was_in_call || is_before_call) && registers.arguments() == again.args;
        is_it.then_some(again)
    }

    /// Returns whether `rip` points to a `syscall` instruction. The registers alone are ambiguous, because earlier
    /// instructions can have the same values.
    fn is_at_syscall(&self, tid: u32, rip: u64) -> bool {
        let mut code = [0; 2];
        // If the page has not been fetched yet, the thread cannot have executed anything since it was rewound.
        self.process_of(tid)
            .is_some_and(|process| View::of(process).read(rip, &mut code).is_err() || code == [0x0f, 0x05])
    }
}
