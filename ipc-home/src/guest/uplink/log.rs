//! The effects that the guest has completed ahead of home, until home confirms them.

use std::time::Instant;

use bytes::Bytes;
use file_cache::{DescriptorChange, WriteLogs};
use foldhash::HashMap;
use machine::pid::HomePid;

use super::Barrier;
use super::changes::SentChanges;
use super::outbox::{Effect, Outbox};
use super::table::TableOutput;
use crate::protocol::FromBody;

/// The writes and the changes of descriptors that home may still lack, and the page fetches that wait for them.
#[derive(Debug, Default)]
pub(crate) struct DeferredLog {
    pub(crate) writes: WriteLogs,
    changes: SentChanges,
    postponed_fetches: Vec<(HomePid, Effect)>,
    /// The process of each thread.
    pids: HashMap<HomePid, HomePid>,
}

impl DeferredLog {
    pub(super) fn add_thread(&mut self, pid: HomePid, tid: HomePid) {
        self.pids.insert(tid, pid);
    }

    pub(super) fn remove_thread(&mut self, tid: HomePid, outbox: &mut Outbox) {
        self.flush_writes(tid, outbox);
        self.writes.remove_thread(tid);
        self.changes.remove(outbox, tid);
        self.pids.remove(&tid);
    }

    /// See [`Uplink::barrier`](super::Uplink::barrier).
    pub(super) fn barrier(&mut self, barrier: Barrier<'_>, outbox: &mut Outbox) -> bool {
        match barrier {
            Barrier::Message(tid, message) => {
                self.order_after_writes(tid, message, outbox);
                if let Some(&pid) = self.pids.get(&tid).filter(|pid| **pid != tid)
                    && depends_on_descriptors(message)
                {
                    self.changes.hold_until_confirmed(outbox, pid, tid);
                }
                true
            }
            Barrier::PageFetch(pid) => {
                self.flush_writes(pid, outbox);
                self.writes.is_confirmed(pid)
            }
            Barrier::Channel(pid) => {
                self.writes.end_grants(pid);
                self.flush_writes(pid, outbox);
                self.writes.is_confirmed(pid)
            }
            Barrier::Freeze => {
                self.writes.end_all_grants();
                // The timer sends the remaining writes at once, because their batches can no longer grow.
                self.changes.request_all_confirmations(outbox);
                self.is_empty()
            }
        }
    }

    /// Returns whether home has confirmed everything.
    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.writes.are_all_confirmed()
    }

    /// Sends an output of the descriptor table, and remembers it if it is a change.
    pub(super) fn add(&mut self, output: TableOutput, outbox: &mut Outbox) {
        match output {
            TableOutput::Effect(effect) => outbox.push(effect),
            TableOutput::Request(tid, request) => self.send(tid, request, outbox),
            TableOutput::Change(pid, change) => {
                self.send(pid, change, outbox);
                let has_other_threads = self.pids.iter().any(|(tid, leader)| *leader == pid && *tid != pid);
                self.changes.on_sent(outbox, pid, has_other_threads);
            }
        }
    }

    fn send(&mut self, tid: HomePid, message: FromBody, outbox: &mut Outbox) {
        self.order_after_writes(tid, &message, outbox);
        outbox.push(Effect::Send { tid, message, tail: Bytes::new() });
    }

    /// Queues a thread's writes ahead of its message, and ends the grants whose conditions that could change.
    fn order_after_writes(&mut self, tid: HomePid, message: &FromBody, outbox: &mut Outbox) {
        self.flush_writes(tid, outbox);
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

    fn flush_writes(&mut self, tid: HomePid, outbox: &mut Outbox) {
        self.writes.flush(tid, Instant::now());
        self.queue_batches(outbox);
    }

    pub(super) fn flush_due_writes(&mut self, now: Instant, outbox: &mut Outbox) -> Option<Instant> {
        let due = self.writes.flush_due(now);
        self.queue_batches(outbox);
        due
    }

    fn queue_batches(&mut self, outbox: &mut Outbox) {
        while let Some((tid, batch, data)) = self.writes.next_batch() {
            outbox.push(Effect::Send { tid, message: FromBody::Write(batch), tail: data.into() });
        }
    }

    pub(super) fn postpone_fetch(&mut self, pid: HomePid, fetch: Effect) {
        self.postponed_fetches.push((pid, fetch));
    }

    /// Queues the batches that are ready, and the fetches that no longer have to wait.
    pub(super) fn queue_ready(&mut self, outbox: &mut Outbox) {
        self.queue_batches(outbox);
        let due = self.postponed_fetches.extract_if(.., |(pid, _)| self.writes.is_confirmed(*pid));
        due.for_each(|(_, fetch)| outbox.push(fetch));
    }

    /// Handles a confirmation of a process's changes. Returns whether home now has them all.
    pub(super) fn on_changes_received(&mut self, pid: HomePid, outbox: &mut Outbox) -> bool {
        self.changes.on_confirmation(pid) && self.changes.remove(outbox, pid)
    }

    /// Handles the result of a thread's call. Returns whether that confirms the changes of its process.
    pub(super) fn on_call_executed(&mut self, tid: HomePid, outbox: &mut Outbox) -> bool {
        self.changes.awaits_reply(tid) && self.changes.remove(outbox, tid)
    }
}

/// Returns whether home can use descriptors when it handles a message.
fn depends_on_descriptors(message: &FromBody) -> bool {
    matches!(
        message,
        FromBody::Call { .. } | FromBody::MapFile { .. } | FromBody::CloneTask { .. } | FromBody::Exec { .. }
    )
}
