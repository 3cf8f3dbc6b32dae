//! Keeps a signal from ending a call whose own mask blocks it, as that of ppoll(2) or sigsuspend(2) can.
//!
//! A tracer cannot give a thread such a temporary mask back. The thread resumes with the program's own, under which the
//! handler runs at once and the call would fail with EINTR. It starts again instead, as after SIGSTOP and SIGCONT.

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::ptrace::{ERESTARTNOHAND, ERESTARTNOINTR, Registers, SigInfo};
use machine::sys::signal::bit;

use crate::process::memory::{open_memory, read_words};
use crate::process::tracee::{Stopped, TraceError};

/// Applies [`keep_blocked_signals_out`] to a thread that is about to resume.
pub(crate) fn restart_for_blocked_signals(task: &Stopped, held: Option<&SigInfo>) -> Result<(), TraceError> {
    let registers = task.registers()?;
    let changed = keep_blocked_signals_out(task, registers, held)?;
    if changed == registers {
        return Ok(());
    }
    // If the call's mask is still in force, a signal that only it unblocks would be delivered without ending the call.
    task.set_signal_mask(task.signal_mask()?)?;
    task.set_registers(&changed)
}

/// Returns the registers with which a stopped thread at home should resume, given the signals that are pending now and
/// the one that it has stopped for.
pub(crate) fn keep_blocked_signals_out(
    task: &Stopped,
    registers: Registers,
    held: Option<&SigInfo>,
) -> Result<Registers, TraceError> {
    let tid = task.tid();
    let Some(call_mask) = read_call_mask(tid, &registers) else { return Ok(registers) };
    let sets = procfs::signals(tid).unwrap_or_default();
    let handled = sets.caught & !task.signal_mask()?;
    let pending = (sets.pending() | held.map_or(0, |info| bit(info.signo()))) & handled;
    // A signal can still come before the call has started again. If one of those may end it, the program expects EINTR.
    let delivered = if pending == 0 { handled & !LIBC_SIGNALS } else { pending };
    let is_spurious = delivered != 0 && delivered & !call_mask == 0;
    Ok(if is_spurious { Registers { rax: ERESTARTNOINTR.cast_unsigned(), ..registers } } else { registers })
}

/// Returns the mask of an interrupted call, if it has one.
fn read_call_mask(tid: LocalPid, registers: &Registers) -> Option<u64> {
    let args = (registers.rax.cast_signed() == ERESTARTNOHAND).then(|| registers.arguments())?;
    let read = |address: u64| {
        let memory = (address != 0).then(|| open_memory(tid))?.ok()?;
        read_words(&memory, address).ok().map(|[word]| word)
    };
    // The upper half of the number may hold a deadline.
    read(match (registers.orig_rax & u64::from(u32::MAX)).cast_signed() {
        libc::SYS_rt_sigsuspend => args[0],
        libc::SYS_ppoll => args[3],
        libc::SYS_epoll_pwait | libc::SYS_epoll_pwait2 => args[4],
        libc::SYS_pselect6 => read(args[5])?,
        _ => return None,
    })
}

/// The C library keeps signals 32 and 33 for itself, and removes them from every mask.
const LIBC_SIGNALS: u64 = 0b11 << 31;
