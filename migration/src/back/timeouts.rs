//! Ends the waits of a program that has come home, or was thawed there, at their original
//! [deadlines](crate::process::deadline).
//!
//! The warden exits after the return, so this runs in a separate helper process. The helper attaches to a thread only
//! at the moment of its deadline, so the program can be debugged or migrated in the meantime.

use std::num::ParseIntError;
use std::str::FromStr;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::Errno;
use machine::sys::ptrace::{ERESTARTNOHAND, ERESTARTSYS, NO_CALL, Registers};
use machine::sys::wait::Event;

use crate::process::call_site::restart_spurious_eintr;
use crate::process::deadline::{CallExpiry, is_interruption};
use crate::process::tracee::{Running, TraceError, Waiter};
use crate::travel::image::ProcessImage;

/// The hidden subcommand that starts the helper process which makes restarted system calls time out at their original
/// deadlines. Its arguments are [`TimedCall`]s.
pub const END_WAITS_SUBCOMMAND: &str = "end-waits";

/// A thread whose restarted system call must time out at its original deadline, which is stored in the upper half of
/// the call's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimedCall {
    pid: LocalPid,
    tid: LocalPid,
    deadline: CallExpiry,
}

/// Stores the original deadline in the number of each system call that the threads of a process are about to restart.
/// Returns the calls that would time out noticeably late.
pub fn tag_calls_with_deadlines(image: &mut ProcessImage) -> Vec<TimedCall> {
    let pid = image.pid.to_local_at_home();
    let waits = image.threads.iter_mut().filter_map(|thread| {
        tag_call_with_deadline(pid, thread.tid.to_local_at_home(), thread.deadline?, &mut thread.registers)
    });
    waits.collect()
}

/// Stores the original deadline in the number of the system call that a thread is about to restart, and returns the
/// call if it would time out noticeably late. The deadline is stored even for a call that has only just started, or
/// frequent migrations could postpone its timeout forever.
pub(crate) fn tag_call_with_deadline(
    pid: LocalPid,
    tid: LocalPid,
    deadline: CallExpiry,
    registers: &mut Registers,
) -> Option<TimedCall> {
    // With any other code, the call has not started or the kernel keeps its deadline.
    let will_restart = [ERESTARTSYS, ERESTARTNOHAND].contains(&registers.rax.cast_signed());
    if !will_restart || registers.orig_rax != deadline.nr {
        return None;
    }
    registers.orig_rax = deadline.tagged_nr();
    let waited = Duration::from_millis(deadline.timeout_ms).saturating_sub(deadline.left());
    (waited >= TIMEOUT_OVERRUN_MAX).then_some(TimedCall { pid, tid, deadline })
}

/// Blocks until every call has returned, interrupting those that reach their deadline.
///
/// # Errors
/// Fails if this process cannot wait for tracees.
pub fn enforce_deadlines(waits: &[TimedCall]) -> Result<(), Errno> {
    let (waiter, started_at) = (Waiter::new()?, Instant::now());
    let mut pending: Vec<_> = waits.iter().map(|wait| (*wait, None)).collect();
    loop {
        pending.retain_mut(|(wait, sleeps)| wait.expire_if_due(sleeps, &waiter));
        let Some(next) = pending.iter().map(|(wait, _)| wait.deadline.left()).min() else { return Ok(()) };
        thread::sleep(next.min(started_at.elapsed()).clamp(DEADLINE_POLL_MIN, DEADLINE_POLL_MAX));
    }
}

impl TimedCall {
    /// Makes the thread's system call time out if its deadline has passed, and returns whether it may still be waiting.
    /// `sleeps` is the thread's count of voluntary context switches when it was first seen in the call. A thread that
    /// has run since then is left alone, because attaching would disturb its next call.
    fn expire_if_due(&self, sleeps: &mut Option<u64>, waiter: &Waiter) -> bool {
        let TimedCall { pid, tid, deadline } = *self;
        let Some(count) = procfs::voluntary_switches(pid, tid) else { return false };
        let Ok(state) = procfs::state_letter(&format!("{pid}/task/{tid}")) else { return false };
        if sleeps.is_none() && matches!(state, 'R' | 'D') {
            // The thread is still entering the call, or is running user code. After one more full timeout the call has
            // certainly returned.
            return !CallExpiry { at_ms: deadline.at_ms + deadline.timeout_ms, ..deadline }.left().is_zero();
        }
        let is_in_call =
            state == 'S' && procfs::BlockedCall::read(pid, tid).is_some_and(|call| call.nr == deadline.nr);
        if !is_in_call || *sleeps.get_or_insert(count) != count {
            return false;
        }
        if !deadline.left().is_zero() {
            return true;
        }
        if let Err(error) = self.expire(waiter) {
            tracing::debug!(%tid, %error, "cannot end a restarted system call at its deadline; it times out late");
        }
        false
    }

    fn expire(&self, waiter: &Waiter) -> Result<(), TraceError> {
        let task = Running::seize(self.tid, 0)?;
        task.interrupt()?;
        let (task, event) = waiter.wait_for_stop(task)?;
        let registers = task.registers()?;
        if registers.orig_rax == self.deadline.tagged_nr() && is_interruption(registers.rax.cast_signed()) {
            let rax = self.deadline.timeout_result.cast_unsigned();
            task.set_registers(&Registers { rax, orig_rax: NO_CALL, ..registers })?;
        } else {
            task.set_registers(&restart_spurious_eintr(registers))?;
        }
        task.detach(if let Event::Signal(number) = event { number } else { 0 })
    }
}

impl fmt::Display for TimedCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CallExpiry { nr, at_ms, timeout_ms, timeout_result: result } = self.deadline;
        write!(f, "{}:{}:{nr}:{at_ms}:{timeout_ms}:{result}", self.pid, self.tid)
    }
}

impl FromStr for TimedCall {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<TimedCall, ParseIntError> {
        let mut fields = text.splitn(6, ':');
        let mut next = || fields.next().unwrap_or_default();
        let (pid, tid) = (next().parse()?, next().parse()?);
        let deadline = CallExpiry {
            nr: next().parse()?,
            at_ms: next().parse()?,
            timeout_ms: next().parse()?,
            timeout_result: next().parse()?,
        };
        Ok(TimedCall { pid, tid, deadline })
    }
}

/// A restarted system call that had waited less than this is not ended at its original deadline, and times out late by
/// that much. This avoids starting a helper process whenever an event loop comes home.
const TIMEOUT_OVERRUN_MAX: Duration = Duration::from_millis(250);

const DEADLINE_POLL_MIN: Duration = Duration::from_millis(2);
const DEADLINE_POLL_MAX: Duration = Duration::from_secs(1);
