//! Everything that a family's bodies send home, and the order in which it takes effect there.
//!
//! The guest completes some calls before home knows of them: opens, reads, seeks, `dup2` and closes from the
//! [file cache](file_cache), and writes with a grant. The [`FdTable`] knows how each descriptor is served and collects
//! those effects, and the [`DeferredLog`] sends them in order. Its outbox only queues.
//!
//! # Guarantees
//!
//! [`Uplink::barrier`] precedes each way in which a program can reach the world outside the guest.
//!
//! | before | home has |
//! |---|---|
//! | it executes a call, mapping, clone or `execve` of any thread | all earlier writes, opens, `dup2` calls and closes of the process, and the offset of each descriptor that the call can use |
//! | it handles any other message of a thread, such as its exit or a remote access | all earlier writes of the process |
//! | it executes a fork, an `execve` or an exit | the descriptors of the process's direct channels |
//! | it reads a page of a mapped file | all earlier writes of the process |
//! | a process uses a direct channel | all its earlier writes |
//! | a frozen family leaves | everything, and the guest serves no descriptor |
//!
//! A thread's messages share a stream, so they need no confirmation to stay in order. Only a process with one thread gets
//! grants. Changes of descriptors travel on the leader's stream. Whatever takes another path waits for home's confirmation.
//! Home confirms a write when it is in the file, but a change as soon as it is queued ahead of the process's next call.
//!
//! Nothing here accesses a body, so that a model test can drive all of it.

mod counters;
mod effect;
mod log;
mod outbox;
mod read_ahead;
mod statistics;
mod table;

pub use effect::Effect;
pub(crate) use table::{FdTable, ThreadCall};

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use file_cache::{Answer, Budget, Mode, Output, Update, Want};
use machine::pid::HomePid;
use migration::process::deadline::is_interruption;
use transport::KeyHash;

use self::log::DeferredLog;
use self::statistics::CallStatistics;
use crate::channels::Channels;
use crate::channels::protocol::ChannelId;
use crate::protocol::{FromBody, ToBody};
use crate::store::FamilyStore;
use crate::traffic::FamilyTraffic;

/// The way home of one family.
#[derive(Debug)]
pub struct Uplink {
    /// Its methods are followed by [`Uplink::barrier`] or [`Uplink::pop`], which log the changes that they have made.
    pub(crate) descriptors: FdTable,
    log: DeferredLog,
    pub(crate) statistics: CallStatistics,
    /// A request to come home has been sent since the family last started running.
    pub(crate) has_requested_recall: bool,
    /// The number of inputs that have not arrived on a call stream.
    pub(crate) outside_inputs: u64,
    /// Selects the barriers that a test leaves out.
    #[cfg(test)]
    is_barrier_missing: Option<fn(Barrier<'_>) -> bool>,
}

/// A point that deferred effects must not pass.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Barrier<'a> {
    /// A program's call that is forwarded. The barrier for its message follows.
    Call(ThreadCall<'a>),
    /// A message of this thread.
    Message(HomePid, &'a FromBody),
    /// A page fetch of this process.
    PageFetch(HomePid),
    /// A call of a process whose family has direct channels.
    Channel(HomePid),
    Freeze,
}

impl Uplink {
    /// Creates the uplink of the guest warden that `key` identifies.
    pub(crate) fn new(mode: Mode, key: KeyHash) -> Uplink {
        Uplink {
            descriptors: FdTable::new(mode, key),
            log: DeferredLog::default(),
            statistics: CallStatistics::default(),
            has_requested_recall: false,
            outside_inputs: 0,
            #[cfg(test)]
            is_barrier_missing: None,
        }
    }

    /// Sends what must precede `barrier`, and returns whether the caller may go on. If not, it tries again after the next
    /// message from home. A message may always go on, because the outbox keeps it back for as long as necessary.
    pub(crate) fn barrier(&mut self, barrier: Barrier<'_>) -> bool {
        #[cfg(test)]
        if self.is_barrier_missing.is_some_and(|is_missing| is_missing(barrier)) {
            return true;
        }
        match barrier {
            Barrier::Call(call) => self.descriptors.before_call(call),
            Barrier::Message(tid, message) => self.descriptors.before_message(tid, message),
            Barrier::Freeze => self.descriptors.cache.give_back_all(),
            Barrier::PageFetch(_) | Barrier::Channel(_) => {}
        }
        self.log_changes();
        match barrier {
            Barrier::Call(_) => true,
            Barrier::Message(tid, message) => {
                let pid = self.descriptors.cache.pid_of(tid);
                self.order_after_writes(tid, message);
                if tid != pid && depends_on_descriptors(message) {
                    self.log.hold_until_confirmed(pid, tid);
                }
                if let Some(channels) = self.descriptors.channels_ended_by_message(pid, message) {
                    self.hold_until_fallback(tid, channels, true);
                }
                true
            }
            Barrier::PageFetch(pid) => {
                self.flush_writes(pid);
                self.descriptors.writes.is_confirmed(pid)
            }
            Barrier::Channel(pid) => {
                self.descriptors.writes.end_grants(pid);
                self.flush_writes(pid);
                self.descriptors.writes.is_confirmed(pid)
            }
            Barrier::Freeze => {
                // The timer sends the remaining writes at once, because their batches can no longer grow.
                self.descriptors.writes.end_all_grants();
                self.log.request_all_confirmations();
                self.is_all_confirmed()
            }
        }
    }

    /// Returns whether home has confirmed all that the guest has done ahead of it. A frozen family must not leave earlier.
    #[must_use]
    pub fn is_all_confirmed(&self) -> bool {
        self.log.are_changes_confirmed() && self.descriptors.writes.are_all_confirmed()
    }

    fn log_changes(&mut self) {
        while let Some(output) = self.descriptors.cache.next_output() {
            match output {
                // Without requests home soon withdraws all promises, which frees their memory.
                Output::Lookup(_) if self.descriptors.is_memory_short() || !self.descriptors.has_room() => {}
                Output::Lookup(lookup) => self.log.outbox.push(Effect::LookUpFile(lookup)),
                Output::Release(files) => self.log.outbox.push(Effect::ReleaseFiles(files)),
                Output::ReadAhead(tid, chunk) => self.descriptors.read_ahead.wanted.push_back((tid, chunk)),
                Output::RenewContact(tid, number) => self.log_message(tid, FromBody::RenewContact(number)),
                Output::Open(pid, open) => self.log_change(pid, FromBody::LocalOpen(open)),
                Output::Change(pid, change) => self.log_change(pid, FromBody::DescriptorChange(change)),
            }
        }
    }

    /// Logs a change to the descriptors of a process.
    fn log_change(&mut self, pid: HomePid, change: FromBody) {
        self.log_message(pid, change);
        self.log.on_change_sent(pid, self.descriptors.cache.has_other_threads(pid));
    }

    fn log_message(&mut self, tid: HomePid, message: FromBody) {
        self.order_after_writes(tid, &message);
        self.log.outbox.push(Effect::Send { tid, message, tail: Bytes::new() });
    }

    fn order_after_writes(&mut self, tid: HomePid, message: &FromBody) {
        self.flush_writes(tid);
        self.descriptors.end_grants_for(tid, message);
    }

    fn flush_writes(&mut self, tid: HomePid) {
        self.descriptors.writes.flush(tid, Instant::now());
        self.log_batches();
    }

    fn log_batches(&mut self) {
        while let Some((tid, batch, data)) = self.descriptors.writes.next_batch() {
            self.log.outbox.push(Effect::Send { tid, message: FromBody::Write(batch), tail: data.into() });
        }
    }

    /// Makes these channels fall back, and holds the thread's messages until they have. If others can see the effect of
    /// those messages, they also wait for the delivery of the bytes that the family has written to any channel.
    pub(crate) fn hold_until_fallback(&mut self, tid: HomePid, ended: Vec<ChannelId>, is_visible: bool) {
        let channels = &mut self.descriptors.channels;
        ended.iter().for_each(|id| channels.fall_back(*id));
        let pings = if is_visible { channels.write_barrier(None) } else { Vec::new() };
        if !ended.is_empty() || !channels.are_pings_acked(&pings) {
            self.log.hold_for_channels(tid, ended, pings);
        }
    }

    /// Releases the messages that no longer have to wait for direct channels.
    pub(crate) fn release_channel_holds(&mut self) {
        self.log.release_channel_holds(&self.descriptors.channels);
    }

    /// Returns whether a direct channel exists or a message waits for one. Channels cannot migrate, so home makes them
    /// fall back before it moves the family.
    pub(crate) fn depends_on_channels(&self) -> bool {
        !self.descriptors.channels.is_empty() || self.log.has_channel_holds()
    }

    /// Returns the direct channels. Call [`poll_channels`](super::GuestFamily::poll_channels) after changing them.
    pub fn channels(&mut self) -> &mut Channels {
        &mut self.descriptors.channels
    }

    /// Opens the stream of a new thread.
    pub(crate) fn open_stream(&mut self, pid: HomePid, tid: HomePid) {
        self.descriptors.cache.add_thread(pid, tid);
        self.log.outbox.push(Effect::OpenStream { pid, tid });
    }

    /// Closes the stream of a thread that has exited, after its last messages.
    pub(crate) fn close_stream(&mut self, tid: HomePid) {
        self.log_changes();
        self.flush_writes(tid);
        self.descriptors.remove_thread(tid);
        self.log.forget_changes(tid);
        self.log.outbox.push(Effect::ThreadExited { tid });
    }

    /// Queues a message for the thread's shadow thread.
    pub(crate) fn send(&mut self, tid: HomePid, message: FromBody) {
        self.send_with_tail(tid, message, Bytes::new());
    }

    /// Like [`Uplink::send`], with a raw payload that follows the message in its frame.
    pub(crate) fn send_with_tail(&mut self, tid: HomePid, message: FromBody, tail: Bytes) {
        self.barrier(Barrier::Message(tid, &message));
        self.log.outbox.push(Effect::Send { tid, message, tail });
    }

    /// Queues the message for a program's call, with its input buffers.
    pub(crate) fn forward(&mut self, call: ThreadCall<'_>, message: FromBody, inputs: Bytes, now: Instant) {
        self.barrier(Barrier::Call(call));
        self.descriptors.on_call_sent(call, now);
        self.report_cached_calls(call.tid);
        self.statistics.forwarded_calls += 1;
        self.send_with_tail(call.tid, message, inputs);
    }

    /// Queues a request for pages of a mapped file.
    pub(crate) fn fetch_pages(&mut self, pid: HomePid, start: u64, pages: u32, describe: Option<u64>) {
        let fetch = Effect::FetchPages { pid, start, pages, describe };
        if self.barrier(Barrier::PageFetch(pid)) {
            self.log.outbox.push(fetch);
        } else {
            self.log.postpone_fetch(pid, fetch);
        }
    }

    /// Queues a request to the guest warden that depends on no deferred effect.
    pub(crate) fn request(&mut self, effect: Effect) {
        self.log.outbox.push(effect);
    }

    /// Sends the request to come home, unless one was already sent. Only the first reason is reported.
    pub(crate) fn request_come_home(&mut self, reason: String) {
        self.request_recall(reason, false);
    }

    /// Like [`Uplink::request_come_home`], for a use of shared memory that has stayed at home.
    pub(crate) fn request_come_home_for_shared(&mut self, reason: String) {
        self.request_recall(reason, true);
    }

    fn request_recall(&mut self, reason: String, is_for_home_shared: bool) {
        if !std::mem::replace(&mut self.has_requested_recall, true) {
            self.request(Effect::ComeHome { reason, is_for_home_shared });
        }
    }

    /// Applies a call that the descriptor table has answered.
    pub(crate) fn on_answered(&mut self, call: ThreadCall<'_>, answer: &Answer, now: Instant) {
        self.count_cached_call(call.tid);
        if self.descriptors.on_answered(call, answer, now) {
            self.report_cached_calls(call.tid);
        }
        self.log_changes();
    }

    /// Sends what home needs for a call that the descriptor table has not answered, and asks for the missing promises.
    /// Returns what to ask for with the call itself.
    pub(crate) fn on_unanswered(&mut self, call: ThreadCall<'_>, now: Instant) -> Option<Want> {
        let wants = self.descriptors.on_unanswered(call, now);
        self.log_changes();
        wants
    }

    /// Counts a call that was answered here.
    pub(crate) fn count_cached_call(&mut self, tid: HomePid) {
        if self.statistics.count_cached_call(tid) {
            self.report_cached_calls(tid);
        }
    }

    fn report_cached_calls(&mut self, tid: HomePid) {
        if let Some(count) = self.statistics.take_cached_calls() {
            self.send(tid, FromBody::CachedCalls(count));
        }
    }

    /// Handles what a message from home says about descriptors. The confirmation of writes is not among that.
    pub(crate) fn on_home_message(&mut self, tid: HomePid, message: &ToBody, tail: &[u8]) {
        // A confirmation must find all changes that have been made since it was requested.
        self.log_changes();
        self.descriptors.on_home_message(tid, message, tail);
        if matches!(message, ToBody::ChangesReceived) && self.log.on_changes_received(tid) {
            self.descriptors.cache.on_changes_confirmed(tid);
        }
    }

    /// Records the end of a forwarded call. If home has executed it, home has all that preceded it on the thread's stream.
    pub(crate) fn on_completed(&mut self, call: ThreadCall<'_>, result: i64) {
        self.descriptors.count_call(call, result);
        // The guest itself interrupts some calls before it has sent them.
        if !is_interruption(result) {
            self.descriptors.on_executed(call.tid);
            if self.log.on_call_executed(call.tid) {
                self.descriptors.cache.on_changes_confirmed(call.tid);
            }
        }
    }

    /// Queues the batches of writes that are due. It must follow each event, and be repeated at the returned time.
    pub fn flush_due_writes(&mut self, now: Instant) -> Option<Instant> {
        let due = self.descriptors.writes.flush_due(now);
        self.log_batches();
        due
    }

    /// Returns the next message for home or request to the warden. Chunks of files come from `store` if it has them.
    pub(crate) fn pop(&mut self, store: Option<&FamilyStore>) -> Option<Effect> {
        self.log_changes();
        while let Some((tid, request)) =
            self.descriptors.read_ahead.next_request(&mut self.descriptors.cache, store)
        {
            self.send(tid, request);
        }
        self.log_batches();
        self.log.release_fetches(|pid| self.descriptors.writes.is_confirmed(pid));
        let effect = self.log.outbox.pop()?;
        if let Effect::Send { tail, .. } = &effect {
            self.statistics.count_sent_payload(tail.len());
        }
        Some(effect)
    }

    /// Applies changes to what home promises.
    pub fn on_file_updates(&mut self, updates: Vec<Update>) {
        self.descriptors.on_file_updates(updates);
    }

    /// Counts the file cache's memory for this user in the node's budget.
    pub fn limit_file_cache(&mut self, budget: Budget, uid: u32) {
        self.descriptors.budget = Some((budget, uid));
    }

    /// Records input that has not arrived on a call stream, and that can tell a program that a file has changed.
    pub fn on_outside_input(&mut self) {
        self.outside_inputs += 1;
        self.descriptors.cache.on_outside_input();
    }

    /// Returns what the family has transferred since it arrived.
    pub fn traffic(&mut self) -> FamilyTraffic {
        let (to_home, from_home) = self.statistics.traffic();
        let descriptors = self.descriptors.counters.read();
        FamilyTraffic { to_home, from_home, descriptors, direct: self.channels().written_by_node() }
    }

    /// Returns, by name, the number of calls that failed because they needed home and the program could not come home.
    #[must_use]
    pub fn refused_calls(&self) -> &BTreeMap<&'static str, u64> {
        &self.statistics.refused_calls
    }

    /// Returns the number of forwarded calls and their payload bytes in both directions.
    #[must_use]
    pub fn calls_and_bytes(&self) -> (u64, u64) {
        (self.statistics.forwarded_calls, self.statistics.forwarded_bytes)
    }
}

/// Returns whether home can use descriptors when it handles a message.
fn depends_on_descriptors(message: &FromBody) -> bool {
    matches!(
        message,
        FromBody::Call { .. } | FromBody::MapFile { .. } | FromBody::CloneTask { .. } | FromBody::Exec { .. }
    )
}

#[cfg(test)]
mod model;
