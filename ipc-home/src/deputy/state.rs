//! Home's records of the processes and threads of a family, and the outputs for the warden.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use machine::pid::LocalPid;
use machine::sys::Errno;
use machine::sys::wait::Event;
use migration::process::tracee::Stopped;
use migration::travel::image::SignalAction;

use super::calls::ThreadCalls;
use super::calls::execute::CallExecutor;
use super::calls::in_warden::WardenExecutor;
use super::home_shared::HomeSharedRanges;
use super::ptrace::{DeputyMemory, RobustList, Shadow};
use super::signals::ForwardedSignals;
use crate::channels::protocol::ProcessFd;
use crate::protocol::ToBody;

/// A program's signal actions by signal number. Missing signals have the default action.
pub(super) type SignalActions = BTreeMap<i32, SignalAction>;

/// Home's state for one process of the family.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) memory: DeputyMemory,
    pub(super) home_shared: HomeSharedRanges,
    pub(super) actions: SignalActions,
    /// The body is a `vfork` child that has not called exec yet, so it cannot come home.
    pub(super) is_vfork_child: bool,
    pub(super) in_warden: WardenExecutor,
}

impl Process {
    pub(super) fn new(
        memory: DeputyMemory,
        home_shared: HomeSharedRanges,
        actions: SignalActions,
        is_vfork_child: bool,
    ) -> Process {
        Process { memory, home_shared, actions, is_vfork_child, in_warden: WardenExecutor::default() }
    }
}

/// Home's state for one thread of the family.
#[derive(Debug)]
pub(super) struct Thread {
    pub(super) pid: LocalPid,
    pub(super) calls: ThreadCalls,
    pub(super) signals: ForwardedSignals,
    pub(super) shadow: Shadow,
    pub(super) robust_list: RobustList,
    /// The PID of a body and its `/proc/PID/maps` text, which the guest sends ahead of a call that may open that file.
    pub(super) body_maps_text: Option<(LocalPid, Bytes)>,
}

impl Thread {
    pub(super) fn new(pid: LocalPid, shadow: Shadow) -> Thread {
        let (calls, signals) = (ThreadCalls::new(shadow.tid), ForwardedSignals::new(shadow.tid));
        Thread { pid, calls, signals, shadow, robust_list: RobustList::default(), body_maps_text: None }
    }

    /// Returns whether the call with this sequence number is executing or queued.
    pub(super) fn has_call(&self, seq: u64) -> bool {
        self.is_executing(seq) || self.calls.is_queued(seq)
    }

    fn is_executing(&self, seq: u64) -> bool {
        self.shadow.current_call().is_some_and(|call| call.seq == seq)
            || self.shadow.current_access() == Some(seq)
    }

    /// Aborts a call that was in progress during a migration, because a signal handler is about to run on the guest.
    pub(super) fn abort_call(&mut self, effects: &mut Effects, seq: u64) {
        if self.calls.resend_reply(effects, seq) {
            return;
        }
        if self.is_executing(seq) {
            self.shadow.abort();
        } else {
            self.calls.cancel(effects, seq);
        }
    }

    /// Records that the body has received the signals up to `number`. A call that is still queued was sent before
    /// that and must not start, because nothing would interrupt it for those signals.
    pub(super) fn acknowledge_signals(&mut self, number: u64) {
        if self.signals.acknowledge(number) {
            self.calls.note_signal_race();
        }
    }

    /// Returns whether the body made this call before it received a signal that home had already forwarded.
    pub(super) fn call_raced_with_signal(&self, seq: u64) -> bool {
        self.calls.signal_raced_call_seq == Some(seq) || !self.signals.unacked.is_empty()
    }

    /// Describes the thread and its state, for logs and error messages.
    pub(super) fn describe(&self) -> String {
        format!("thread {} of process {}: {}", self.shadow.tid, self.pid, self.shadow.state_name())
    }
}

/// The deputy's messages and events that the home warden has not fetched yet.
pub(super) type Effects = VecDeque<Effect>;

/// An output of the deputy: a message for the body or an event for the warden.
#[derive(Debug)]
pub enum Effect {
    /// Send a message to the body thread with the same TID.
    SendToBody {
        /// The body thread that receives the message.
        tid: LocalPid,
        /// The reply, signal or job control message to send.
        message: ToBody,
        /// Raw payload that follows the message in the frame.
        tail: Bytes,
    },
    /// A process has mapped a file.
    FileMapped {
        /// The process that has called `mmap`.
        pid: LocalPid,
    },
    /// A process is blocked before a fork until the warden has brought the family home.
    RecallForFork {
        /// The process that is about to fork.
        pid: LocalPid,
    },
    /// This thread has opened a file. The reply to its call follows.
    FileOpened(LocalPid, ProcessFd),
    /// This thread has opened or truncated a descriptor that may get a snapshot. The reply to its call follows.
    SnapshotPossible(LocalPid, i32),
    /// A call has failed that the guest has already completed. The process waits for
    /// [`Deputy::exit_after_late_failure`](super::Deputy::exit_after_late_failure).
    LateFailure {
        /// The process that has made the call.
        pid: LocalPid,
        /// The call, such as "write to descriptor 3".
        call: String,
        /// Its error.
        errno: Errno,
    },
    /// A thread has a new program image; nothing of it has run yet.
    Exec {
        /// The PID of the process, which is now also the TID of its only thread.
        pid: LocalPid,
        /// The thread that has called exec, in its ptrace stop.
        task: Stopped,
    },
    /// A process that the warden has resumed after [`Effect::Exec`] has stopped again.
    StopAfterExec {
        /// The PID of the process.
        pid: LocalPid,
        /// The kind of stop.
        event: Event,
    },
    /// A thread of the family has exited at home. Messages for it are dropped.
    ThreadExited {
        /// The thread that has exited.
        tid: LocalPid,
    },
    /// A process of the family has exited at home.
    ProcessExited {
        /// The process that has exited.
        pid: LocalPid,
    },
    /// A task that belongs to no deputy has exited, such as a process whose new program is being sent to the guest.
    OtherTraceeExited {
        /// The ID that the task had.
        tid: LocalPid,
    },
}
