//! The requests of a family's bodies to the guest warden.

use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use machine::pid::HomePid;
use migration::travel::uffd_events::UffdEvents;

use crate::channels::protocol::ProcessFd;
use crate::protocol::FromBody;

/// A message for home, or a request to the guest warden.
#[derive(Debug)]
pub enum Effect {
    /// Open the QUIC stream that carries this thread's messages to home.
    OpenStream {
        /// PID of the thread's process.
        pid: HomePid,
        /// The body thread that needs the stream.
        tid: HomePid,
    },
    /// Send a message to the shadow thread with the same TID.
    Send {
        /// The sending body thread.
        tid: HomePid,
        /// The message for home.
        message: FromBody,
        /// Raw payload that follows the message in the frame.
        tail: Bytes,
    },
    /// Start reading seccomp notifications from the listener of a process, which its descendants use too.
    WatchSeccomp(Rc<OwnedFd>),
    /// Start reading the userfaultfd events of a process.
    WatchUffd {
        /// The process whose page faults are to be served.
        pid: HomePid,
        /// The reader of the process's userfaultfd.
        uffd_events: Arc<UffdEvents>,
    },
    /// Ask home for pages of a mapping.
    FetchPages {
        /// The process that lacks the pages.
        pid: HomePid,
        /// Address of the first page to fetch.
        start: u64,
        /// The number of pages to fetch.
        pages: u32,
        /// Also ask for the keys of all mappings of the process, with this request number.
        describe: Option<u64>,
    },
    /// Request a direct channel for this descriptor from home.
    RequestChannel(ProcessFd),
    /// Ask home to take the family back.
    ComeHome {
        /// The call, or the use of a call, that requires the program to be at home.
        reason: String,
        /// Whether that is a use of shared memory that has stayed at home.
        is_for_home_shared: bool,
    },
    /// Ask home for promises about a path.
    LookUpFile(file_cache::Lookup),
    /// Let home close files that it holds for this guest.
    ReleaseFiles(Vec<file_cache::FileId>),
    /// A thread has exited here. Close its stream after its last messages.
    ThreadExited {
        /// The thread that has exited.
        tid: HomePid,
    },
    /// A process has exited here.
    ProcessExited {
        /// The process that has exited.
        pid: HomePid,
    },
}

impl Effect {
    /// Returns the thread whose stream carries it, if any.
    pub(super) fn stream(&self) -> Option<HomePid> {
        match *self {
            Effect::OpenStream { tid, .. } | Effect::Send { tid, .. } | Effect::ThreadExited { tid } => {
                Some(tid)
            }
            _ => None,
        }
    }
}
