//! Turns the ptrace stop of a futex call into a seccomp notification, in which forwarded calls wait.
//!
//! The filter for home-shared memory can only trace. At that stop the call gets an *alias*, a number that is not in the
//! table. The kernel then runs the filters again, and the first one notifies the warden. The real number is put back at
//! the thread's next stop, so neither a signal frame nor an image holds an alias.

use machine::pid::HomePid;
use machine::sys::ptrace::{NO_CALL, Registers};

use crate::guest::calls::open_calls::is_at_syscall;
use crate::guest::calls::trap::Trap;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::NextState;
use crate::syscall::futex::{FUTEX_NR, FUTEX_WAIT_NR, FUTEX_WAKE_NR};

/// Resumes a thread that is stopped before a futex call, so that the call arrives as a notification.
pub(crate) fn resume_with_alias(trap: Trap) -> NextState {
    let orig_rax = ALIAS_BASE + (trap.registers.orig_rax & u64::from(u32::MAX));
    trap.task.set_registers(&Registers { orig_rax, ..trap.registers })?;
    trap.resume()
}

/// Returns the number of the call that `alias` stands for, if it is an alias.
pub(crate) fn real_nr(alias: u64) -> Option<u32> {
    [FUTEX_NR, FUTEX_WAKE_NR, FUTEX_WAIT_NR].into_iter().find(|nr| ALIAS_BASE + u64::from(*nr) == alias)
}

/// Returns the registers of a stopped thread without an alias.
pub(crate) fn without_alias(bodies: &Bodies, tid: HomePid, registers: Registers) -> Registers {
    let real = |number| real_nr(number).map_or(number, u64::from);
    // To restart a call, the kernel copies its number to `rax`. It may do that without a stop.
    let is_restarting = real_nr(registers.rax).is_some()
        && (registers.orig_rax == registers.rax
            || registers.orig_rax == NO_CALL && is_at_syscall(bodies, tid, registers.rip));
    let rax = if is_restarting { real(registers.rax) } else { registers.rax };
    Registers { rax, orig_rax: real(registers.orig_rax), ..registers }
}

/// The difference between an alias and its call's number. It is far above all system calls, and below the x32 bit.
const ALIAS_BASE: u64 = 0x2f75_0000;
