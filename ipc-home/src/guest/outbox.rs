//! The queue of messages for home and of requests to the guest warden.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use file_cache::{DescriptorChange, WriteLogs};
use machine::pid::HomePid;
use migration::travel::uffd_events::UffdEvents;

use crate::channels::protocol::ProcessFd;
use crate::protocol::FromBody;
use crate::traffic::Counter;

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
    /// Start reading seccomp notifications from this listener.
    WatchSeccomp {
        /// The process that the listener was created for. Its descendants use it too.
        pid: HomePid,
        /// The seccomp listener.
        listener: Rc<OwnedFd>,
    },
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

/// A page that a process lacks, and that has yet to be looked up in the page store or requested from home.
#[derive(Debug)]
pub(super) struct MissingPage {
    pub(super) pid: HomePid,
    pub(super) page: u64,
    /// The pages around it that a fetch would bring. They are recorded as a pending fetch.
    pub(super) block: Range<u64>,
}

/// A reason for holding back the messages of a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hold {
    DirectChannels,
    /// Home must first receive changes to descriptors, which travel on the leader's stream.
    DescriptorChanges,
}

/// The queue of messages for home and requests that the guest warden has yet to handle, and its statistics on system
/// calls.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    effects: VecDeque<Effect>,
    pub(super) missing_pages: VecDeque<MissingPage>,
    /// The effects of threads whose messages are held back, by TID.
    held: BTreeMap<HomePid, (BTreeSet<Hold>, Vec<Effect>)>,
    /// The writes that the guest has completed ahead of home. They precede each later message of their thread.
    pub(super) writes: WriteLogs,
    /// The page fetches that wait for the writes of their process, which may be to the mapped file.
    fetches_after_writes: Vec<(HomePid, Effect)>,
    /// The number of calls forwarded home.
    pub(super) forwarded_calls: u64,
    /// The number of calls that were answered here and have not been reported to home.
    unreported_cached_calls: u64,
    /// The thread that has made the last of them.
    pub(super) last_cached_caller: Option<HomePid>,
    /// The payload bytes of the forwarded calls and their replies.
    pub(super) forwarded_bytes: u64,
    /// The part of `forwarded_bytes` that was sent to home.
    pub(super) sent_payload: Counter,
    /// The number of calls that failed because the program could not come home, by reason.
    pub(super) refused_calls: BTreeMap<&'static str, u64>,
    /// A request to come home has been sent since the family last started running.
    pub(super) has_requested_recall: bool,
}

impl Outbox {
    pub(super) fn push(&mut self, effect: Effect) {
        match &effect {
            Effect::Send { tid, message, .. } => {
                self.writes.flush(*tid, Instant::now());
                self.end_grants_before(*tid, message);
            }
            &Effect::FetchPages { pid, .. } if !self.writes.is_confirmed(pid) => {
                self.writes.flush(pid, Instant::now());
                return self.fetches_after_writes.push((pid, effect));
            }
            Effect::ThreadExited { tid } => {
                self.writes.flush(*tid, Instant::now());
                self.writes.remove_thread(*tid);
            }
            _ => {}
        }
        self.queue_write_batches();
        self.effects.push_back(effect);
    }

    /// Ends the grants whose conditions a message could change.
    fn end_grants_before(&mut self, tid: HomePid, message: &FromBody) {
        match message {
            FromBody::Call { request, .. }
                if matches!(request.nr.into(), libc::SYS_write | libc::SYS_read) => {}
            FromBody::DescriptorChange(DescriptorChange::Seek(..) | DescriptorChange::Close(_))
            | FromBody::ReadAhead(..)
            | FromBody::RequestSnapshot(_)
            | FromBody::LocalOpen(_)
            | FromBody::RequestDescriptorTable
            | FromBody::RenewContact(_)
            | FromBody::CachedCalls(_) => {}
            // The file may be one that another process has a grant for.
            FromBody::MapFile { args, .. } if args[3] & libc::MAP_SHARED as u64 != 0 => {
                self.writes.end_all_grants()
            }
            _ => self.writes.end_grants(tid),
        }
    }

    fn queue_write_batches(&mut self) {
        while let Some((tid, batch, data)) = self.writes.next_batch() {
            self.count_payload(data.len());
            self.effects.push_back(Effect::Send { tid, message: FromBody::Write(batch), tail: data.into() });
        }
    }

    fn count_payload(&mut self, bytes: usize) {
        self.forwarded_bytes += bytes as u64;
        self.sent_payload.add(bytes as u64);
    }

    /// Queues a message for the thread's shadow thread.
    pub(super) fn send(&mut self, tid: HomePid, message: FromBody) {
        self.push(Effect::Send { tid, message, tail: Bytes::new() });
    }

    /// Queues a message for the thread's shadow thread, with a raw payload that follows it in the frame.
    pub(super) fn send_with_tail(&mut self, tid: HomePid, message: FromBody, tail: Bytes) {
        self.count_payload(tail.len());
        self.push(Effect::Send { tid, message, tail });
    }

    /// Counts a call that was answered here.
    pub(super) fn count_cached_call(&mut self, tid: HomePid) {
        self.unreported_cached_calls += 1;
        self.last_cached_caller = Some(tid);
        if self.unreported_cached_calls == UNREPORTED_CALLS_MAX {
            self.report_cached_calls(tid);
        }
    }

    pub(super) fn report_cached_calls(&mut self, tid: HomePid) {
        if self.unreported_cached_calls > 0 {
            let count = std::mem::take(&mut self.unreported_cached_calls);
            self.send(tid, FromBody::CachedCalls(count));
        }
    }

    /// Sends the request to come home, unless one was already sent. Only the first reason is reported.
    pub(super) fn request_come_home(&mut self, reason: String) {
        if !std::mem::replace(&mut self.has_requested_recall, true) {
            self.push(Effect::ComeHome { reason });
        }
    }

    /// Holds back the thread's messages, including those already queued, until [`Outbox::release_messages`].
    pub(super) fn hold_messages(&mut self, tid: HomePid, reason: Hold) {
        self.held.entry(tid).or_default().0.insert(reason);
    }

    /// Puts the thread's held messages at the front of the queue, unless they are held for another reason too.
    pub(super) fn release_messages(&mut self, tid: HomePid, reason: Hold) {
        let Some((reasons, held)) = self.held.get_mut(&tid) else { return };
        reasons.remove(&reason);
        if reasons.is_empty() {
            held.drain(..).rev().for_each(|effect| self.effects.push_front(effect));
            self.held.remove(&tid);
        }
    }

    /// Returns the next effect that is not held back.
    pub(super) fn pop(&mut self) -> Option<Effect> {
        self.queue_write_batches();
        let due = self.fetches_after_writes.extract_if(.., |(pid, _)| self.writes.is_confirmed(*pid));
        self.effects.extend(due.map(|(_, fetch)| fetch));
        loop {
            let effect = self.effects.pop_front()?;
            let (Effect::OpenStream { tid, .. } | Effect::Send { tid, .. } | Effect::ThreadExited { tid }) =
                effect
            else {
                return Some(effect);
            };
            let Some((_, held)) = self.held.get_mut(&tid) else { return Some(effect) };
            held.push(effect);
        }
    }
}

/// Number of calls answered here after which they are reported even without a forwarded call.
const UNREPORTED_CALLS_MAX: u64 = 1024;
