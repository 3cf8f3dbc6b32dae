//! Routes messages between body threads and their deputies, and filters out those of stale bodies.

use std::cell::Cell;
use std::collections::HashMap;
use std::rc::Rc;

use bytes::Bytes;
use ipc_home::deputy::{Deputy, Effect};
use ipc_home::protocol::{FromBody, ToBody};
use ipc_home::residence::Verdict;
use migration::travel::handoff::Incarnation;
use transport::Epoch;

use super::HomeWarden;
use super::summons::Cause;
use crate::handoff::ToGuest;
use crate::streams::{Frame, Outbox};

/// Identifies the call stream of a body thread.
#[derive(Clone, Copy, Debug)]
pub(super) struct Line {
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
pub(super) struct Lines {
    /// The most recently assigned stream number.
    last: Rc<Cell<u64>>,
    /// For each process that has called `execve`, the first stream number that can belong to its current program.
    first: HashMap<u32, u64>,
    early: Early,
}

impl Lines {
    /// Returns the shared counter that numbers new streams.
    pub(super) fn numbers(&self) -> Rc<Cell<u64>> {
        Rc::clone(&self.last)
    }

    /// Returns whether a stream belongs to a program that has since been replaced by `execve`.
    fn is_former(&self, line: Line) -> bool {
        self.first.get(&line.tid).is_some_and(|first| line.number < *first)
    }

    /// Marks a process's existing streams as stale, because it has executed a new program.
    fn begin_program(&mut self, pid: u32) {
        self.first.insert(pid, self.last.get() + 1);
    }

    /// Clears all state once the family runs natively at home again.
    pub(super) fn end(&mut self) {
        self.first.clear();
        self.early = Early::default();
    }
}

/// Messages that cannot be delivered or handled yet.
#[derive(Default)]
struct Early {
    /// The latest job-control message for each thread whose stream is not open.
    to_body: HashMap<u32, ToBody>,
    /// Messages from threads that have no deputy yet, or from bodies that are not yet known to be valid.
    from_body: Vec<(Line, Frame<FromBody>)>,
}

impl HomeWarden {
    /// Returns whether messages on this stream are accepted.
    pub(super) fn is_heard(&self, line: Line) -> bool {
        if !self.hears(line.guest) {
            tracing::warn!(line.guest, "ignoring a message from a dismissed guest warden");
            return false;
        }
        // A stale call would be executed for the new program's thread and block that thread's own calls.
        let is_former = self.lines.is_former(line);
        if is_former {
            tracing::debug!(?line, "ignoring a message from a program that was replaced by execve");
        }
        !is_former
    }

    /// Handles a call or notification from a body thread.
    pub(super) fn on_call(&mut self, line: Line, frame: Frame<FromBody>) {
        if !self.is_heard(line) {
            return;
        }
        let Line { guest, tid, epoch, .. } = line;
        let (verdict, actions) = self.decisions.called(Incarnation(guest), epoch);
        self.due.extend(actions);
        match (verdict, &mut self.deputy) {
            (Verdict::Fence, _) => tracing::warn!(guest, tid, %epoch, "rejected a system call from a stale body"),
            (Verdict::Execute, Some(deputy)) if deputy.knows(tid) => {
                // The frame counts towards the backlog until the deputy has finished with it.
                let (message, tail, load) = frame;
                deputy.serve(self.guests.get_mut(guest).map(|guest| guest.terms).unwrap_or_default());
                // After a failed recall a fork no longer waits for one, since it also works at the guest.
                deputy.split_at_forks(self.splits && !self.summons.has_failed());
                deputy.message(tid, message, load.within(tail));
            }
            // Drop the final messages of a thread that has exited.
            (Verdict::Execute, Some(_)) if !self.programs.are_starting() && self.under_way.is_none() => {}
            (Verdict::Execute | Verdict::Keep, _) => self.lines.early.from_body.push((line, frame)),
        }
    }

    /// Replays the messages that were deferred until their body was known to be valid.
    pub(super) fn catch_up(&mut self) {
        for (line, frame) in std::mem::take(&mut self.lines.early.from_body) {
            self.on_call(line, frame);
        }
        self.reap();
        self.effects();
    }

    pub(super) fn forget_early(&mut self) {
        self.lines.early = Early::default();
    }

    /// Registers the stream on which a body thread receives messages.
    pub(super) fn attach(&mut self, line: Line, outbox: Outbox<ToBody>) {
        let Some(guest) = self.guests.get_mut(line.guest) else { return };
        guest.lines.insert(line.tid, outbox);
        if self.decisions.residence().listener() == Some(guest.seat()) {
            self.tell_again(line.tid);
        }
    }

    /// Resends undelivered messages to all threads with an open stream.
    pub(super) fn tell_all_again(&mut self) {
        let listener = self.guests.at(self.residence().listener());
        let tids: Vec<u32> = listener.iter().flat_map(|guest| guest.lines.keys().copied()).collect();
        tids.into_iter().for_each(|tid| self.tell_again(tid));
    }

    fn tell_again(&mut self, tid: u32) {
        if let Some(message) = self.lines.early.to_body.remove(&tid) {
            self.tell_thread(tid, message, Bytes::new());
        }
        if let Some(deputy) = &mut self.deputy {
            deputy.tell_again(tid);
        }
    }

    fn tell_thread(&mut self, tid: u32, message: ToBody, tail: Bytes) {
        let listener = self.guests.at(self.residence().listener());
        match listener.and_then(|guest| guest.lines.get(&tid)) {
            Some(outbox) if listener.is_some_and(|guest| guest.terms.supplements) => {
                outbox.send(message, tail)
            }
            Some(outbox) => outbox.send(message.for_earlier_version(), tail),
            // Drop these: the next guest retries its calls and gets the cached replies and the pending signals.
            None if matches!(
                message,
                ToBody::Return { .. }
                    | ToBody::ComeHome { .. }
                    | ToBody::Signal { .. }
                    | ToBody::Fold(_)
                    | ToBody::Reopened(_)
            ) => {}
            // Only the latest `Stop` or `Continue` matters.
            None => drop(self.lines.early.to_body.insert(tid, message)),
        }
    }

    /// Carries out the effects that the deputies have produced.
    pub(super) fn effects(&mut self) {
        while let Some(effect) = self.deputy.as_mut().and_then(Deputy::take) {
            match effect {
                Effect::Send { tid, message, tail } => {
                    self.call_bytes += tail.len() as u64;
                    for way in self.folding_ways() {
                        self.tell_thread(tid, ToBody::Fold(way), Bytes::new());
                    }
                    self.tell_thread(tid, message, tail);
                }
                Effect::Exec { pid, task } => {
                    self.hang_up(pid);
                    // The staging mappings were part of the old program's memory.
                    self.staging.remove(&pid);
                    self.lines.begin_program(pid);
                    self.programs.add(pid, task);
                    self.release_leases();
                }
                Effect::Opened(tid, descriptor) => {
                    for way in self.fold_ways_of(descriptor) {
                        self.tell_thread(tid, ToBody::Reopened(way), Bytes::new());
                    }
                }
                Effect::Mapped { pid } => self.keep_new_files(pid),
                Effect::Fork { pid } => self.summon_for(Cause::Fork(pid)),
                Effect::Silent { tid } => {
                    self.hang_up(tid);
                    self.lines.first.remove(&tid);
                }
                Effect::Gone { pid } => {
                    self.staging.remove(&pid);
                    self.release_leases();
                    self.gone.push(pid);
                    self.tell_of_ends();
                }
            }
        }
    }

    /// Tells the guest to kill the bodies of processes that have exited at home, since nothing else would ever remove
    /// them. While the family is frozen, this is deferred until it runs again.
    pub(super) fn tell_of_ends(&mut self) {
        if let Some(guest) = self.guests.at(self.residence().runs_at()) {
            for pid in self.gone.drain(..) {
                guest.control.send(ToGuest::End { pid, transfer: None }, Bytes::new());
            }
        }
    }

    /// Closes a thread's stream and drops its deferred message.
    fn hang_up(&mut self, tid: u32) {
        self.guests.hang_up(tid);
        self.lines.early.to_body.remove(&tid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_words_of_a_former_program_are_not_those_of_the_next() {
        let mut lines = Lines::default();
        let numbers = lines.numbers();
        let open = |tid| {
            numbers.set(numbers.get() + 1);
            Line { guest: 1, tid, epoch: Epoch(1), number: numbers.get() }
        };
        let (former, other) = (open(7), open(8));
        lines.begin_program(7);
        let next = open(7);
        assert!(lines.is_former(former) && !lines.is_former(other) && !lines.is_former(next));
        lines.end();
        assert!(!lines.is_former(former));
    }
}
