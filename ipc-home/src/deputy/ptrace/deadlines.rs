//! Enforces the original [deadline](migration::process::deadline) of shadow thread calls whose timeout the kernel has
//! restarted.

use std::time::{Duration, Instant};

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::ptrace::Registers;
use migration::process::deadline::{CallExpiry, is_interruption};

use super::{Shadow, ShadowState};
use crate::deputy::calls::work::Call;
use crate::syscall::timeouts;

impl Call {
    /// Returns the registers for restarting the call with its remaining timeout.
    pub(super) fn with_remaining_timeout(&self, registers: Registers) -> Registers {
        let (nr, mut args) = (self.nr.into(), registers.arguments());
        let Some(timeout) = timeouts::lost_timeout_arg_index(nr) else { return registers };
        let Some(total_ms) = timeouts::timeout_ms(nr, &args) else { return registers };
        let elapsed_ms = u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        args[timeout] = total_ms.saturating_sub(elapsed_ms);
        registers.with_arguments(args)
    }

    /// Records the deadline of an interrupted call that will be restarted.
    pub(super) fn record_deadline(&mut self, pid: LocalPid) {
        if let (None, Some(placed)) = (self.deadline, &self.placed) {
            self.deadline =
                CallExpiry::for_call(pid, (self.nr.into(), &placed.args), || Some(self.started_at.elapsed()));
        }
    }

    /// Returns the call's timeout result if it was interrupted because its deadline passed, and otherwise `result`.
    pub(super) fn result_or_timeout(&self, result: i64) -> i64 {
        let expired = self.deadline.filter(|_| self.is_past_deadline && is_interruption(result));
        expired.map_or(result, |deadline| deadline.timeout_result)
    }
}

impl Shadow {
    /// Interrupts the call if its deadline has passed. Returns when to check again.
    pub(super) fn interrupt_if_overdue(&mut self, now: Instant) -> Option<Instant> {
        let ShadowState::InCall(task, call) = &mut self.state else { return None };
        let remaining = call.deadline.filter(|_| !self.is_aborting_call)?.left();
        // The awaited event may have occurred by now, so only interrupt a thread that is asleep in the call.
        if !remaining.is_zero() || procfs::is_runnable(task.tid()) {
            return Some(now + remaining.max(DEADLINE_RECHECK_INTERVAL));
        }
        call.is_past_deadline = true;
        self.is_aborting_call = task.interrupt().is_ok();
        None
    }
}

/// Delay before retrying to interrupt a call whose timeout has expired, if its thread was not asleep in the kernel.
const DEADLINE_RECHECK_INTERVAL: Duration = Duration::from_millis(1);
