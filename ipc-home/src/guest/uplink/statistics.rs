//! Counts the system calls of a family.

use std::collections::BTreeMap;

use machine::pid::HomePid;

use crate::traffic::{Counter, Reading};

#[derive(Debug, Default)]
pub(crate) struct CallStatistics {
    /// The number of calls forwarded home.
    pub(crate) forwarded_calls: u64,
    /// The payload bytes of the forwarded calls and their replies.
    pub(crate) forwarded_bytes: u64,
    /// The part of `forwarded_bytes` that was sent to home.
    sent_payload: Counter,
    /// The number of calls that were answered here and have not been reported to home.
    unreported_cached_calls: u64,
    /// The thread that has made the last of them.
    pub(crate) last_cached_caller: Option<HomePid>,
    /// The number of calls that failed because the program could not come home, by reason.
    pub(crate) refused_calls: BTreeMap<&'static str, u64>,
}

impl CallStatistics {
    pub(super) fn count_sent_payload(&mut self, bytes: usize) {
        if bytes > 0 {
            self.forwarded_bytes += bytes as u64;
            self.sent_payload.add(bytes as u64);
        }
    }

    /// Counts a call that was answered here, and returns whether a report is due.
    pub(super) fn count_cached_call(&mut self, tid: HomePid) -> bool {
        self.unreported_cached_calls += 1;
        self.last_cached_caller = Some(tid);
        self.unreported_cached_calls == UNREPORTED_CALLS_MAX
    }

    pub(super) fn take_cached_calls(&mut self) -> Option<u64> {
        Some(std::mem::take(&mut self.unreported_cached_calls)).filter(|count| *count > 0)
    }

    /// Returns the traffic to home and from home.
    pub(crate) fn traffic(&self) -> (Reading, Reading) {
        let to_home = Reading { messages: self.forwarded_calls, ..self.sent_payload.read() };
        (to_home, Reading { bytes: self.forwarded_bytes.saturating_sub(to_home.bytes), ..to_home })
    }
}

/// Number of calls answered here after which they are reported even without a forwarded call.
const UNREPORTED_CALLS_MAX: u64 = 1024;
