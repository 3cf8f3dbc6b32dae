//! Reconciles home's records with the image of a family that is migrating.

use std::collections::HashSet;

use machine::pid::LocalPid;
use machine::sys::ptrace::SigInfo;
use migration::back::signals::{has_queue_space, rt_signal_mask};
use migration::travel::image::{FamilyImage, ProcessImage};

use super::calls::work::Work;
use super::coverage::RECEIVED_SIGNAL;
use super::threads::Thread;
use super::{Coverage, Deputy, Processes, Threads};

/// The error for a family whose pending signals do not fit into its user's signal queue at home.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("its queue of signals is nearly full (ulimit -i); try again when it has handled them")]
pub struct SignalQueueFull;

impl Deputy {
    /// Describes the shadow threads that have no body thread in the image, and vice versa. The exit message of a body
    /// thread may still be in flight, and its shadow thread must exit too before the process can resume.
    #[must_use]
    pub fn unmatched_threads(&self, family: &FamilyImage) -> Vec<String> {
        // Skip processes that were just killed at home, which the image may still contain.
        let alive = family.processes.iter().filter(|process| self.is_alive(process.pid.to_local_at_home()));
        let bodies: HashSet<LocalPid> =
            alive.flat_map(|process| &process.threads).map(|thread| thread.tid.to_local_at_home()).collect();
        let shadows = self.threads.iter().filter(|thread| !bodies.contains(&thread.shadow.tid));
        let bodies = bodies.iter().filter(|tid| !self.threads.contains(**tid));
        let unknown = bodies.map(|tid| format!("thread {tid}: no shadow thread at home"));
        shadows.map(Thread::describe).chain(unknown).collect()
    }

    /// Updates the deputies' signal masks and actions to match the captured family. The latest updates may have been
    /// lost in the migration, and the next guest does not resend them.
    pub fn sync_signal_state(&mut self, family: &FamilyImage) {
        let mut updated = Vec::new();
        for process in &family.processes {
            let pid = process.pid.to_local_at_home();
            let Some(deputy) = self.processes.get(pid) else { continue };
            let changed = deputy.actions.changes_to(process.actions.clone());
            if let Some(leader) = self.threads.get_mut(pid).filter(|_| !changed.is_empty()) {
                for (signal, action) in changed {
                    leader.calls.enqueue(Work::SignalAction(signal, action));
                }
                updated.push(process.pid);
            }
            for thread_image in &process.threads {
                if let Some(thread) = self.threads.get_mut(thread_image.tid.to_local_at_home())
                    && thread.shadow.signal_mask != thread_image.signal_mask
                {
                    thread.calls.enqueue(Work::SignalMask(thread_image.signal_mask));
                    updated.push(thread_image.tid);
                }
            }
        }
        updated.into_iter().for_each(|tid| self.wake_thread(tid.to_local_at_home()));
    }

    /// Resends the job control state and all unacknowledged signals to a body thread that has connected or reconnected.
    pub fn resend_signals(&mut self, tid: LocalPid) {
        if let Some(thread) = self.threads.get(tid) {
            thread.signals.resend(&mut self.effects);
        }
    }

    /// Checks that home can queue the signals that a returning family brings. The family would be killed if one could
    /// not be queued.
    ///
    /// # Errors
    /// Fails if they would exceed `RLIMIT_SIGPENDING`.
    pub fn check_signal_queue_space(&self, family: &FamilyImage) -> Result<(), SignalQueueFull> {
        let captured = family.processes.iter().flat_map(|process| {
            process.threads.iter().flat_map(|thread| &thread.pending_signals).chain(&process.pending_signals)
        });
        let all = captured.chain(self.threads.undelivered_signals());
        let count = all.filter(|info| rt_signal_mask([*info]) != 0).count();
        // The limit is per user. A process that has exited needs no space.
        if count > 0 && self.pids().any(|pid| has_queue_space(pid, count).is_ok_and(|has_space| !has_space)) {
            return Err(SignalQueueFull);
        }
        Ok(())
    }
}

impl Threads {
    /// Drops the forwarded signals that the captured image shows the body to have received.
    pub fn acknowledge_signals(&mut self, family: &FamilyImage, coverage: &mut Coverage) {
        for thread_image in family.threads() {
            if let Some(thread) = self.get_mut(thread_image.tid.to_local_at_home())
                && thread.signals.acknowledge(thread_image.signals_forwarded)
            {
                coverage.end(RECEIVED_SIGNAL);
            }
        }
    }

    /// Adds the unacknowledged signals, and those held since the family began to come home, to the pending signals in
    /// the image.
    pub fn move_signals_to_image(&mut self, processes: &Processes, image: &mut ProcessImage) {
        // Drop the SIGSTOP and SIGCONT with which a guest warden mirrors home's job control. Their sender is 0, because
        // a body cannot see the warden.
        let is_from_warden = |info: &SigInfo| info.code() == libc::SI_USER && info.sender_pid() == 0;
        let is_mirrored =
            |info: SigInfo| matches!(info.signo(), libc::SIGSTOP | libc::SIGCONT) && is_from_warden(&info);
        image.pending_signals.retain(|info| SigInfo::from_bytes(info).is_some_and(|info| !is_mirrored(info)));
        if let Some(process) = processes.get(image.pid.to_local_at_home()) {
            process.actions.add_ignored_sigtrap(&mut image.actions);
        }
        let is_single_threaded = image.threads.len() == 1;
        for thread in &mut image.threads {
            thread.pending_signals.retain(|info| SigInfo::from_bytes(info).is_some());
            for info in self.take_undelivered_signals(thread.tid.to_local_at_home()) {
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
