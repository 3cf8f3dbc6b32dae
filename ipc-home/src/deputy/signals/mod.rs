//! Signals at home: default actions are left to home's kernel, caught ones go to the body.

pub(super) mod actions;

use std::collections::VecDeque;
use std::mem;

use machine::pid::LocalPid;
use machine::sys::ptrace::SigInfo;

use super::effects::{Effect, Effects};
use crate::protocol::ToBody;

/// The signals and the job control state that home has sent to one body thread.
#[derive(Debug)]
pub(crate) struct ForwardedSignals {
    tid: LocalPid,
    /// Number of signals forwarded so far, which is also the sequence number of the last one.
    forwarded_count: u64,
    /// Sequence number and `siginfo_t` of the signals that the body has not acknowledged yet.
    unacked: VecDeque<(u64, Vec<u8>)>,

    /// The thread is stopped by job control, and the body has been notified.
    is_job_stopped: bool,
}

impl ForwardedSignals {
    pub(super) fn new(tid: LocalPid) -> ForwardedSignals {
        ForwardedSignals { tid, forwarded_count: 0, unacked: VecDeque::new(), is_job_stopped: false }
    }

    /// Sends a signal to the body, and keeps it until the body acknowledges it.
    pub(super) fn forward(&mut self, effects: &mut Effects, info: Vec<u8>) {
        self.forwarded_count += 1;
        self.unacked.push_back((self.forwarded_count, info.clone()));
        effects.push_back(Effect::message(self.tid, ToBody::Signal { number: self.forwarded_count, info }));
    }

    /// Sends the job control state and all unacknowledged signals again.
    pub(super) fn resend(&self, effects: &mut Effects) {
        if self.is_job_stopped {
            effects.push_back(Effect::message(self.tid, ToBody::Stop));
        }
        for (number, info) in &self.unacked {
            effects
                .push_back(Effect::message(self.tid, ToBody::Signal { number: *number, info: info.clone() }));
        }
    }

    /// Drops the signals up to `number`, which the body has received. Returns whether there were any.
    pub(super) fn acknowledge(&mut self, number: u64) -> bool {
        let is_new = self.unacked.front().is_some_and(|(sent, _)| *sent <= number);
        self.unacked.retain(|(sent, _)| *sent > number);
        is_new
    }

    /// Returns whether few enough signals are unacknowledged to forward more. Otherwise they stay pending in home's
    /// kernel, which merges identical ones.
    pub(super) fn has_capacity(&self) -> bool {
        self.unacked.len() < UNACKED_SIGNALS_MAX
    }

    /// Records that job control has stopped the process, and notifies the body. Returns false if it was already
    /// stopped.
    pub(super) fn on_job_stopped(&mut self, effects: &mut Effects) -> bool {
        let is_new = !mem::replace(&mut self.is_job_stopped, true);
        if is_new {
            effects.push_back(Effect::message(self.tid, ToBody::Stop));
        }
        is_new
    }

    /// Records that the process is no longer stopped by job control, and notifies the body.
    pub(super) fn on_job_continued(&mut self, effects: &mut Effects) {
        if mem::take(&mut self.is_job_stopped) {
            effects.push_back(Effect::message(self.tid, ToBody::Continue));
        }
    }

    pub(super) fn is_job_stopped(&self) -> bool {
        self.is_job_stopped
    }

    /// Returns whether `signal` was forwarded, but has not arrived.
    pub(super) fn is_in_flight(&self, signal: i32) -> bool {
        self.unacked().filter_map(|info| SigInfo::from_bytes(info)).any(|info| info.signo() == signal)
    }

    /// Returns the unacknowledged signals.
    pub(super) fn unacked(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.unacked.iter().map(|(_, info)| info)
    }

    pub(super) fn take_unacked(&mut self) -> impl Iterator<Item = Vec<u8>> {
        self.unacked.drain(..).map(|(_, info)| info)
    }
}

/// Maximum number of forwarded signals that the body has not acknowledged.
const UNACKED_SIGNALS_MAX: usize = 1024;
