//! The outputs of the deputies: messages for the bodies, and events for the warden.

use std::collections::VecDeque;

use bytes::Bytes;
use machine::pid::LocalPid;
use machine::sys::Errno;
use machine::sys::wait::Event;
use migration::process::tracee::Stopped;

use super::Attachable;
use crate::channels::protocol::ProcessFd;
use crate::protocol::ToBody;

/// The deputy's messages and events that the home warden has not fetched yet.
pub(crate) type Effects = VecDeque<Effect>;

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
        /// The possible attachments, which only the first reply to a call can have.
        attachable: Option<Attachable>,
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
    /// A process repeats an `execve` until the warden has brought the family home.
    RecallForExec,
    /// Signals keep a thread's call from being executed.
    Starved(super::Starvation),
    /// A confined call cannot be executed, because no descriptor is free for its pin. It is repeated until the family ends.
    OutOfDescriptors,
    /// This thread has opened a file. The reply to its call follows.
    FileOpened(LocalPid, ProcessFd),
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

impl Effect {
    /// Returns the effect that sends a message without a payload to a body thread.
    pub(super) fn message(tid: LocalPid, message: ToBody) -> Effect {
        Effect::SendToBody { tid, message, tail: Bytes::new(), attachable: None }
    }
}
