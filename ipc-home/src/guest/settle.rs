//! Calls that were under way at home when a move stopped their thread. Mostly the thread issues such a call again, and hears what
//! has become of it. If a handler or a return home comes before that, home is asked for the end of the call instead.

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

/// What the end of a call waits for.
enum Awaited {
    Answer,
    /// One that its outputs go to.
    Page(u64),
}

impl Guest {
    /// A handler is about to run, whose calls would get the number and the answer of such a call.
    pub(super) fn settle(&mut self, tid: u32, task: Stopped, number: i32) -> Standing {
        let Ok(task) = self.back_in_call(tid, task) else { return Standing::Lost };
        match self.in_flight_at_home(tid, &task).and_then(|again| self.ask_for_end(tid, again)) {
            Some(Awaited::Answer) => waits(task, Trapped::Settling(number)),
            Some(Awaited::Page(page)) => waits(task, Trapped::Unsettled(number, page)),
            None => self.enter_handler(tid, task, number),
        }
    }

    /// The family stands still to go home, where its threads would make such calls a second time: one may have had no
    /// processor since the last move. True when home has answered all of them, and those under way at this freeze.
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

    /// `None` for what cannot be gathered, and so was never sent.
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

    /// A thread that was stopped before the `syscall` instruction of such a call stands in the call again: only so do its
    /// registers take a result, and tell the next guest of the call.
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

    /// The call that the thread will issue again, if it was under way at home when a move stopped it.
    fn in_flight_at_home(&self, tid: u32, task: &Stopped) -> Option<Again> {
        let again = self.threads.get(&tid)?.again?;
        let registers = task.registers().ok()?;
        let nr = u64::from(again.nr);
        let was_in_call = registers.orig_rax == nr && registers.rax.cast_signed() == RESTART_ALWAYS;
        // The kernel has set it back before its `syscall` instruction, where the signal has met it.
        let is_before_call =
            registers.orig_rax == NO_CALL && registers.rax == nr && self.is_at_syscall(tid, registers.rip);
        let is_it = (was_in_call || is_before_call) && registers.arguments() == again.args;
        is_it.then_some(again)
    }

    /// The instructions before it may have the same registers.
    fn is_at_syscall(&self, tid: u32, rip: u64) -> bool {
        let mut code = [0; 2];
        // A thread has run no instruction in a page that has not come yet.
        self.process_of(tid)
            .is_some_and(|process| View::of(process).read(rip, &mut code).is_err() || code == [0x0f, 0x05])
    }
}
