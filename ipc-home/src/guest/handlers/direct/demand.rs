//! Detects descriptors that are used often enough for home to consider a direct channel.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::transfer::direction;
use super::usage::descriptor;
use crate::channels::protocol::ProcessFd;
use crate::guest::tasks::state::PendingCall;

/// Counts the forwarded reads and writes per descriptor in the current second.
#[derive(Debug, Default)]
pub(super) struct FdCallCounter {
    calls_in_window: HashMap<ProcessFd, u32>,
    window_end: Option<Instant>,
}

impl FdCallCounter {
    /// Counts a forwarded read or write. Returns its descriptor, for which a direct channel should be requested, when
    /// the count reaches [`OFFLOAD_CALLS_PER_SEC`] and each time it doubles.
    pub(super) fn count_call(&mut self, call: &PendingCall) -> Option<ProcessFd> {
        direction(call.nr)?;
        if self.window_end.is_none_or(|window_end| call.started_at >= window_end) {
            self.window_end = Some(call.started_at + Duration::from_secs(1));
            self.calls_in_window.clear();
        }
        let descriptor = descriptor(call.pid, call.args[0]);
        let calls = self.calls_in_window.entry(descriptor).or_default();
        *calls += 1;
        (*calls >= OFFLOAD_CALLS_PER_SEC && calls.is_power_of_two()).then_some(descriptor)
    }
}

/// Calls per second that justify a channel. Opening one and falling back costs about as much as this many forwarded
/// calls.
const OFFLOAD_CALLS_PER_SEC: u32 = 32;

#[cfg(test)]
mod tests {
    use machine::pid::HomePid;
    use migration::travel::image::RemainingTimeout;

    use super::*;
    use crate::guest::tasks::state::CallWait;

    #[test]
    fn a_descriptor_is_busy_at_its_32nd_call_within_a_second() {
        let start = Instant::now();
        let read_at = |ms| PendingCall {
            pid: HomePid::new(7),
            tid: HomePid::new(7),
            notification_id: 0,
            nr: libc::SYS_read.try_into().unwrap(),
            args: [3, 0, 0, 0, 0, 0],
            class: crate::syscall::vocabulary::Route::Home,
            decoded: file_cache::Call::default(),
            wants: None,
            wait_state: CallWait::RunAtHomeThenLocally,
            started_at: start + Duration::from_millis(ms),
            file: None,
            is_restarted: false,
            is_outcome_unknown: false,
            restart_code: machine::sys::ptrace::ERESTARTNOINTR,
            remaining_timeout: RemainingTimeout::default(),
            transferred: 0,
            has_lost_descriptor: false,
        };
        for (last_ms, is_busy) in [(999, true), (1000, false)] {
            let mut demand = FdCallCounter::default();
            assert!((0..31).all(|ms| demand.count_call(&read_at(ms)).is_none()));
            assert_eq!(demand.count_call(&read_at(last_ms)).is_some(), is_busy);
        }
    }
}
