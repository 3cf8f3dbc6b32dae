//! Keeps the time for which a process was frozen from counting against the relative timeouts of its calls.

use machine::pid::LocalPid;
use machine::sys::ptrace::{ERESTARTNOHAND, NO_CALL, RESTART_BLOCK, Registers};
use syscalls::timeouts::RESTART_SYSCALL_NR;

use super::FrozenProcess;
use crate::leave::waits::Waits;
use crate::process::call_site::RecoveryArea;
use crate::process::tracee::{TraceError, Waiter};

impl FrozenProcess {
    /// Lets each sleep continue with the rest of its time, and each other relative timeout start again. Without an `area`
    /// for injected calls, sleeps keep their deadlines.
    ///
    /// # Errors
    /// Fails if a thread has died.
    pub fn restart_timeouts(
        &mut self,
        area: Option<&RecoveryArea>,
        waiter: &Waiter,
    ) -> Result<(), TraceError> {
        let waits = std::mem::take(&mut self.blocked_calls);
        for index in 0..self.threads.len() {
            let task = &self.threads[index].task;
            let registers = task.registers()?;
            let Some(nr) = call_with_restart_block(&registers, &waits, task.tid()) else { continue };
            let rax = match (rest_of_sleep(nr, registers.arguments()), area) {
                (None, _) => ERESTARTNOHAND,
                (Some(_), None) => continue,
                (Some(args), Some(area)) => self.inject_in_thread(index, area, waiter, |remote| {
                    remote.call_interrupted(nr.cast_signed(), args)
                })?,
            };
            self.threads[index].task.set_registers(&Registers {
                rax: rax.cast_unsigned(),
                orig_rax: nr,
                ..registers
            })?;
        }
        Ok(())
    }
}

/// Returns the number of the call whose deadline is in the thread's restart block, if that is known.
fn call_with_restart_block(registers: &Registers, waits: &Waits, tid: LocalPid) -> Option<u64> {
    match registers.orig_rax {
        _ if registers.rax.cast_signed() != RESTART_BLOCK => None,
        NO_CALL => None,
        RESTART_SYSCALL_NR => waits.original_nr(tid, registers.rip),
        nr => Some(nr),
    }
}

/// Returns the arguments with which an interrupted sleep lasts for the rest of its time, if the kernel has written that to
/// the program's memory.
#[must_use]
pub fn rest_of_sleep(nr: u64, mut args: [u64; 6]) -> Option<[u64; 6]> {
    let request = match nr.cast_signed() {
        libc::SYS_nanosleep => 0,
        libc::SYS_clock_nanosleep => 2,
        _ => return None,
    };
    args[request] = args[request + 1];
    (args[request] != 0).then_some(args)
}
