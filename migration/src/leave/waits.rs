//! Records the blocking calls of a program's threads before it is frozen, since a frozen thread no longer shows them.
//!
//! A call that was restarted after an interruption has the number of `restart_syscall`, whichever call it was
//! originally. And only the scheduler knows how long a thread has been waiting.

use std::collections::HashMap;
use std::fs;
use std::time::Duration;

use machine::pid::LocalPid;
use machine::procfs::{self, BlockedCall};
use machine::sys::ptrace::{ERESTARTNOHAND, NO_CALL, RESTART_BLOCK, Registers};
use syscalls::at_home::may_fail_with_eintr_on_stop;
use syscalls::timeouts::{self, RESTART_SYSCALL_NR, identify_restarted_call};

use crate::process::deadline::{self, CallExpiry};
use crate::process::short_count::must_not_be_stopped;
use crate::process::tracee::{Stopped, TraceError};
use crate::travel::image::RemainingTimeout;

/// The blocking calls of a process's threads, by thread ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Waits(HashMap<LocalPid, BlockedThread>);

/// The blocking call of one thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct BlockedThread {
    /// The number of the original call, if the thread is in `restart_syscall`.
    original_nr: Option<u64>,
    /// The thread's instruction pointer during the call.
    rip: u64,
    /// Upper bound for the time at which the call times out.
    deadline: Option<CallExpiry>,
    /// The thread's count of voluntary context switches when the deadline was measured.
    sleep_count: Option<u64>,
    /// Whether the call was restarted with its full timeout, so that the kernel would end it after the deadline.
    has_late_timeout: bool,
    /// Whether a stop could change the result of the call.
    must_not_be_stopped: bool,
}

impl Waits {
    /// Inspects every thread of a running process.
    #[must_use]
    pub fn read(pid: LocalPid) -> Waits {
        let threads = procfs::threads(pid).unwrap_or_default().into_iter();
        Waits(threads.filter_map(|tid| Some((tid, inspect_blocked_thread(pid, tid)?))).collect())
    }

    /// Returns whether a stop could change the result of any thread's call.
    pub(super) fn must_not_be_stopped(&self) -> bool {
        self.0.values().any(|wait| wait.must_not_be_stopped)
    }

    /// Returns the number of the original call that a thread at `rip` is continuing with `restart_syscall`.
    pub(super) fn original_nr(&self, tid: LocalPid, rip: u64) -> Option<u64> {
        self.0.get(&tid).filter(|wait| wait.rip == rip)?.original_nr
    }

    /// Returns the deadline of the call in which a frozen thread was interrupted.
    #[must_use]
    pub fn deadline(&self, tid: LocalPid) -> Option<CallExpiry> {
        self.0.get(&tid)?.deadline
    }

    /// Keeps the deadline of a thread that has just stopped only if it is still in the same call. A call that came home
    /// or was thawed with a deadline carries it as a tag in its system call number; this removes the tag.
    pub(super) fn confirm_deadline(&mut self, pid: LocalPid, task: &Stopped) -> Result<(), TraceError> {
        let (tid, registers) = (task.tid(), task.registers()?);
        let is_waiting = deadline::is_interruption(registers.rax.cast_signed());
        if let Some(nr) = deadline::untagged_call_number(&registers) {
            let plain = with_untagged_call_nr(registers, nr);
            let tag = registers.orig_rax - nr + if nr == RESTART_SYSCALL_NR { POLL } else { nr };
            let wait = self.0.entry(tid).or_default();
            wait.has_late_timeout = nr != RESTART_SYSCALL_NR;
            wait.deadline = CallExpiry::from_nr_with_deadline(pid, &Registers { orig_rax: tag, ..registers })
                .filter(|_| is_waiting);
            return task.set_registers(&plain);
        }
        if let Some(wait) = self.0.get_mut(&tid) {
            // The thread has not run if the ptrace stop is its only sleep since the measurement.
            let has_not_run =
                || procfs::voluntary_switches(pid, tid) == wait.sleep_count.map(|count| count + 1);
            wait.deadline =
                wait.deadline.filter(|it| is_waiting && it.nr == registers.orig_rax && has_not_run());
        }
        Ok(())
    }

    /// Prepares the registers of a thread that is about to be thawed, if it was interrupted in a `poll` with a
    /// deadline.
    pub(super) fn restart_poll(&self, tid: LocalPid, registers: &mut Registers) {
        let Some(BlockedThread { deadline: Some(deadline), has_late_timeout, .. }) = self.0.get(&tid) else {
            return;
        };
        if registers.rax.cast_signed() != RESTART_BLOCK || registers.orig_rax != POLL || deadline.nr != POLL {
            return;
        }
        registers.rax = ERESTARTNOHAND.cast_unsigned();
        if !has_late_timeout {
            // The restart block has the right deadline, but a deputy cannot use that block for a long array, so a later
            // departure needs the tag. The kernel's own restart would drop it, so name `restart_syscall` directly.
            registers.orig_rax = CallExpiry { nr: RESTART_SYSCALL_NR, ..*deadline }.tagged_nr();
        }
    }
}

/// Returns the registers of a thread in system call `nr`, as they would be if no deadline were stored in the upper half
/// of the call's number.
fn with_untagged_call_nr(registers: Registers, nr: u64) -> Registers {
    if registers.rax == registers.orig_rax {
        // The kernel has set the call up for its restart already.
        return Registers { rax: nr, orig_rax: nr, ..registers };
    }
    if nr == RESTART_SYSCALL_NR && [RESTART_BLOCK, ERESTARTNOHAND].contains(&registers.rax.cast_signed()) {
        return Registers { rax: RESTART_BLOCK.cast_unsigned(), orig_rax: POLL, ..registers };
    }
    Registers { orig_rax: nr, ..registers }
}

/// Rewrites the registers of an interrupted call into a form that is valid on another node, because restart blocks
/// (-516) are per-task kernel state and do not migrate. Returns what is left of the call's timeout.
///
/// `waits` is given for a program at home, whose thread becomes a shadow thread and keeps its restart block.
pub(super) fn make_restart_portable(
    registers: &mut Registers,
    tid: LocalPid,
    waits: Option<&Waits>,
) -> RemainingTimeout {
    if registers.orig_rax == NO_CALL {
        return RemainingTimeout::Unchanged;
    }
    let original_of = |number| match (number, waits) {
        (RESTART_SYSCALL_NR, Some(waits)) => waits.original_nr(tid, registers.rip),
        // The other calls with a restart block are forwarded, so a guest's kernel never restarts them.
        (RESTART_SYSCALL_NR, None) => Some(SYS_FUTEX),
        _ => Some(number),
    };
    match (registers.rax.cast_signed(), original_of(registers.orig_rax)) {
        // The remaining time cannot be determined, so let the call return early.
        (RESTART_BLOCK, Some(nr)) if timeouts::may_return_early(nr, &registers.arguments()) => {
            registers.rax = 0;
            registers.orig_rax = NO_CALL;
            RemainingTimeout::Unchanged
        }
        // Such calls never run at a guest: the restart block is in the thread at home, where the call is continued.
        (RESTART_BLOCK, Some(nr)) if timeouts::has_restart_block_at_home(nr) && waits.is_none() => {
            RemainingTimeout::Unchanged
        }
        (RESTART_BLOCK, Some(nr)) => {
            // As with a restart block, a handler that runs first ends the call with EINTR.
            registers.rax = ERESTARTNOHAND.cast_unsigned();
            registers.orig_rax = nr;
            let is_kept_at_home = timeouts::has_restart_block_at_home(nr);
            if is_kept_at_home { RemainingTimeout::InRestartBlock } else { RemainingTimeout::Unchanged }
        }
        // The original call is unknown, so the program can only be given EINTR.
        (RESTART_BLOCK, None) => {
            registers.rax = EINTR.cast_unsigned();
            registers.orig_rax = NO_CALL;
            RemainingTimeout::Unchanged
        }
        (EINTR, _) if may_fail_with_eintr_on_stop(registers.orig_rax) => {
            // Restart the call, unless a signal handler runs first; then it still fails with EINTR.
            registers.rax = ERESTARTNOHAND.cast_unsigned();
            measured_remaining_timeout(registers, tid, waits)
        }
        _ => RemainingTimeout::Unchanged,
    }
}

/// Returns the remaining timeout of an interrupted system call for which the kernel keeps none, computed from how long
/// the thread was measured to have waited.
fn measured_remaining_timeout(
    registers: &Registers,
    tid: LocalPid,
    waits: Option<&Waits>,
) -> RemainingTimeout {
    match waits.and_then(|waits| waits.deadline(tid)) {
        Some(deadline) if timeouts::lost_timeout_arg_index(registers.orig_rax).is_some() => {
            RemainingTimeout::Nanos(u64::try_from(deadline.left().as_nanos()).unwrap_or(u64::MAX))
        }
        _ => RemainingTimeout::Unchanged,
    }
}

fn inspect_blocked_thread(pid: LocalPid, tid: LocalPid) -> Option<BlockedThread> {
    let call = BlockedCall::read(pid, tid)?;
    if call.nr == RESTART_SYSCALL_NR {
        let wchan = fs::read_to_string(format!("/proc/{pid}/task/{tid}/wchan")).unwrap_or_default();
        let original_nr = identify_restarted_call(&wchan, call.args[0]);
        return Some(BlockedThread { original_nr, rip: call.rip, ..BlockedThread::default() });
    }
    if must_not_be_stopped(pid, call.nr, &call.args) {
        return Some(BlockedThread { must_not_be_stopped: true, ..BlockedThread::default() });
    }
    let mut sleep_count = None;
    let deadline = CallExpiry::for_call(pid, (call.nr, &call.args), || {
        sleep_count = procfs::voluntary_switches(pid, tid);
        off_cpu_ns(pid, tid).map(Duration::from_nanos)
    })?;
    Some(BlockedThread { rip: call.rip, deadline: Some(deadline), sleep_count, ..BlockedThread::default() })
}

/// Returns how long a sleeping thread has been off its CPU, by that CPU's scheduler clock. This is a lower bound,
/// because the clock stops while a hypervisor has taken the CPU.
fn off_cpu_ns(pid: LocalPid, tid: LocalPid) -> Option<u64> {
    let since = last_ran_at_ns(&format!("/proc/{pid}/task/{tid}"))?;
    let stat = procfs::read_text(format!("/proc/{pid}/task/{tid}/stat")).ok()?;
    let cpu = procfs::parse_stat_field(&stat, STAT_CPU_FIELD)?;
    let now = machine::sys::clock::run_on_cpu(cpu, || last_ran_at_ns("/proc/thread-self")).ok()??;
    // The kernel resets `exec_start` to zero when it moves a thread to another CPU, which since Linux 6.12 can be just after the
    // thread has fallen asleep. The load tracker's time is no substitute: it lags in a throttled cgroup, so a call could end early.
    let is_still_asleep = procfs::state_letter(&format!("{pid}/task/{tid}")).is_ok_and(|state| state == 'S');
    now.checked_sub(since).filter(|_| since != 0 && is_still_asleep)
}

/// Returns when a task last ran, in nanoseconds of its CPU's scheduler clock.
fn last_ran_at_ns(task: &str) -> Option<u64> {
    let text = procfs::read_text(format!("{task}/sched")).ok()?;
    let line = text.lines().find(|line| line.starts_with("se.exec_start"))?;
    let (millis, rest) = line.split_once(':')?.1.trim().split_once('.')?;
    Some(millis.parse::<u64>().ok()? * 1_000_000 + rest.parse::<u64>().ok()?)
}

/// Number of the `processor` field in `/proc/PID/stat`; see proc(5).
const STAT_CPU_FIELD: usize = 39;

const EINTR: i64 = -4;
const SYS_FUTEX: u64 = libc::SYS_futex.cast_unsigned();
const POLL: u64 = libc::SYS_poll.cast_unsigned();

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_call_is_identified_by_its_wchan() {
        let pointer = 0x7ffc_0000_0000;
        assert_eq!(identify_restarted_call("poll_schedule_timeout.constprop.0", pointer), Some(7));
        assert_eq!(identify_restarted_call("futex_do_wait", pointer), Some(202));
        assert_eq!(identify_restarted_call("do_syscall_64", 0), Some(230));
        assert_eq!(identify_restarted_call("hrtimer_nanosleep", pointer), Some(35));
        assert_eq!(identify_restarted_call("0", pointer), None);
    }

    #[test]
    fn the_time_of_a_sleep_is_measured() {
        let mut sleeper = std::process::Command::new("sleep").arg("60").spawn().expect("sleep");
        let pid = sleeper.id();
        let asleep =
            || fs::read_to_string(format!("/proc/{pid}/syscall")).is_ok_and(|line| line.starts_with("230"));
        while !asleep() {
            std::thread::yield_now();
        }
        std::thread::sleep(std::time::Duration::from_millis(300));
        let waited =
            off_cpu_ns(LocalPid::new(pid), LocalPid::new(pid)).expect("cannot measure the waiting time");
        sleeper.kill().expect("cannot kill the child");
        sleeper.wait().expect("cannot reap the child");
        assert!((150_000_000..10_000_000_000).contains(&waited), "implausible waiting time: {waited} ns");
    }
}
