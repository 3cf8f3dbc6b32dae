//! Signals at home: default actions are left to home's kernel, caught ones go to the body.

use std::collections::{BTreeSet, VecDeque};
use std::mem;

use bytes::Bytes;
use machine::pid::LocalPid;
use machine::sys::ptrace::SigInfo;
use migration::back::signals::{has_queue_space, rt_signal_mask};
use migration::travel::image::{FamilyImage, ProcessImage, SignalAction};

use super::Deputy;
use super::state::{Effect, Effects};
use crate::protocol::ToBody;

/// The signals and the job control state that home has sent to one body thread.
#[derive(Debug)]
pub(super) struct ForwardedSignals {
    tid: LocalPid,
    /// Number of signals forwarded so far, which is also the sequence number of the last one.
    forwarded_count: u64,
    /// Sequence number and `siginfo_t` of the signals that the body has not acknowledged yet.
    pub(super) unacked: VecDeque<(u64, Vec<u8>)>,
    /// The thread is stopped by job control, and the body has been notified.
    pub(super) is_job_stopped: bool,
}

impl ForwardedSignals {
    pub(super) fn new(tid: LocalPid) -> ForwardedSignals {
        ForwardedSignals { tid, forwarded_count: 0, unacked: VecDeque::new(), is_job_stopped: false }
    }

    /// Sends a signal to the body, and keeps it until the body acknowledges it.
    pub(super) fn forward(&mut self, effects: &mut Effects, info: Vec<u8>) {
        self.forwarded_count += 1;
        self.unacked.push_back((self.forwarded_count, info.clone()));
        self.send(effects, ToBody::Signal { number: self.forwarded_count, info });
    }

    /// Sends the job control state and all unacknowledged signals again.
    pub(super) fn resend(&self, effects: &mut Effects) {
        if self.is_job_stopped {
            self.send(effects, ToBody::Stop);
        }
        for (number, info) in &self.unacked {
            self.send(effects, ToBody::Signal { number: *number, info: info.clone() });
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
            self.send(effects, ToBody::Stop);
        }
        is_new
    }

    /// Records that the process is no longer stopped by job control, and notifies the body.
    pub(super) fn on_job_continued(&mut self, effects: &mut Effects) {
        if mem::take(&mut self.is_job_stopped) {
            self.send(effects, ToBody::Continue);
        }
    }

    fn send(&self, effects: &mut Effects, message: ToBody) {
        effects.push_back(Effect::SendToBody { tid: self.tid, message, tail: Bytes::new() });
    }
}

/// The error for a family whose pending signals do not fit into its user's signal queue at home.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("its queue of signals is nearly full (ulimit -i); try again when it has handled them")]
pub struct SignalQueueFull;

impl Deputy {
    /// Returns the program's action for a signal.
    pub(super) fn signal_action(&self, pid: LocalPid, signal: i32) -> SignalAction {
        self.processes.get(&pid).and_then(|process| process.actions.get(&signal)).copied().unwrap_or_default()
    }

    /// Returns whether this process's program ignores SIGTRAP. The deputy's action in the kernel does not reflect that.
    #[must_use]
    pub fn ignores_sigtrap(&self, pid: LocalPid) -> bool {
        self.signal_action(pid, libc::SIGTRAP).is_ignored()
    }

    /// Adds an ignored SIGTRAP to the captured actions of a body, because homing's own traps reset it to the default in
    /// a guest's kernel.
    pub(super) fn add_ignored_sigtrap(&self, pid: LocalPid, actions: &mut Vec<(i32, SignalAction)>) {
        let action = self.signal_action(pid, libc::SIGTRAP);
        if action.is_ignored() && actions.iter().all(|(signal, _)| *signal != libc::SIGTRAP) {
            actions.push((libc::SIGTRAP, action));
        }
    }

    /// Returns the processes to whose bodies `signal` was forwarded, but has not arrived.
    #[must_use]
    pub fn awaiting_signal(&self, signal: i32) -> BTreeSet<LocalPid> {
        let is_wanted =
            |(_, info): &(u64, Vec<u8>)| SigInfo::from_bytes(info).is_some_and(|info| info.signo() == signal);
        let threads = self.threads.values().filter(|thread| thread.signals.unacked.iter().any(is_wanted));
        threads.map(|thread| thread.pid).collect()
    }

    /// Resends the job control state and all unacknowledged signals to a body thread that has connected or reconnected.
    pub fn resend_signals(&mut self, tid: LocalPid) {
        if let Some(thread) = self.threads.get(&tid) {
            thread.signals.resend(&mut self.effects);
        }
    }

    /// Checks that home can queue the signals that a returning family brings. The family would be killed if one could
    /// not be queued.
    ///
    /// # Errors
    /// Fails if they would exceed `RLIMIT_SIGPENDING`.
    pub fn check_signal_queue_space(&self, family: &FamilyImage) -> Result<(), SignalQueueFull> {
        let unacknowledged =
            self.threads.values().flat_map(|thread| &thread.signals.unacked).map(|(_, info)| info);
        let captured = family.processes.iter().flat_map(|process| {
            process.threads.iter().flat_map(|thread| &thread.pending_signals).chain(&process.pending_signals)
        });
        let all = captured.chain(unacknowledged).chain(self.signals_during_recall.values().flatten());
        let count = all.filter(|info| rt_signal_mask([*info]) != 0).count();
        // The limit is per user. A process that has exited needs no space.
        if count > 0 && self.pids().any(|pid| has_queue_space(pid, count).is_ok_and(|has_space| !has_space)) {
            return Err(SignalQueueFull);
        }
        Ok(())
    }

    /// Adds the unacknowledged signals, and those held since the family began to come home, to the pending signals in
    /// the image.
    pub fn move_signals_to_image(&mut self, image: &mut ProcessImage) {
        // Drop the SIGSTOP and SIGCONT with which a guest warden mirrors home's job control. Their sender is 0, because
        // a body cannot see the warden.
        let is_from_warden = |info: &SigInfo| info.code() == libc::SI_USER && info.sender_pid() == 0;
        let is_mirrored =
            |info: SigInfo| matches!(info.signo(), libc::SIGSTOP | libc::SIGCONT) && is_from_warden(&info);
        image.pending_signals.retain(|info| SigInfo::from_bytes(info).is_some_and(|info| !is_mirrored(info)));
        self.add_ignored_sigtrap(image.pid.to_local_at_home(), &mut image.actions);
        let is_single_threaded = image.threads.len() == 1;
        for thread in &mut image.threads {
            thread.pending_signals.retain(|info| SigInfo::from_bytes(info).is_some());
            let tid = thread.tid.to_local_at_home();
            let unacked = self.threads.get_mut(&tid).map(|shadow| mem::take(&mut shadow.signals.unacked));
            let held = self.signals_during_recall.remove(&tid).unwrap_or_default();
            for info in unacked.into_iter().flatten().map(|(_, info)| info).chain(held) {
                // Use the same queue that a guest would have chosen.
                let is_for_process = SigInfo::from_bytes(&info).is_some_and(|info| info.is_for_process());
                if is_single_threaded && is_for_process {
                    image.pending_signals.push(info);
                } else {
                    thread.pending_signals.push(info);
                }
            }
        }
    }
}

/// Maximum number of forwarded signals that the body has not acknowledged.
const UNACKED_SIGNALS_MAX: usize = 1024;
