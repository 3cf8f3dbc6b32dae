//! Answers calls on names, attributes and small files from home's [promises](file_cache).

mod check;

use std::collections::HashMap;
use std::time::Instant;

use file_cache::{Answer, Cache, Call, Mode, Output, Snapshot, Update};
use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;

use self::check::Checker;
use super::{FamilyEvent, Handler, Verdict};
use crate::guest::bodies::Bodies;
use crate::guest::state::PendingCall;
use crate::guest::{Effect, Guest};
use crate::protocol::{FromBody, ToBody, is_plain_open};
use crate::syscall::marshal::read_string;

#[derive(Debug, Default)]
pub(super) struct FileCacheHandler {
    cache: Cache,
    checker: Checker,
    /// The snapshots that have arrived ahead of the reply to a thread's `open`.
    new_snapshots: HashMap<HomePid, (Snapshot, Vec<u8>)>,
    /// The threads whose changes to descriptors home may not have received yet.
    unconfirmed: HashMap<HomePid, Confirmation>,
    /// Number of answers that have not been reported to home.
    unreported_answers: u64,
}

/// The message that will show that home has received a thread's changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Confirmation {
    /// The reply that completes a later call.
    NextReply,
    /// The last of this many outstanding [`ToBody::ChangesReceived`].
    Requested(u32),
}

impl Handler for FileCacheHandler {
    fn on_call(&mut self, bodies: &mut Bodies, pending: &mut PendingCall) -> Option<Verdict> {
        let mode = bodies.permissions.file_cache;
        if mode == Mode::Off || !self.cache.is_enabled() {
            return None;
        }
        let (tid, now) = (pending.tid, Instant::now());
        let memory = bodies.memory_of(tid)?;
        let call = Call::decode(pending.nr, &pending.args, |address, limit| {
            read_string(&memory, RemoteAddr::new(address), limit).ok()?
        });
        // Home may have executed a call that a migration has interrupted, and must get it again.
        let is_new = !pending.is_restarted && !pending.is_outcome_unknown && pending.transferred == 0;
        let store = |answer: &Answer| memory.store(RemoteAddr::new(answer.address), &answer.output).is_ok();
        let verdict = match self.cache.answer(tid, &call, now).filter(|_| is_new) {
            // A close cannot be checked, and this way check mode also exercises the changes that follow the program.
            Some(answer) if mode == Mode::Check && i64::from(pending.nr) != libc::SYS_close => {
                self.checker.expect(tid, call, answer, &self.cache);
                None
            }
            Some(answer) if store(&answer) => {
                self.cache.on_answered(tid, &call, &answer);
                self.unreported_answers += 1;
                Some(Verdict::Return(answer.result))
            }
            _ => {
                self.checker.cancel(tid);
                self.cache.on_unanswered(tid, &call, now);
                None
            }
        };
        self.send_outputs(bodies);
        verdict
    }

    fn before_forward(&mut self, bodies: &mut Bodies, call: &PendingCall, _: &[u8]) -> Option<Verdict> {
        if bodies.permissions.file_cache != Mode::Off {
            self.cache.on_call_sent(call.tid, Instant::now());
            self.send_outputs(bodies);
        }
        if self.unreported_answers > 0 {
            bodies.outbox.send(call.tid, FromBody::CachedCalls(std::mem::take(&mut self.unreported_answers)));
        }
        None
    }

    fn observe(&mut self, bodies: &mut Bodies, tid: HomePid, event: FamilyEvent<'_>) {
        match event {
            FamilyEvent::MessageFromHome(ToBody::PromiseWithdrawn(number), _) => {
                self.cache.announce_withdrawal(*number);
            }
            FamilyEvent::MessageFromHome(ToBody::FileSnapshot(snapshot), content) => {
                self.new_snapshots.insert(tid, (snapshot.clone(), content.to_vec()));
            }
            FamilyEvent::MessageFromHome(ToBody::ChangesReceived, _) => {
                match self.unconfirmed.get_mut(&tid) {
                    Some(Confirmation::Requested(1)) => _ = self.unconfirmed.remove(&tid),
                    Some(Confirmation::Requested(count)) => *count -= 1,
                    _ => {}
                }
            }
            FamilyEvent::ReplyArrived => self.cache.on_reply(tid),
            FamilyEvent::CallCompleted { nr, result, .. } => self.on_call_completed(bodies, tid, nr, result),
            FamilyEvent::LifecycleMessage(_) => {
                self.cache.give_back_descriptors(tid);
                self.send_outputs(bodies);
            }
            FamilyEvent::ThreadExited => {
                self.cache.on_thread_exit(tid);
                self.checker.cancel(tid);
                self.new_snapshots.remove(&tid);
                self.unconfirmed.remove(&tid);
            }
            _ => {}
        }
    }
}

impl FileCacheHandler {
    fn on_call_completed(&mut self, bodies: &mut Bodies, tid: HomePid, nr: u32, result: i64) {
        if self.unconfirmed.get(&tid) == Some(&Confirmation::NextReply) {
            self.unconfirmed.remove(&tid);
        }
        if let Some((snapshot, content)) = self.new_snapshots.remove(&tid)
            && is_plain_open(nr)
            && i64::from(snapshot.fd()) == result
        {
            self.cache.add_snapshot(tid, snapshot, content);
        }
        if bodies.permissions.file_cache == Mode::Check {
            self.unreported_answers += u64::from(self.checker.compare(bodies, tid, result, &mut self.cache));
        }
    }

    fn send_outputs(&mut self, bodies: &mut Bodies) {
        while let Some(output) = self.cache.next_output() {
            match output {
                Output::Lookup(lookup) => bodies.outbox.push(Effect::LookUpFile(lookup)),
                Output::Change(tid, change) => {
                    bodies.outbox.send(tid, FromBody::DescriptorChange(change));
                    // A confirmation that is already under way does not cover this change.
                    if let Confirmation::Requested(count) =
                        self.unconfirmed.entry(tid).or_insert(Confirmation::NextReply)
                    {
                        *count += 1;
                        bodies.outbox.send(tid, FromBody::ConfirmChanges);
                    }
                }
            }
        }
    }
}

impl Guest {
    /// Applies changes to what home promises.
    pub fn on_file_updates(&mut self, updates: Vec<Update>) {
        updates.into_iter().for_each(|update| self.handlers.files.cache.apply(update));
    }

    /// Records input that has not arrived on a call stream, and that can tell a program that a file has changed.
    pub fn on_outside_input(&mut self) {
        self.handlers.files.cache.on_outside_input();
    }

    /// Returns whether home has every change that the guest has made to a descriptor. The family must not leave earlier.
    #[must_use]
    pub fn has_home_all_descriptor_changes(&self) -> bool {
        self.handlers.files.unconfirmed.is_empty()
    }

    /// Gives all descriptors back to home, and asks it to confirm the changes. No call is answered during a freeze.
    pub(in crate::guest) fn give_back_descriptors(&mut self) {
        let (files, bodies) = (&mut self.handlers.files, &mut self.bodies);
        bodies.threads.keys().for_each(|tid| files.cache.give_back_descriptors(*tid));
        files.send_outputs(bodies);
        for (tid, confirmation) in &mut files.unconfirmed {
            if *confirmation == Confirmation::NextReply {
                *confirmation = Confirmation::Requested(1);
                bodies.outbox.send(*tid, FromBody::ConfirmChanges);
            }
        }
    }
}
