//! What the threads of the body and their deputies say to each other, and which body is meant.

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

/// The stream of a body thread.
#[derive(Clone, Copy, Debug)]
pub(super) struct Line {
    /// The guest warden's.
    pub(super) guest: u64,
    pub(super) tid: u32,
    /// In which it was opened.
    pub(super) epoch: Epoch,
    /// Counts all streams of the family: the thread of a new program has the id of one of the former program.
    pub(super) number: u64,
}

/// The streams of the family's threads.
#[derive(Default)]
pub(super) struct Lines {
    /// The number of the last one.
    last: Rc<Cell<u64>>,
    /// The first one that can be of the program that a process has now, for those that have started a new one.
    first: HashMap<u32, u64>,
    early: Early,
}

impl Lines {
    /// Numbers the next ones.
    pub(super) fn numbers(&self) -> Rc<Cell<u64>> {
        Rc::clone(&self.last)
    }

    /// Whether it belongs to a thread whose id a thread of a new program has now.
    fn is_former(&self, line: Line) -> bool {
        self.first.get(&line.tid).is_some_and(|first| line.number < *first)
    }

    /// A process has a new program: what was said before is not for its threads.
    fn begin_program(&mut self, pid: u32) {
        self.first.insert(pid, self.last.get() + 1);
    }

    /// The family is plain at home: there are none.
    pub(super) fn end(&mut self) {
        self.first.clear();
        self.early = Early::default();
    }
}

/// What could not be said or heard yet.
#[derive(Default)]
struct Early {
    /// For threads whose stream is not there (yet): whether job control has stopped them.
    to_body: HashMap<u32, ToBody>,
    /// Of threads that are not deputies yet, or of bodies of which it is not known yet whether they count.
    from_body: Vec<(Line, Frame<FromBody>)>,
}

impl HomeWarden {
    /// Whether what comes by this stream may be listened to.
    pub(super) fn is_heard(&self, line: Line) -> bool {
        if !self.hears(line.guest) {
            tracing::warn!(line.guest, "a guest warden that was dismissed still speaks");
            return false;
        }
        // A call of its would be executed for the new program's thread, whose own calls would wait behind it.
        let is_former = self.lines.is_former(line);
        if is_former {
            tracing::debug!(?line, "the last words of a former program");
        }
        !is_former
    }

    /// A thread asks for a call, or tells of something.
    pub(super) fn on_call(&mut self, line: Line, frame: Frame<FromBody>) {
        if !self.is_heard(line) {
            return;
        }
        let Line { guest, tid, epoch, .. } = line;
        let (verdict, actions) = self.decisions.called(Incarnation(guest), epoch);
        self.due.extend(actions);
        match (verdict, &mut self.deputy) {
            (Verdict::Fence, _) => tracing::warn!(guest, tid, %epoch, "a call of a body that does not count"),
            (Verdict::Execute, Some(deputy)) if deputy.knows(tid) => {
                // What the deputy has to keep of it counts until it is done with that.
                let (message, tail, load) = frame;
                deputy.serve(self.guests.get_mut(guest).map(|guest| guest.terms).unwrap_or_default());
                // A fork does not wait for a family that has failed to return: it works at the guest too.
                deputy.split_at_forks(self.splits && !self.summons.has_failed());
                deputy.message(tid, message, load.within(tail));
            }
            // The last words of a thread that is gone.
            (Verdict::Execute, Some(_)) if !self.programs.are_starting() && self.under_way.is_none() => {}
            (Verdict::Execute | Verdict::Keep, _) => self.lines.early.from_body.push((line, frame)),
        }
    }

    /// Looks again at what came before it was known whether it counts.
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

    /// A thread of a body listens there from now on.
    pub(super) fn attach(&mut self, line: Line, outbox: Outbox<ToBody>) {
        let Some(guest) = self.guests.get_mut(line.guest) else { return };
        guest.lines.insert(line.tid, outbox);
        if self.decisions.residence().listener() == Some(guest.seat()) {
            self.tell_again(line.tid);
        }
    }

    /// All threads that listen are told what could not be said before.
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
            // The next guest asks again, and is answered from the last reply and told the signals.
            None if matches!(
                message,
                ToBody::Return { .. }
                    | ToBody::ComeHome { .. }
                    | ToBody::Signal { .. }
                    | ToBody::Fold(_)
                    | ToBody::Reopened(_)
            ) => {}
            // It is stopped or goes on: only the last word of that counts.
            None => drop(self.lines.early.to_body.insert(tid, message)),
        }
    }

    /// Does what the deputies have for the body, or for this warden.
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
                    // It was in the memory of the former program.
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

    /// What has ended at home must not live on at a guest: nobody would ever end it, or bring it home. While the family
    /// stands still, it waits for where that goes on.
    pub(super) fn tell_of_ends(&mut self) {
        if let Some(guest) = self.guests.at(self.residence().runs_at()) {
            for pid in self.gone.drain(..) {
                guest.control.send(ToGuest::End { pid, transfer: None }, Bytes::new());
            }
        }
    }

    /// What was for this thread goes nowhere.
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
