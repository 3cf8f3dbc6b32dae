//! A thread that ptrace has stopped at a system call, and the ways in which it can continue.

use machine::pid::HomePid;
use machine::sys::ptrace::{NO_CALL, Registers};
use migration::process::tracee::{Stopped, TraceError};

use crate::guest::tasks::state::{NextState, StopWait, ThreadState};

/// A thread in a ptrace stop, usually before a system call, with the registers that it stopped with.
#[derive(Debug)]
pub(crate) struct Trap {
    pub(crate) tid: HomePid,
    pub(crate) task: Stopped,
    pub(crate) registers: Registers,
}

impl Trap {
    /// Reads the registers of the stopped thread.
    pub(crate) fn new(tid: HomePid, task: Stopped) -> Result<Trap, TraceError> {
        Ok(Trap { tid, registers: task.registers()?, task })
    }

    /// Resumes the thread, so that the guest's kernel executes or completes its system call.
    pub(crate) fn resume(self) -> NextState {
        resume(self.task, 0)
    }

    /// Skips the system call and resumes the thread with `result`.
    pub(crate) fn skip_call(self, result: i64) -> NextState {
        let after = Registers { rax: result.cast_unsigned(), orig_rax: NO_CALL, ..self.registers };
        self.task.set_registers(&after)?;
        self.resume()
    }

    /// Keeps the thread stopped until the `awaited` event.
    pub(crate) fn wait_for(self, awaited: StopWait) -> NextState {
        Ok(ThreadState::Trapped(self.task, awaited))
    }

    /// Rewinds the thread to its `syscall` instruction, so that it repeats the call when it resumes.
    pub(crate) fn rewind_to_syscall(self) -> Result<Stopped, TraceError> {
        let Trap { task, registers, .. } = self;
        let rip = registers.rip - SYSCALL_INSN_BYTES;
        task.set_registers(&Registers { rip, rax: registers.orig_rax, orig_rax: NO_CALL, ..registers })?;
        Ok(task)
    }
}

/// Returns the state that resumes a stopped thread and delivers `signal` to it (0 for none).
#[expect(clippy::unnecessary_wraps, reason = "it ends functions that return a `NextState`")]
pub(crate) fn resume(task: Stopped, signal: i32) -> NextState {
    Ok(ThreadState::Resuming(task, signal))
}

/// Length of the `syscall` instruction.
pub(crate) const SYSCALL_INSN_BYTES: u64 = 2;
