//! What comes of what happens to bodies.

use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use migration::travel::reports::Reports;

use crate::protocol::FromBody;
use crate::ways::protocol::Descriptor;

/// What there is to tell home, or to do for the warden.
#[derive(Debug)]
pub enum Effect {
    /// Open a stream for this thread.
    Attach {
        /// Its process.
        pid: u32,
        /// The thread.
        tid: u32,
    },
    /// To the shadow thread of the same id.
    Send {
        /// The body thread that says it.
        tid: u32,
        /// The message.
        message: FromBody,
        /// The frame's tail.
        tail: Bytes,
    },
    /// Read notifications from here.
    Listen {
        /// The process that it came with; its descendants use it too.
        pid: u32,
        /// The listener.
        listener: Rc<OwnedFd>,
    },
    /// Hear what the kernel reports about a process's memory.
    Serve {
        /// The process.
        pid: u32,
        /// The reports.
        reports: Arc<Reports>,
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
    /// Ask home for a direct way.
    Wish(Descriptor),
    /// Ask home to take the family back.
    ComeHome {
        /// What the program needs home for: a call, or a use of one.
        what: String,
    },
    /// A thread has ended here: its stream ends behind its last words.
    Silent {
        /// The thread that has ended.
        tid: u32,
    },
    /// A process has ended here.
    Gone {
        /// The process that has ended.
        pid: u32,
    },
}
