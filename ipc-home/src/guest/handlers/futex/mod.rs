//! Prepares futex operations on home-shared words, which are then forwarded like any other call.

pub(crate) mod alias;

use machine::sys::clock;
use machine::sys::ptrace::{ERESTARTNOHAND, ERESTARTNOINTR};

use super::{Handler, Verdict};
use crate::guest::calls::replies::Reply;
use crate::guest::home_shared::robust_list;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;
use crate::syscall::futex::FutexOperation;
use crate::syscall::marshal::convert_to_time_left;
use crate::syscall::timeouts;

/// Handles the futex operations that go home.
#[derive(Debug, Default)]
pub(crate) struct FutexHandler {
    /// How far the family's `CLOCK_MONOTONIC` is ahead of the warden's, in nanoseconds.
    pub(crate) monotonic_lead_ns: i64,
}

impl Handler for FutexHandler {
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        FutexOperation::decode(call.nr, &call.args)?;
        let (reason, errno) = robust_list::send_if_changed(bodies, call.tid).err()?;
        Some(Verdict::ComeHome(reason, errno))
    }

    /// Lets a signal interrupt a wait that began before the migration, even if home has not started it again. The table
    /// does not tell home which futex operations block.
    fn on_reply(&mut self, _: &mut Bodies, call: &mut PendingCall, reply: Reply<'_>) -> Option<Verdict> {
        FutexOperation::decode(call.nr, &call.args)?;
        let was_skipped = reply.result == ERESTARTNOINTR && !call.is_outcome_unknown;
        (was_skipped && call.is_restarted).then_some(Verdict::Return(call.restart_code))
    }
}

impl super::Handlers {
    /// Replaces the deadline in the input of a futex operation that is about to be sent home with the time left.
    pub(crate) fn convert_futex_timeout(&self, call: &PendingCall, input: &mut [u8]) {
        let Some(operation) = FutexOperation::decode(call.nr, &call.args) else { return };
        convert_to_time_left(operation, input, |id| {
            let lead_ns = if id == libc::CLOCK_MONOTONIC { self.futex.monotonic_lead_ns } else { 0 };
            // The two clocks of futexes can always be read.
            clock::read_clock_ns(id).unwrap_or_default().saturating_add(lead_ns)
        });
    }
}

/// Returns the result of a futex wait with a timeout that a return home has interrupted. As at any migration, a wait
/// with a deadline is restarted, and one with a relative timeout returns early.
pub(crate) fn result_of_recalled_wait(nr: u32, args: &[u64; 6]) -> i64 {
    if timeouts::may_return_early(nr.into(), args) { 0 } else { ERESTARTNOHAND }
}
