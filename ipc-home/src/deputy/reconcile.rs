//! Reconciles home's records with the image of a family that is migrating, and resumes after a cancelled recall.

use std::collections::{BTreeSet, HashSet};

use machine::pid::LocalPid;
use machine::sys::ptrace::SigInfo;
use machine::sys::signal;
use migration::travel::image::FamilyImage;

use super::Deputy;
use super::calls::work::Work;
use super::state::{SignalActions, Thread};

impl Deputy {
    /// Cancels the family's return home: calls are executed again, and the signals held in the meantime are delivered.
    pub fn cancel_recall(&mut self) {
        self.is_recalled = false;
        for (tid, held) in std::mem::take(&mut self.signals_during_recall) {
            let Some(mut thread) = self.threads.remove(&tid) else { continue };
            for info in held {
                let signal = SigInfo::from_bytes(&info).map_or(0, |info| info.signo());
                if self.signal_action(thread.pid, signal).is_caught() {
                    thread.signals.forward(&mut self.effects, info);
                } else {
                    // Let home's kernel apply the default action. This fails only if the thread is dead.
                    let _ = signal::tgkill(thread.pid, tid, signal);
                }
            }
            self.threads.insert(tid, thread);
        }
        self.relocate_robust_lists();
        let tids: Vec<LocalPid> = self.threads.keys().copied().collect();
        tids.into_iter().for_each(|tid| self.start_next_work(tid));
    }

    /// Describes the shadow threads that have no body thread in the image, and vice versa. The exit message of a body
    /// thread may still be in flight, and its shadow thread must exit too before the process can resume.
    #[must_use]
    pub fn unmatched_threads(&self, family: &FamilyImage) -> Vec<String> {
        // Skip processes that were just killed at home, which the image may still contain.
        let alive = family.processes.iter().filter(|process| self.is_alive(process.pid.to_local_at_home()));
        let bodies: HashSet<LocalPid> =
            alive.flat_map(|process| &process.threads).map(|thread| thread.tid.to_local_at_home()).collect();
        let shadows = self.threads.values().filter(|thread| !bodies.contains(&thread.shadow.tid));
        let bodies = bodies.iter().filter(|tid| !self.threads.contains_key(tid));
        let unknown = bodies.map(|tid| format!("thread {tid}: no shadow thread at home"));
        shadows.map(Thread::describe).chain(unknown).collect()
    }

    /// Drops the forwarded signals that the captured image shows the body to have received.
    pub fn acknowledge_signals(&mut self, family: &FamilyImage) {
        for thread_image in family.processes.iter().flat_map(|process| &process.threads) {
            if let Some(thread) = self.threads.get_mut(&thread_image.tid.to_local_at_home()) {
                thread.signals.acknowledge(thread_image.signals_forwarded);
            }
        }
    }

    /// Updates the deputies' signal masks and actions to match the captured family. The latest updates may have been
    /// lost in the migration, and the next guest does not resend them.
    pub fn sync_signal_state(&mut self, family: &FamilyImage) {
        let mut updated = Vec::new();
        for process in &family.processes {
            let pid = process.pid.to_local_at_home();
            let Some(deputy) = self.processes.get(&pid) else { continue };
            let mut wanted = process.actions.clone();
            self.add_ignored_sigtrap(pid, &mut wanted);
            let changed = signal_action_updates(&deputy.actions, &wanted.into_iter().collect());
            if let Some(leader) = self.threads.get_mut(&pid).filter(|_| !changed.is_empty()) {
                changed.into_iter().for_each(|work| leader.calls.enqueue(work));
                updated.push(process.pid);
            }
            for thread_image in &process.threads {
                if let Some(thread) = self.threads.get_mut(&thread_image.tid.to_local_at_home())
                    && thread.shadow.signal_mask != thread_image.signal_mask
                {
                    thread.calls.enqueue(Work::SignalMask(thread_image.signal_mask));
                    updated.push(thread_image.tid);
                }
            }
        }
        updated.into_iter().for_each(|tid| self.wake_thread(tid.to_local_at_home()));
    }

    /// Resends the unacknowledged signals to every body thread, for a family that resumes on the same guest.
    pub fn resend_all_signals(&mut self) {
        self.threads.values().for_each(|thread| thread.signals.resend(&mut self.effects));
    }
}

/// Returns the work items that change a deputy's `current` signal actions to the `wanted` ones of a captured image.
fn signal_action_updates(current: &SignalActions, wanted: &SignalActions) -> Vec<Work> {
    // The image omits default actions, and only home knows how children are reaped.
    let handled = current.iter().filter(|(_, action)| action.handler != 0);
    let signals: BTreeSet<i32> = handled.chain(wanted).map(|(signal, _)| *signal).collect();
    let action = |actions: &SignalActions, signal| actions.get(&signal).copied().unwrap_or_default();
    let changed = signals.into_iter().filter(|signal| action(current, *signal) != action(wanted, *signal));
    changed.map(|signal| Work::SignalAction(signal, action(wanted, signal))).collect()
}
