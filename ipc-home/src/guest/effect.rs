//! The outputs of the guest's state machine.

use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use migration::travel::uffd_events::UffdEvents;

use crate::channels::protocol::Descriptor;
use crate::protocol::FromBody;

/// A message for home, or a request to the guest warden.
#[derive(Debug)]
pub enum Effect {
    /// Open a stream for this thread.
    Attach {
        /// PID of the thread's process.
        pid: u32,
        /// The thread.
        tid: u32,
    },
    /// Send a message to the shadow thread with the same TID.
    Send {
        /// The sending body thread.
        tid: u32,
        /// The message.
        message: FromBody,
        /// Raw payload that follows the message in the frame.
        tail: Bytes,
    },
    /// Start reading seccomp notifications from this listener.
    Listen {
        /// The process that the listener was created for. Its descendants use it too.
        pid: u32,
        /// The seccomp listener.
        listener: Rc<OwnedFd>,
    },
    /// Start reading the userfaultfd events of a process.
    Serve {
        /// The process.
        pid: u32,
        /// The event source.
        uffd_events: Arc<UffdEvents>,
    },
    /// Ask home for pages of a mapping.
    Fetch {
        /// The process.
        pid: u32,
        /// First byte.
        start: u64,
        /// The number of pages.
        pages: u32,
    },
    /// Request a direct channel for this descriptor from home.
    RequestChannel(Descriptor),
    /// Ask home to take the family back.
    ComeHome {
        /// The call, or the use of a call, that requires the program to be at home.
        reason: String,
    },
    /// A thread has exited here. Close its stream after its last messages.
    ThreadExited {
        /// The thread that has exited.
        tid: u32,
    },
    /// A process has exited here.
    ProcessExited {
        /// The process that has exited.
        pid: u32,
    },
}
