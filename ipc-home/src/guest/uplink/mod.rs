//! Everything that a family's bodies send home, and the order in which it takes effect there.
//!
//! The guest completes some calls before home knows of them: opens, reads, seeks, `dup2` and closes from the
//! [file cache](file_cache), and writes with a grant. The [`FdTable`] has the descriptors that it serves, and the
//! [`DeferredLog`] the effects that home has not confirmed. The [`Outbox`] only queues.
//!
//! # Guarantees
//!
//! [`Uplink::barrier`] precedes each way in which a program can reach the world outside the guest.
//!
//! | before | home has |
//! |---|---|
//! | it executes a call, mapping, clone or `execve` of any thread | all earlier writes, opens, `dup2` calls and closes of the process, and the offset of each descriptor that the call can use |
//! | it handles any other message of a thread, such as its exit or a remote access | all earlier writes of the process |
//! | it reads a page of a mapped file | all earlier writes of the process |
//! | a process uses a direct channel | all its earlier writes |
//! | a frozen family leaves | everything, and the guest serves no descriptor |
//!
//! A thread's messages share a stream, so they need no confirmation to stay in order. Only a process with one thread gets
//! grants. Changes of descriptors travel on the leader's stream. Whatever takes another path waits for home's confirmation.
//! Home confirms a write when it is in the file, but a change as soon as it is queued ahead of the process's next call.
//!
//! Nothing here accesses a body, so that a model test can drive all of it.

mod changes;
mod counters;
mod log;
mod outbox;
mod read_ahead;
mod statistics;
mod table;

pub use outbox::Effect;
pub(crate) use table::ThreadCall;

use std::time::Instant;

use bytes::Bytes;
use file_cache::Answer;
use machine::pid::HomePid;

use self::log::DeferredLog;
use self::outbox::{Hold, Outbox};
use self::statistics::CallStatistics;
use self::table::FdTable;
use crate::guest::calls::replies::is_interruption;
use crate::protocol::{FromBody, ToBody};
use crate::store::FamilyStore;

/// The way home of one family.
#[derive(Debug, Default)]
pub(crate) struct Uplink {
    /// Its methods are followed by [`Uplink::barrier`] or [`Uplink::pop`], which log the changes that they have made.
    pub(crate) descriptors: FdTable,
    pub(crate) log: DeferredLog,
    pub(crate) statistics: CallStatistics,
    outbox: Outbox,
    /// A request to come home has been sent since the family last started running.
    pub(crate) has_requested_recall: bool,
    /// Selects the barriers that a test leaves out.
    #[cfg(test)]
    is_barrier_missing: Option<fn(Barrier<'_>) -> bool>,
}

/// A point that deferred effects must not pass.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Barrier<'a> {
    /// A message of this thread.
    Message(HomePid, &'a FromBody),
    /// A page fetch of this process.
    PageFetch(HomePid),
    /// A call of a process whose family has direct channels.
    Channel(HomePid),
    Freeze,
}

impl Uplink {
    /// Sends what must precede `barrier`, and returns whether the caller may go on. If not, it tries again after the next
    /// message from home. A message may always go on, because the outbox keeps it back for as long as necessary.
    pub(crate) fn barrier(&mut self, barrier: Barrier<'_>) -> bool {
        #[cfg(test)]
        if self.is_barrier_missing.is_some_and(|is_missing| is_missing(barrier)) {
            return true;
        }
        match barrier {
            Barrier::Message(tid, message) => self.descriptors.before_message(tid, message),
            Barrier::Freeze => self.descriptors.give_back_all(),
            Barrier::PageFetch(_) | Barrier::Channel(_) => {}
        }
        self.log_changes();
        self.log.barrier(barrier, &mut self.outbox)
    }

    fn log_changes(&mut self) {
        while let Some(output) = self.descriptors.next_output() {
            self.log.add(output, &mut self.outbox);
        }
    }

    /// Opens the stream of a new thread.
    pub(crate) fn open_stream(&mut self, pid: HomePid, tid: HomePid) {
        self.descriptors.add_thread(pid, tid);
        self.log.add_thread(pid, tid);
        self.outbox.push(Effect::OpenStream { pid, tid });
    }

    /// Closes the stream of a thread that has exited, after its last messages.
    pub(crate) fn close_stream(&mut self, tid: HomePid) {
        self.log_changes();
        self.descriptors.remove_thread(tid);
        self.log.remove_thread(tid, &mut self.outbox);
        self.outbox.push(Effect::ThreadExited { tid });
    }

    /// Queues a message for the thread's shadow thread.
    pub(crate) fn send(&mut self, tid: HomePid, message: FromBody) {
        self.send_with_tail(tid, message, Bytes::new());
    }

    /// Like [`Uplink::send`], with a raw payload that follows the message in its frame.
    pub(crate) fn send_with_tail(&mut self, tid: HomePid, message: FromBody, tail: Bytes) {
        self.barrier(Barrier::Message(tid, &message));
        self.outbox.push(Effect::Send { tid, message, tail });
    }

    /// Queues a request for pages of a mapped file.
    pub(crate) fn fetch_pages(&mut self, pid: HomePid, start: u64, pages: u32, describe: Option<u64>) {
        let fetch = Effect::FetchPages { pid, start, pages, describe };
        if self.barrier(Barrier::PageFetch(pid)) {
            self.outbox.push(fetch);
        } else {
            self.log.postpone_fetch(pid, fetch);
        }
    }

    /// Queues a request to the guest warden that depends on no deferred effect.
    pub(crate) fn request(&mut self, effect: Effect) {
        self.outbox.push(effect);
    }

    /// Sends the request to come home, unless one was already sent. Only the first reason is reported.
    pub(crate) fn request_come_home(&mut self, reason: String) {
        if !std::mem::replace(&mut self.has_requested_recall, true) {
            self.request(Effect::ComeHome { reason });
        }
    }

    /// Holds back a thread's messages, including those already queued, until [`Uplink::release_for_channels`].
    pub(crate) fn hold_for_channels(&mut self, tid: HomePid) {
        self.outbox.hold_messages(tid, Hold::DirectChannels);
    }

    pub(crate) fn release_for_channels(&mut self, tid: HomePid) {
        self.outbox.release_messages(tid, Hold::DirectChannels);
    }

    /// Applies a call that the descriptor table has answered.
    pub(crate) fn on_answered(&mut self, call: ThreadCall<'_>, answer: &Answer, now: Instant) {
        self.count_cached_call(call.tid);
        if self.descriptors.on_answered(call, answer, &mut self.log.writes, now) {
            self.report_cached_calls(call.tid);
        }
        self.log_changes();
    }

    /// Sends what home needs for a call that the descriptor table has not answered, and asks for the missing promises.
    pub(crate) fn on_unanswered(&mut self, call: ThreadCall<'_>, now: Instant) {
        self.descriptors.cache.on_unanswered(call.tid, call.decoded, now);
        self.log_changes();
    }

    /// Counts a call that was answered here.
    pub(crate) fn count_cached_call(&mut self, tid: HomePid) {
        if self.statistics.count_cached_call(tid) {
            self.report_cached_calls(tid);
        }
    }

    pub(crate) fn report_cached_calls(&mut self, tid: HomePid) {
        if let Some(count) = self.statistics.take_cached_calls() {
            self.send(tid, FromBody::CachedCalls(count));
        }
    }

    /// Handles what a message from home says about descriptors. The confirmation of writes is not among that.
    pub(crate) fn on_home_message(&mut self, tid: HomePid, message: &ToBody, tail: &[u8]) {
        // A confirmation must find all changes that have been made since it was requested.
        self.log_changes();
        self.descriptors.on_home_message(tid, message, tail);
        if matches!(message, ToBody::ChangesReceived) && self.log.on_changes_received(tid, &mut self.outbox) {
            self.descriptors.on_changes_confirmed(tid);
        }
    }

    /// Records the end of a forwarded call. If home has executed it, home has all that preceded it on the thread's stream.
    pub(crate) fn on_completed(&mut self, call: ThreadCall<'_>, result: i64) {
        self.descriptors.count_call(call, result);
        // The guest itself interrupts some calls before it has sent them.
        if !is_interruption(result) {
            self.descriptors.on_executed(call.tid);
            if self.log.on_call_executed(call.tid, &mut self.outbox) {
                self.descriptors.on_changes_confirmed(call.tid);
            }
        }
    }

    /// Queues the batches of writes that are due. It must follow each event, and be repeated at the returned time.
    pub(crate) fn flush_due_writes(&mut self, now: Instant) -> Option<Instant> {
        self.log.flush_due_writes(now, &mut self.outbox)
    }

    /// Returns the next message for home or request to the warden. Chunks of files come from `store` if it has them.
    pub(crate) fn pop(&mut self, store: Option<&FamilyStore>) -> Option<Effect> {
        self.log_changes();
        while let Some((tid, request)) = self.descriptors.next_chunk_request(store) {
            self.send(tid, request);
        }
        self.log.queue_ready(&mut self.outbox);
        let effect = self.outbox.pop()?;
        if let Effect::Send { tail, .. } = &effect {
            self.statistics.count_sent_payload(tail.len());
        }
        Some(effect)
    }
}

#[cfg(test)]
mod model;
