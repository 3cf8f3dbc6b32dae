//! Routes messages between body threads and their deputies, and filters out those of stale bodies.

pub(super) mod file_promises;
pub(super) mod sole_holder;

use std::cell::Cell;
use std::collections::HashMap;
use std::rc::Rc;

use bytes::Bytes;
use file_cache::HeldDescriptor;
use handoff::placement::CallVerdict;
use handoff::{Incarnation, Location};
use ipc_home::protocol::{FromBody, ToBody};
use machine::pid::LocalPid;
use transport::Epoch;

use super::{Family, Guest, Guests, HandoffState};
use crate::streams::{Frame, Outbox};

/// Identifies the call stream of a body thread.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamId {
    pub(super) guest: Incarnation,
    pub(super) tid: LocalPid,
    /// Epoch in which the stream was opened.
    pub(super) epoch: Epoch,
    /// Sequence number among all streams of the family. It is needed because a thread ID is reused after `execve`.
    pub(super) sequence: u64,
}

/// The call streams of the family's threads.
#[derive(Default)]
pub(super) struct CallStreams {
    /// The most recently assigned stream number. The tasks that accept streams share it.
    pub(super) last_stream_number: Rc<Cell<u64>>,
    /// For each process that has called `execve`, the first stream number that can belong to its current program.
    first_valid_stream: HashMap<LocalPid, u64>,
    /// The latest job-control message for each thread whose stream is not open.
    deferred_to_body: HashMap<LocalPid, ToBody>,
    /// Deferred messages from body threads that have no shadow thread yet, or whose body home has not yet accepted as
    /// the valid one.
    deferred_from_body: Vec<(StreamId, Frame<FromBody>)>,
    /// Processes that have exited at home and whose bodies the guest has not been asked to kill yet.
    exited_pids: Vec<LocalPid>,
    /// Total size of the buffers of all forwarded system calls and their replies.
    pub(super) forwarded_bytes: u64,
    /// Number of calls that guests have answered from promises since the family left home.
    pub(super) cached_calls: u64,
}

/// The conditions of the family that decide how a forwarded system call is handled.
#[derive(Clone, Copy)]
pub(super) struct CallHandlingFlags {
    /// Whether a fork first brings the family home, so that its processes can then migrate separately.
    pub(super) recalls_on_fork: bool,
    /// Whether load balancing places the family.
    pub(super) is_balanced: bool,
    /// Whether an unknown body thread may still get a shadow thread, through a migration or a newly executed program.
    pub(super) expects_new_threads: bool,
}

impl CallStreams {
    /// Returns whether a stream belongs to a program that has since been replaced by `execve`.
    fn is_stale(&self, stream: StreamId) -> bool {
        self.first_valid_stream.get(&stream.tid).is_some_and(|first| stream.sequence < *first)
    }

    /// Marks a process's existing streams as stale, because it has executed a new program.
    pub(super) fn mark_streams_stale(&mut self, pid: LocalPid) {
        self.first_valid_stream.insert(pid, self.last_stream_number.get() + 1);
    }

    /// Clears all state once the family runs natively at home again.
    pub(super) fn clear(&mut self) {
        self.cached_calls = 0;
        self.exited_pids.clear();
        self.first_valid_stream.clear();
        self.clear_deferred();
    }

    /// Returns whether messages on this stream are accepted.
    fn accepts_stream(&self, stream: StreamId, ownership: &HandoffState) -> bool {
        if !ownership.is_active_guest(stream.guest) {
            tracing::warn!(?stream.guest, "ignoring a message from a dismissed guest warden");
            return false;
        }
        // A stale call would be executed for the new program's thread and block that thread's own calls.
        let is_stale = self.is_stale(stream);
        if is_stale {
            tracing::debug!(?stream, "ignoring a message from a program that was replaced by execve");
        }
        !is_stale
    }

    /// Handles a call or notification from a body thread, with the held file that it names.
    pub(super) fn on_call(
        &mut self,
        stream: StreamId,
        (frame, held_file): (Frame<FromBody>, Option<HeldDescriptor>),
        conditions: CallHandlingFlags,
        ownership: &mut HandoffState,
        family: &mut Family,
    ) {
        if !self.accepts_stream(stream, ownership) {
            return;
        }
        let StreamId { guest, tid, epoch, .. } = stream;
        match (ownership.check_call(guest, epoch), &mut family.deputy) {
            (CallVerdict::RejectStale, _) => {
                tracing::warn!(?guest, %tid, %epoch, "rejected a system call from a stale body")
            }
            (CallVerdict::Execute, Some(deputy)) if deputy.threads.contains(tid) => {
                // The frame counts towards the backlog until the deputy has finished with it.
                let (message, tail, charge) = frame;
                deputy.set_balancing(conditions.is_balanced, conditions.recalls_on_fork);
                match (message, held_file) {
                    (FromBody::LocalOpen(open), Some(file)) => deputy.on_local_open(tid, open, file),
                    (message, _) => deputy.on_body_message(tid, message, charge.attach_to(tail)),
                }
            }
            // Drop the final messages of a thread that has exited.
            (CallVerdict::Execute, Some(_)) if !conditions.expects_new_threads => {}
            (CallVerdict::Execute | CallVerdict::Defer, _) => self.deferred_from_body.push((stream, frame)),
        }
    }

    /// Holds back a message from a body thread until the deferred ones are replayed.
    pub(super) fn defer(&mut self, message: (StreamId, Frame<FromBody>)) {
        self.deferred_from_body.push(message);
    }

    pub(super) fn take_deferred(&mut self) -> Vec<(StreamId, Frame<FromBody>)> {
        std::mem::take(&mut self.deferred_from_body)
    }

    pub(super) fn drop_deferred_of(&mut self, tid: LocalPid) {
        self.deferred_from_body.retain(|(stream, _)| stream.tid != tid);
    }

    /// Drops the messages to and from body threads that were held back for later delivery.
    pub(super) fn clear_deferred(&mut self) {
        self.deferred_to_body.clear();
        self.deferred_from_body.clear();
    }

    /// Registers the stream on which a body thread receives messages.
    pub(super) fn attach_stream(
        &mut self,
        stream: StreamId,
        outbox: Outbox<ToBody>,
        guests: &mut Guests,
        ownership: &HandoffState,
        family: &mut Family,
    ) {
        if !self.accepts_stream(stream, ownership) {
            return;
        }
        let Some(guest) = guests.get_mut(stream.guest) else { return };
        guest.call_streams.insert(stream.tid, outbox);
        guest.file_promises.forget_thread(stream.tid);
        if ownership.placement().call_reply_target() == Some(Location::Guest(stream.guest)) {
            self.resend_to_thread(guest, stream.tid, family);
        }
    }

    /// Resends undelivered messages to all threads with an open stream.
    pub(super) fn resend_to_threads(&mut self, target: &Guest, family: &mut Family) {
        target.call_streams.keys().for_each(|tid| self.resend_to_thread(target, *tid, family));
    }

    fn resend_to_thread(&mut self, target: &Guest, tid: LocalPid, family: &mut Family) {
        if let Some(message) = self.deferred_to_body.remove(&tid) {
            self.send_to_thread(Some(target), tid, message, Bytes::new());
        }
        if let Some(deputy) = &mut family.deputy {
            deputy.resend_signals(tid);
        }
    }

    pub(super) fn send_to_thread(
        &mut self,
        target: Option<&Guest>,
        tid: LocalPid,
        message: ToBody,
        tail: Bytes,
    ) {
        match target.and_then(|guest| guest.call_streams.get(&tid)) {
            Some(outbox) => outbox.send(message, tail),
            // Only the latest `Stop` or `Continue` matters.
            None if matches!(
                message,
                ToBody::Stop | ToBody::Continue | ToBody::LocksReleased | ToBody::PromiseWithdrawn(_)
            ) =>
            {
                drop(self.deferred_to_body.insert(tid, message))
            }
            // Drop the others: the next guest retries its calls and gets the cached replies and the pending signals.
            None => {}
        }
    }

    pub(super) fn on_process_exit(&mut self, pid: LocalPid, running_at: Option<&Guest>) {
        self.exited_pids.push(pid);
        self.kill_exited_bodies(running_at);
    }

    /// Tells the guest to kill the bodies of processes that have exited at home, since nothing else would ever remove
    /// them. While the family is frozen, this is deferred until it runs again.
    pub(super) fn kill_exited_bodies(&mut self, running_at: Option<&Guest>) {
        if let Some(guest) = running_at {
            self.exited_pids.drain(..).for_each(|pid| guest.kill_body(pid));
        }
    }

    pub(super) fn take_exited(&mut self) -> Vec<LocalPid> {
        std::mem::take(&mut self.exited_pids)
    }

    /// Closes a thread's stream and drops its deferred message.
    pub(super) fn close_stream(&mut self, tid: LocalPid, guests: &mut Guests) {
        guests.close_call_stream(tid);
        self.deferred_to_body.remove(&tid);
    }

    pub(super) fn on_thread_exit(&mut self, tid: LocalPid, guests: &mut Guests) {
        self.close_stream(tid, guests);
        self.first_valid_stream.remove(&tid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_opened_before_exec_are_stale() {
        let mut streams = CallStreams::default();
        let counter = Rc::clone(&streams.last_stream_number);
        let open = |tid| {
            counter.set(counter.get() + 1);
            StreamId { guest: Incarnation(1), tid, epoch: Epoch(1), sequence: counter.get() }
        };
        let (former, other) = (open(LocalPid::new(7)), open(LocalPid::new(8)));
        streams.mark_streams_stale(LocalPid::new(7));
        let next = open(LocalPid::new(7));
        assert!(streams.is_stale(former) && !streams.is_stale(other) && !streams.is_stale(next));
        streams.clear();
        assert!(!streams.is_stale(former));
    }
}
