//! Releases a family's shadow threads when it comes home, so that they become the program's threads again.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use bytes::Bytes;
use machine::sys::ptrace::{RESTART_ALWAYS, RESTART_BLOCK, RESTART_WITHOUT_HANDLER, Registers, SigInfo};
use machine::sys::signal;
use machine::sys::wait::Event;
use migration::leave::deputize::ShadowThread;
use migration::process::tracee::{Stopped, TraceError};
use migration::travel::image::{FamilyImage, SignalAction};

use super::Deputy;
use super::halt::still_running;
use super::state::{ShadowState, Thread};
use super::work::{Call, Work};
use crate::protocol::FileClass;
use crate::syscall::at_home::may_fail_with_eintr_on_stop;
use crate::syscall::marshal::PlacedCall;
use crate::syscall::rest::{has_pointer, needs_memory};

impl Deputy {
    /// Ends every call in progress, with its result if it has completed and otherwise with the kernel's restart code.
    /// From now on no call is executed and no signal is forwarded.
    ///
    /// The bodies must already be frozen.
    ///
    /// # Errors
    /// Fails if a thread does not stop.
    pub fn recall(&mut self) -> Result<(), TraceError> {
        self.recalled = true;
        let tids: Vec<u32> = self.threads.keys().copied().collect();
        let mut failure = None;
        for tid in tids {
            match self.recall_thread(tid) {
                // A dead thread's exit is reported separately, and it has no state to restore.
                Ok(()) | Err(TraceError::Died(_)) => {}
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Cancels a recall: calls are executed again, and the signals held in the meantime are delivered.
    pub fn cancel_recall(&mut self) {
        self.recalled = false;
        for (tid, held) in std::mem::take(&mut self.held_signals) {
            let Some(mut thread) = self.threads.remove(&tid) else { continue };
            for info in held {
                let signal = SigInfo::from_bytes(&info).map_or(0, |info| info.signo());
                let home = self.processes.get(&thread.pid);
                let action = home.and_then(|home| home.actions.get(&signal));
                if action.is_some_and(SignalAction::is_caught) {
                    self.forward_signal(&mut thread, tid, info);
                } else {
                    // Let home's kernel apply the default action. This fails only if the thread is dead.
                    let _ = signal::tgkill(thread.pid, tid, signal);
                }
            }
            self.threads.insert(tid, thread);
        }
        let tids: Vec<u32> = self.threads.keys().copied().collect();
        tids.into_iter().for_each(|tid| self.start_next_work(tid));
    }

    /// Describes the shadow threads that have no body thread in the image, and vice versa. The exit message of a body
    /// thread may still be in flight, and its shadow thread must exit too before the process can resume.
    #[must_use]
    pub fn unmatched_threads(&self, family: &FamilyImage) -> Vec<String> {
        // Skip processes that were just killed at home, which the image may still contain.
        let alive = family.processes.iter().filter(|process| self.is_alive(process.pid));
        let bodies: HashSet<u32> =
            alive.flat_map(|process| &process.threads).map(|thread| thread.tid).collect();
        let shadows = self.threads.iter().filter(|(tid, _)| !bodies.contains(tid));
        let shadows = shadows
            .map(|(tid, thread)| format!("thread {tid} of process {}: {}", thread.pid, thread.state.name()));
        let bodies = bodies.iter().filter(|tid| !self.threads.contains_key(tid));
        shadows.chain(bodies.map(|tid| format!("thread {tid}: unknown at home"))).collect()
    }

    /// Describes the shadow threads that are not parked after a recall, because an operation timed out. They cannot be
    /// released yet.
    #[must_use]
    pub fn unavailable_threads(&self) -> Vec<String> {
        let unavailable =
            self.threads.iter().filter(|(_, thread)| !matches!(thread.state, ShadowState::Parked(_)));
        unavailable
            .map(|(tid, thread)| format!("thread {tid} of process {}: {}", thread.pid, thread.state.name()))
            .collect()
    }

    /// Hands the parked threads of a process over to the caller, the leader first.
    pub fn take_threads(&mut self, pid: u32) -> Vec<ShadowThread> {
        let mut shadows = Vec::new();
        for (tid, thread) in self.threads.iter_mut().filter(|(_, thread)| thread.pid == pid) {
            if let ShadowState::Parked(task) = std::mem::replace(&mut thread.state, ShadowState::Lost) {
                shadows.push(ShadowThread { tid: *tid, task });
            }
        }
        shadows.sort_by_key(|shadow| (shadow.tid != pid, shadow.tid));
        shadows
    }

    /// Drops the forwarded signals that the captured image shows the body to have received.
    pub fn acknowledge_signals(&mut self, family: &FamilyImage) {
        for thread_image in family.processes.iter().flat_map(|process| &process.threads) {
            if let Some(thread) = self.threads.get_mut(&thread_image.tid) {
                thread.unacked_signals.retain(|(number, _)| *number > thread_image.signals);
            }
        }
    }

    /// Updates the deputies' signal masks and actions to match the captured family. The latest updates may have been
    /// lost in the migration, and the next guest does not resend them.
    pub fn sync_signal_state(&mut self, family: &FamilyImage) {
        let mut updated = Vec::new();
        for process in &family.processes {
            let Some(home) = self.processes.get(&process.pid) else { continue };
            let mut wanted = process.actions.clone();
            self.keep_ignored_trap(process.pid, &mut wanted);
            let wanted: BTreeMap<i32, SignalAction> = wanted.into_iter().collect();
            // The image omits default actions, and only home knows how children are reaped.
            let handled =
                home.actions.iter().filter(|(_, action)| action.handler != 0).map(|(signal, _)| signal);
            let signals: BTreeSet<i32> = handled.chain(wanted.keys()).copied().collect();
            let action = |actions: &BTreeMap<i32, SignalAction>, signal| {
                actions.get(&signal).copied().unwrap_or_default()
            };
            let differs = |signal: &i32| action(&home.actions, *signal) != action(&wanted, *signal);
            let changed = signals.into_iter().filter(differs);
            let changed: Vec<Work> =
                changed.map(|signal| Work::Action(signal, action(&wanted, signal))).collect();
            if let Some(leader) = self.threads.get_mut(&process.pid).filter(|_| !changed.is_empty()) {
                changed.into_iter().for_each(|work| leader.enqueue(work));
                updated.push(process.pid);
            }
            for thread_image in &process.threads {
                if let Some(thread) =
                    self.threads.get_mut(&thread_image.tid).filter(|thread| thread.mask != thread_image.mask)
                {
                    thread.enqueue(Work::Mask(thread_image.mask));
                    updated.push(thread_image.tid);
                }
            }
        }
        updated.into_iter().for_each(|tid| self.wake(tid));
    }

    /// Resends the unacknowledged signals to every body thread, for a family that resumes on the same guest.
    pub fn resend_all_signals(&mut self) {
        let tids: Vec<u32> = self.threads.keys().copied().collect();
        tids.into_iter().for_each(|tid| self.resend_signals(tid));
    }

    /// Replies that a call arrived too late and must be restarted, which its thread then does at home. If the recall is
    /// cancelled, the body may resend the call with the same sequence number before this reply arrives. It then gets
    /// this cached reply instead of an execution, because it will act on the reply and issue the call again.
    pub(super) fn reply_restart(&mut self, thread: &mut Thread, tid: u32, seq: u64) {
        self.reply(thread, tid, seq, RESTART_ALWAYS, FileClass::Other, Bytes::new());
    }

    pub(super) fn reject_late_call(&mut self, tid: u32, seq: u64) {
        let Some(mut thread) = self.threads.remove(&tid) else { return };
        self.reply_restart(&mut thread, tid, seq);
        self.threads.insert(tid, thread);
    }

    fn recall_thread(&mut self, tid: u32) -> Result<(), TraceError> {
        let Some(mut thread) = self.threads.remove(&tid) else { return Ok(()) };
        let queued = thread.queued();
        tracing::debug!(tid, ?queued, state = thread.state.name(), "recalling a shadow thread");
        let mut failure = None;
        let state = match std::mem::replace(&mut thread.state, ShadowState::Lost) {
            ShadowState::Parked(task) => {
                queued.into_iter().for_each(|seq| self.reply_restart(&mut thread, tid, seq));
                ShadowState::Parked(task)
            }
            ShadowState::Idle(task) => match self.interrupt_and_wait(&task) {
                Ok(Event::Exec) => self.on_exec(&thread, tid),
                Ok(event) => {
                    let task = task.stopped();
                    self.update_job_control(&mut thread, tid, event);
                    self.hold_if_signal(&task, event);
                    queued.into_iter().for_each(|seq| self.reply_restart(&mut thread, tid, seq));
                    thread.park(task)
                }
                Err(error) => {
                    failure = Some(error);
                    still_running(error, task, None)
                }
            },
            ShadowState::Calling(task, call) => match self.interrupt_and_wait(&task) {
                Ok(Event::Exec) => self.on_exec(&thread, tid),
                Ok(event) => {
                    let task = task.stopped();
                    self.update_job_control(&mut thread, tid, event);
                    let state = self.end_call(&mut thread, task, call, event);
                    queued.into_iter().for_each(|seq| self.reply_restart(&mut thread, tid, seq));
                    state
                }
                Err(error) => {
                    failure = Some(error);
                    still_running(error, task, Some(call))
                }
            },
            ending @ (ShadowState::Exiting(_) | ShadowState::Lost) => ending,
        };
        thread.state = state;
        self.threads.insert(tid, thread);
        self.start_next_work(tid);
        failure.map_or(Ok(()), Err)
    }

    fn end_call(&mut self, thread: &mut Thread, task: Stopped, mut call: Call, event: Event) -> ShadowState {
        if event != Event::Signal(libc::SIGTRAP) {
            call.record_deadline(thread.pid);
            thread.deadline = call.deadline.filter(|_| !call.has_expired);
            self.hold_if_signal(&task, event);
            if make_restartable_at_home(&task, &call).is_err() {
                return ShadowState::Lost;
            }
        }
        self.complete_call(thread, task, call)
    }

    /// If the thread stopped for delivery of a signal, holds the signal for the program at home, whether or not it has
    /// a handler.
    fn hold_if_signal(&mut self, task: &Stopped, event: Event) {
        if matches!(event, Event::Signal(_))
            && let Ok(info) = task.signal_info()
        {
            self.held_signals.entry(task.tid()).or_default().push(info.0.to_vec());
        }
    }
}

/// Adjusts the result of an interrupted call so that the program can restart it itself at home.
fn make_restartable_at_home(task: &Stopped, call: &Call) -> Result<(), TraceError> {
    let registers = task.registers()?;
    let points_to_slot =
        |placed: &PlacedCall| call.anchor.is_none() && has_pointer(call.nr.into(), &placed.args);
    let restart_code = match registers.rax.cast_signed() {
        // Only the recall interrupted the call. If a signal is delivered after all, it still fails with EINTR.
        INTERRUPTED if may_fail_with_eintr_on_stop(u64::from(call.nr)) => RESTART_WITHOUT_HANDLER,
        // The restart block points to a call buffer that is about to be unmapped.
        RESTART_BLOCK if needs_memory(call.nr.into()) && call.placed.as_ref().is_some_and(points_to_slot) => {
            RESTART_WITHOUT_HANDLER
        }
        _ => return Ok(()),
    };
    task.set_registers(&Registers { rax: restart_code.cast_unsigned(), ..registers })
}

const INTERRUPTED: i64 = -(libc::EINTR as i64);
