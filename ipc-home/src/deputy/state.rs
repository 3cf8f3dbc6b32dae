//! The data types of deputies: the state and work queue of each shadow thread, and the outputs for the warden.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::time::Instant;

use bytes::Bytes;
use handoff::replies::ReplyCache;
use machine::sys::ptrace::Registers;
use migration::process::deadline::Deadline;
use migration::process::tracee::{Running, Stopped, TraceError};
use migration::travel::image::SignalAction;

use super::freeing::Freeing;
use super::slots::Slots;
use super::work::{Call, Work};
use crate::channels::protocol::Descriptor;
use crate::protocol::ToBody;

/// Home's state for one process of the family.
#[derive(Debug)]
pub struct DeputyProcess {
    /// `/proc/PID/mem`.
    pub memory: File,
    /// The program's signal actions by signal number. Missing signals have the default action.
    pub actions: BTreeMap<i32, SignalAction>,
    /// Call buffers of the process's shadow threads.
    pub(super) slots: Slots,
    /// Pages that the deputy has mapped at the program's own addresses for anchored buffers.
    pub anchored: BTreeSet<u64>,
    /// Memory that has migrated with the body and is still to be freed here.
    pub(super) freeing: Freeing,
    /// The body is a `vfork` child that has not called exec yet, so it cannot come home.
    pub(super) is_vfork_child: bool,
}

/// The state of a shadow thread.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost every forwarded call an allocation")]
pub enum ShadowState {
    /// In a ptrace stop at homing's injected code, ready for work.
    Parked(Stopped),
    /// Sleeping in pause(2), where it can receive signals.
    Idle(Running),
    /// Executing a call.
    Calling(Running, Call),
    /// Executing exit(2). A stop that was requested earlier must not hold it up.
    Exiting(Running),
    /// Dead, dying or unresponsive. Its next event is reported separately.
    Lost,
}

impl ShadowState {
    /// Returns a name for logs. It omits the call's data, which must not be logged.
    pub(super) fn name(&self) -> &'static str {
        match self {
            ShadowState::Parked(_) => "parked",
            ShadowState::Idle(_) => "idle",
            ShadowState::Calling(_, call) => crate::syscall::name(call.nr),
            ShadowState::Exiting(_) => "exiting",
            ShadowState::Lost => "lost",
        }
    }
}

/// A shadow thread.
#[derive(Debug)]
pub(super) struct Thread {
    pub(super) pid: u32,
    /// Index of the thread's call buffer, which is mapped on first use.
    pub(super) slot: u32,
    pub(super) slot_mapped: bool,
    /// The body thread's signal mask.
    pub(super) mask: u64,
    pub(super) state: ShadowState,
    /// Cached registers that no call changes, such as the segment registers. Read before the first call.
    base_registers: Option<Registers>,
    pub(super) queue: VecDeque<Work>,
    /// PID and mapping list of a body, sent by the guest for the next call that completes.
    pub(super) mappings: Option<(u32, Bytes)>,
    /// The last reply, for a body thread that resends its call.
    pub(super) replies: ReplyCache<(ToBody, Bytes)>,
    /// The thread has made no call since the freeze, so the restart block of the interrupted call is still valid.
    pub(super) has_restart_block: bool,
    /// The deadline of the call that the last freeze or recall has interrupted, until the next call.
    pub(super) deadline: Option<Deadline>,
    /// The body was killed by a signal, and the deputy is being killed by the same one.
    pub(super) is_dying: bool,
    /// Number of signals forwarded so far, which is also the sequence number of the last one.
    pub(super) signals: u64,
    /// Forwarded signals that the body has not acknowledged yet.
    pub(super) unacked_signals: VecDeque<(u64, Vec<u8>)>,
    /// Sequence number of a queued call that the body sent before it acknowledged a signal.
    pub(super) crossed_call: Option<u64>,
    /// The idle thread has been interrupted because it has work.
    pub(super) wake_requested: bool,
    /// The thread has been interrupted in order to abort its call.
    pub(super) aborting_call: bool,
    /// The thread is stopped by job control, and the body has been notified.
    pub(super) job_stopped: bool,
    pub(super) parked_at: Instant,
}

/// An output of the deputy: a message for the body or an event for the warden.
#[derive(Debug)]
pub enum Effect {
    /// Send a message to the body thread with the same TID.
    Send {
        /// The body thread.
        tid: u32,
        /// The message.
        message: ToBody,
        /// Raw payload that follows the message in the frame.
        tail: Bytes,
    },
    /// A process has mapped a file.
    Mapped {
        /// The process.
        pid: u32,
    },
    /// A process is blocked before a fork until the warden has brought the family home.
    Fork {
        /// The process.
        pid: u32,
    },
    /// This thread has opened a file. The reply to its call follows.
    Opened(u32, Descriptor),
    /// A thread has a new program image; nothing of it has run yet.
    Exec {
        /// The process, and from now on the thread's id.
        pid: u32,
        /// The thread.
        task: Stopped,
    },
    /// A thread of the family has exited at home. Messages for it are dropped.
    ThreadExited {
        /// The thread that has exited.
        tid: u32,
    },
    /// A process of the family has exited at home.
    ProcessExited {
        /// The process that has exited.
        pid: u32,
    },
}

impl Thread {
    pub(super) fn new(pid: u32, slot: u32, mask: u64, state: ShadowState) -> Thread {
        Thread {
            pid,
            slot,
            slot_mapped: true,
            mask,
            state,
            base_registers: None,
            queue: VecDeque::new(),
            mappings: None,
            replies: ReplyCache::default(),
            has_restart_block: false,
            deadline: None,
            is_dying: false,
            signals: 0,
            unacked_signals: VecDeque::new(),
            crossed_call: None,
            wake_requested: false,
            aborting_call: false,
            job_stopped: false,
            parked_at: Instant::now(),
        }
    }

    /// Appends work to the queue. Updates are coalesced and the queue is bounded, because a program can change its
    /// signal actions faster than home applies them, and the guest is not trusted.
    pub(super) fn enqueue(&mut self, work: Work) {
        let after_last_call = self.queue.iter().rposition(Work::is_call).map_or(0, |at| at + 1);
        let replaced = (after_last_call..self.queue.len()).find(|at| self.queue[*at].is_replaced_by(&work));
        match replaced {
            Some(at) => self.queue[at] = work,
            None if self.queue.len() < QUEUE_MAX => self.queue.push_back(work),
            None => tracing::warn!(
                work = work.name(),
                "a shadow thread's work queue is full; dropping the work item"
            ),
        }
    }

    /// Returns whether few enough signals are unacknowledged to forward more. Otherwise they stay pending in home's
    /// kernel, which merges identical ones.
    pub(super) fn can_forward_signals(&self) -> bool {
        self.unacked_signals.len() < UNACKED_SIGNALS_MAX
    }

    /// Records that the body has received the signals up to `number`. A call that is still queued was sent before
    /// that and must not start, because nothing would interrupt it for those signals.
    pub(super) fn acknowledge_signals(&mut self, number: u64) {
        if self.unacked_signals.front().is_some_and(|(sent, _)| *sent <= number) {
            self.crossed_call = self.queue.iter().rev().find_map(Work::call).map(|(seq, ..)| seq);
        }
        self.unacked_signals.retain(|(sent, _)| *sent > number);
    }

    pub(super) fn park(&mut self, task: Stopped) -> ShadowState {
        self.parked_at = Instant::now();
        // A requested stop may still arrive during the thread's next work, where it is ignored. Keeping the flag set
        // would prevent the thread from ever being interrupted again.
        self.wake_requested = false;
        ShadowState::Parked(task)
    }

    /// Returns the registers that calls do not change. They are cached to save one ptrace call per forwarded call.
    pub(super) fn base_registers(&mut self, task: &Stopped) -> Result<Registers, TraceError> {
        if let Some(base) = self.base_registers {
            return Ok(base);
        }
        let base = task.registers()?;
        self.base_registers = Some(base);
        Ok(base)
    }

    /// Returns the sequence numbers of the queued calls.
    pub(super) fn queued(&self) -> Vec<u64> {
        self.queue
            .iter()
            .filter_map(|work| match work {
                Work::Call { seq, .. } | Work::MapFile { seq, .. } | Work::Exec { seq, .. } => Some(*seq),
                _ => None,
            })
            .collect()
    }

    /// Aborts the call in progress because a later call has arrived, which means that the guest's `Interrupt` was lost
    /// in a migration.
    pub(super) fn abandon_call(&mut self) {
        if let (ShadowState::Calling(task, _), false) = (&self.state, self.aborting_call) {
            self.aborting_call = task.interrupt().is_ok();
        }
    }

    /// Returns whether the call with this sequence number is executing or queued.
    pub(super) fn has_call(&self, seq: u64) -> bool {
        matches!(&self.state, ShadowState::Calling(_, call) if call.seq == seq)
            || self.queue.iter().any(|work| work.call().is_some_and(|(queued, ..)| queued == seq))
    }

    /// Records that the process is no longer stopped by job control, and notifies the body.
    pub(super) fn on_continued(&mut self, effects: &mut VecDeque<Effect>, tid: u32) {
        if std::mem::take(&mut self.job_stopped) {
            effects.push_back(Effect::Send { tid, message: ToBody::Continue, tail: Bytes::new() });
        }
    }
}

/// Maximum length of a work queue. It has space for a call, all mask and action updates before and after it, and some
/// exits.
const QUEUE_MAX: usize = 256;

/// Maximum number of forwarded signals that the body has not acknowledged.
const UNACKED_SIGNALS_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_work_queue_is_bounded() {
        let action = |handler| SignalAction { handler, ..SignalAction::default() };
        let mut thread = Thread::new(7, 0, 0, ShadowState::Lost);
        for round in 0..10_000 {
            thread.enqueue(Work::Mask(round));
            thread.enqueue(Work::Action(10, action(round)));
            thread.enqueue(Work::Action(12, action(round)));
        }
        assert_eq!(thread.queue.len(), 3);
        assert!(matches!(thread.queue[0], Work::Mask(9_999)));
        assert!(matches!(&thread.queue[2], Work::Action(12, last) if last.handler == 9_999));
        thread.enqueue(Work::MapFile { seq: 1, args: [0; 6] });
        // An update queued before a call is not replaced by one queued after it.
        thread.enqueue(Work::Mask(1));
        assert_eq!(thread.queue.len(), 5);
        (0..10_000).for_each(|seq| thread.enqueue(Work::MapFile { seq, args: [0; 6] }));
        assert_eq!(thread.queue.len(), QUEUE_MAX);
    }
}
