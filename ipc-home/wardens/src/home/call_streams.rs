//! Routes messages between body threads and their deputies, and filters out those of stale bodies.

use std::cell::Cell;
use std::collections::HashMap;
use std::rc::Rc;

use bytes::Bytes;
use handoff::Incarnation;
use handoff::placement::Verdict;
use ipc_home::deputy::{Deputy, Effect};
use ipc_home::protocol::{FromBody, ToBody};
use transport::Epoch;

use super::HomeWarden;
use super::auto_recall::RecallCause;
use crate::messages::ToGuest;
use crate::streams::{Frame, Outbox};

/// Identifies the call stream of a body thread.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamId {
    /// Number of the guest warden.
    pub(super) guest: u64,
    pub(super) tid: u32,
    /// Epoch in which the stream was opened.
    pub(super) epoch: Epoch,
    /// Sequence number among all streams of the family. It is needed because a thread ID is reused after `execve`.
    pub(super) number: u64,
}

/// The call streams of the family's threads.
#[derive(Default)]
pub(super) struct CallStreams {
    /// The most recently assigned stream number.
    last: Rc<Cell<u64>>,
    /// For each process that has called `execve`, the first stream number that can belong to its current program.
    first: HashMap<u32, u64>,
    deferred: DeferredMessages,
}

impl CallStreams {
    /// Returns the shared counter that numbers new streams.
    pub(super) fn counter(&self) -> Rc<Cell<u64>> {
        Rc::clone(&self.last)
    }

    /// Returns whether a stream belongs to a program that has since been replaced by `execve`.
    fn is_stale(&self, stream: StreamId) -> bool {
        self.first.get(&stream.tid).is_some_and(|first| stream.number < *first)
    }

    /// Marks a process's existing streams as stale, because it has executed a new program.
    fn begin_program(&mut self, pid: u32) {
        self.first.insert(pid, self.last.get() + 1);
    }

    /// Clears all state once the family runs natively at home again.
    pub(super) fn clear(&mut self) {
        self.first.clear();
        self.deferred = DeferredMessages::default();
    }
}

/// Messages that cannot be delivered or handled yet.
#[derive(Default)]
struct DeferredMessages {
    /// The latest job-control message for each thread whose stream is not open.
    to_body: HashMap<u32, ToBody>,
    /// Messages from threads that have no deputy yet, or from bodies that are not yet known to be valid.
    from_body: Vec<(StreamId, Frame<FromBody>)>,
}

impl HomeWarden {
    /// Returns whether messages on this stream are accepted.
    pub(super) fn accepts_stream(&self, stream: StreamId) -> bool {
        if !self.is_active_guest(stream.guest) {
            tracing::warn!(stream.guest, "ignoring a message from a dismissed guest warden");
            return false;
        }
        // A stale call would be executed for the new program's thread and block that thread's own calls.
        let is_stale = self.call_streams.is_stale(stream);
        if is_stale {
            tracing::debug!(?stream, "ignoring a message from a program that was replaced by execve");
        }
        !is_stale
    }

    /// Handles a call or notification from a body thread.
    pub(super) fn on_call(&mut self, stream: StreamId, frame: Frame<FromBody>) {
        if !self.accepts_stream(stream) {
            return;
        }
        let StreamId { guest, tid, epoch, .. } = stream;
        let (verdict, actions) = self.decisions.on_call(Incarnation(guest), epoch);
        self.pending_actions.extend(actions);
        match (verdict, &mut self.deputy) {
            (Verdict::Fence, _) => {
                tracing::warn!(guest, tid, %epoch, "rejected a system call from a stale body")
            }
            (Verdict::Execute, Some(deputy)) if deputy.has_thread(tid) => {
                // The frame counts towards the backlog until the deputy has finished with it.
                let (message, tail, charge) = frame;
                // After a failed recall a fork no longer waits for one, since it also works at the guest.
                deputy.split_at_forks(self.splits && !self.auto_recall.has_failed());
                deputy.body_message(tid, message, charge.attach_to(tail));
            }
            // Drop the final messages of a thread that has exited.
            (Verdict::Execute, Some(_)) if !self.programs.are_starting() && self.current_move.is_none() => {}
            (Verdict::Execute | Verdict::Defer, _) => {
                self.call_streams.deferred.from_body.push((stream, frame))
            }
        }
    }

    /// Replays the messages that were deferred until their body was known to be valid.
    pub(super) fn replay_deferred(&mut self) {
        for (stream, frame) in std::mem::take(&mut self.call_streams.deferred.from_body) {
            self.on_call(stream, frame);
        }
        self.reap();
        self.apply_effects();
    }

    pub(super) fn clear_deferred(&mut self) {
        self.call_streams.deferred = DeferredMessages::default();
    }

    /// Registers the stream on which a body thread receives messages.
    pub(super) fn attach(&mut self, stream: StreamId, outbox: Outbox<ToBody>) {
        let Some(guest) = self.guests.get_mut(stream.guest) else { return };
        guest.call_streams.insert(stream.tid, outbox);
        if self.decisions.placement().reply_target() == Some(guest.location()) {
            self.resend_to_thread(stream.tid);
        }
    }

    /// Resends undelivered messages to all threads with an open stream.
    pub(super) fn resend_to_all(&mut self) {
        let target = self.guests.at(self.placement().reply_target());
        let tids: Vec<u32> = target.iter().flat_map(|guest| guest.call_streams.keys().copied()).collect();
        tids.into_iter().for_each(|tid| self.resend_to_thread(tid));
    }

    fn resend_to_thread(&mut self, tid: u32) {
        if let Some(message) = self.call_streams.deferred.to_body.remove(&tid) {
            self.send_to_thread(tid, message, Bytes::new());
        }
        if let Some(deputy) = &mut self.deputy {
            deputy.resend_signals(tid);
        }
    }

    fn send_to_thread(&mut self, tid: u32, message: ToBody, tail: Bytes) {
        let target = self.guests.at(self.placement().reply_target());
        match target.and_then(|guest| guest.call_streams.get(&tid)) {
            Some(outbox) => outbox.send(message, tail),
            // Drop these: the next guest retries its calls and gets the cached replies and the pending signals.
            None if matches!(
                message,
                ToBody::Return { .. }
                    | ToBody::ComeHome { .. }
                    | ToBody::Signal { .. }
                    | ToBody::FallBack(_)
                    | ToBody::Reopened(_)
            ) => {}
            // Only the latest `Stop` or `Continue` matters.
            None => drop(self.call_streams.deferred.to_body.insert(tid, message)),
        }
    }

    /// Carries out the effects that the deputies have produced.
    pub(super) fn apply_effects(&mut self) {
        while let Some(effect) = self.deputy.as_mut().and_then(Deputy::next_effect) {
            match effect {
                Effect::Send { tid, message, tail } => {
                    self.call_bytes += tail.len() as u64;
                    for channel in self.channels_falling_back() {
                        self.send_to_thread(tid, ToBody::FallBack(channel), Bytes::new());
                    }
                    self.send_to_thread(tid, message, tail);
                }
                Effect::Exec { pid, task } => {
                    self.close_stream(pid);
                    // The staging mappings were part of the old program's memory.
                    self.staging.remove(&pid);
                    self.call_streams.begin_program(pid);
                    self.programs.add(pid, task);
                    self.release_leases();
                }
                Effect::Opened(tid, descriptor) => {
                    for channel in self.fall_back_for_descriptor(descriptor) {
                        self.send_to_thread(tid, ToBody::Reopened(channel), Bytes::new());
                    }
                }
                Effect::Mapped { pid } => self.lease_new_files(pid),
                Effect::Fork { pid } => self.request_recall_for(RecallCause::Fork(pid)),
                Effect::ThreadExited { tid } => {
                    self.close_stream(tid);
                    self.call_streams.first.remove(&tid);
                }
                Effect::ProcessExited { pid } => {
                    self.staging.remove(&pid);
                    self.release_leases();
                    self.exited_pids.push(pid);
                    self.report_exits();
                }
            }
        }
    }

    /// Tells the guest to kill the bodies of processes that have exited at home, since nothing else would ever remove
    /// them. While the family is frozen, this is deferred until it runs again.
    pub(super) fn report_exits(&mut self) {
        if let Some(guest) = self.guests.at(self.placement().runs_at()) {
            for pid in self.exited_pids.drain(..) {
                guest.control.send(ToGuest::KillBody { pid, transfer: None }, Bytes::new());
            }
        }
    }

    /// Closes a thread's stream and drops its deferred message.
    fn close_stream(&mut self, tid: u32) {
        self.guests.close_stream(tid);
        self.call_streams.deferred.to_body.remove(&tid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_opened_before_exec_are_stale() {
        let mut streams = CallStreams::default();
        let counter = streams.counter();
        let open = |tid| {
            counter.set(counter.get() + 1);
            StreamId { guest: 1, tid, epoch: Epoch(1), number: counter.get() }
        };
        let (former, other) = (open(7), open(8));
        streams.begin_program(7);
        let next = open(7);
        assert!(streams.is_stale(former) && !streams.is_stale(other) && !streams.is_stale(next));
        streams.clear();
        assert!(!streams.is_stale(former));
    }
}
