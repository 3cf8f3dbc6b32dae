//! Answers calls on names, attributes and the content of files from home's [promises](file_cache).

mod changes;
mod check;
mod read_ahead;

use std::time::{Duration, Instant};

use file_cache::{Answer, Cache, Call, DescriptorTable, Mode, Output, Snapshot, Update};
use foldhash::HashMap;
use machine::pid::HomePid;
use machine::procfs;
use machine::remote_addr::RemoteAddr;

use self::changes::SentChanges;
use self::check::Checker;
use self::read_ahead::ReadAhead;
use super::{FamilyEvent, Handler, Verdict};
use crate::guest::bodies::Bodies;
use crate::guest::replies::is_interruption;
use crate::guest::state::PendingCall;
use crate::guest::{Effect, Guest, low_i32};
use crate::protocol::{FromBody, ToBody, is_plain_open, is_plain_read};
use crate::store::ContentKey;
use crate::syscall::marshal::{RecordKind, read_string};

#[derive(Debug, Default)]
pub(super) struct FileCacheHandler {
    cache: Cache,
    checker: Checker,
    /// The snapshots that have arrived ahead of the reply to a thread's call.
    new_snapshots: HashMap<HomePid, NewSnapshot>,
    /// The descriptor tables that have arrived ahead of the reply with this sequence number.
    new_tables: HashMap<HomePid, (u64, DescriptorTable)>,
    changes: SentChanges,
    read_ahead: ReadAhead,
    /// When the guest's free memory was last checked, and whether it was short.
    memory_check: Option<(Instant, bool)>,
}

#[derive(Debug)]
struct NewSnapshot {
    snapshot: Snapshot,
    content: Vec<u8>,
    key: Option<ContentKey>,
    /// Sequence number of the reply that has followed it. That can be a repeated reply to a call that is long over.
    seq: Option<u64>,
}

impl Handler for FileCacheHandler {
    fn on_call(&mut self, bodies: &mut Bodies, pending: &mut PendingCall) -> Option<Verdict> {
        // These are left over if a cancelled migration has discarded their reply.
        self.new_tables.remove(&pending.tid);
        self.new_snapshots.remove(&pending.tid);
        let mode = bodies.permissions.file_cache;
        if mode == Mode::Off || !self.cache.is_enabled() {
            return None;
        }
        let (tid, now) = (pending.tid, Instant::now());
        self.cache.add_thread(pending.pid, tid);
        let has_unconfirmed_writes = !bodies.outbox.writes.is_confirmed(tid);
        if has_unconfirmed_writes {
            self.cache.on_unconfirmed_writes(tid);
        }
        // A direct channel would go on serving the replaced descriptor.
        let is_dup2 = i64::from(pending.nr) == libc::SYS_dup2;
        let may_answer = pending.is_new() && !(is_dup2 && bodies.has_direct_channels);
        let memory = bodies.memory_of(tid)?;
        let call = Call::decode(pending.nr, &pending.args, |address, limit| {
            read_string(&memory, RemoteAddr::new(address), limit).ok()?
        });
        let store = |answer: &Answer| memory.store(RemoteAddr::new(answer.address), &answer.output).is_ok();
        let mut answer = self.cache.answer(tid, &call, now).filter(|_| may_answer);
        // If two processes each change a file and then check the other's, at least one must see a change.
        answer.take_if(|answer| has_unconfirmed_writes && call.checks_for_change(answer));
        if i64::from(pending.nr) == libc::SYS_getdents64
            && let Some(Answer { address, output, .. }) = &mut answer
            && let Some(filled) =
                RecordKind::Dirent64.preserve_padding(output, RemoteAddr::new(*address), &memory)
        {
            *output = filled.into();
        }
        let verdict = match answer {
            Some(answer) if mode == Mode::Check && self.checker.selects(pending.nr, &call, &answer) => {
                self.checker.expect(tid, call, answer, &self.cache);
                None
            }
            Some(answer) if store(&answer) => {
                self.cache.on_answered(tid, &call, &answer);
                self.cache.renew_contact(tid, now);
                bodies.outbox.count_cached_call(tid);
                if is_dup2 {
                    on_descriptor_replaced(bodies, pending, answer.result);
                }
                Some(Verdict::Return(answer.result))
            }
            _ => {
                self.checker.cancel(tid);
                self.cache.on_unanswered(tid, &call, now);
                None
            }
        };
        self.send_outputs(bodies);
        if verdict.is_none() {
            self.changes.hold_if_needed(bodies, tid);
        }
        verdict
    }

    fn before_forward(&mut self, bodies: &mut Bodies, call: &PendingCall, _: &[u8]) -> Option<Verdict> {
        if bodies.permissions.file_cache != Mode::Off {
            self.cache.add_thread(call.pid, call.tid);
            self.cache.on_call_sent(
                call.tid,
                &Call::decode(call.nr, &call.args, |_, _| None),
                Instant::now(),
            );
            self.send_outputs(bodies);
            self.changes.hold_if_needed(bodies, call.tid);
        }
        bodies.outbox.report_cached_calls(call.tid);
        None
    }

    fn observe(&mut self, bodies: &mut Bodies, tid: HomePid, event: FamilyEvent<'_>) {
        if let Some(pid) = bodies.pid_of(tid) {
            self.cache.add_thread(pid, tid);
        }
        match event {
            FamilyEvent::MessageFromHome(ToBody::PromiseWithdrawn(number), _) => {
                self.cache.announce_withdrawal(*number);
            }
            FamilyEvent::MessageFromHome(ToBody::FileSnapshot(snapshot, key), content) => {
                self.new_snapshots.insert(
                    tid,
                    NewSnapshot {
                        snapshot: snapshot.clone(),
                        content: content.to_vec(),
                        key: *key,
                        seq: None,
                    },
                );
            }
            FamilyEvent::MessageFromHome(ToBody::CallResult { seq, .. }, _) => {
                self.new_snapshots.entry(tid).and_modify(|new| _ = new.seq.get_or_insert(*seq));
            }
            FamilyEvent::MessageFromHome(ToBody::FileChunk(chunk, _), content) => {
                self.cache.add_chunk(tid, *chunk, content.to_vec());
            }
            FamilyEvent::MessageFromHome(ToBody::DescriptorTable { seq, table }, _) => {
                self.new_tables.insert(tid, (*seq, table.clone()));
            }
            FamilyEvent::MessageFromHome(ToBody::ChangesReceived, _) if self.changes.on_confirmation(tid) => {
                self.on_confirmed(bodies, tid);
            }
            FamilyEvent::MessageFromHome(ToBody::ContactRenewed(number), _) => {
                self.cache.on_contact_renewed(tid, *number);
            }
            FamilyEvent::ReplyArrived => self.cache.on_reply(tid),
            FamilyEvent::CallCompleted { nr, args, result } if bodies.permissions.file_cache != Mode::Off => {
                self.on_call_completed(bodies, tid, (nr, args), result);
            }
            FamilyEvent::MappingFile => {
                self.cache.on_mapping(tid);
                self.send_outputs(bodies);
                self.changes.hold_if_needed(bodies, tid);
            }
            FamilyEvent::LifecycleMessage(FromBody::ProcessExit(_) | FromBody::ProcessKilled(_)) => {
                self.cache.give_back_before_exit(tid);
                self.send_outputs(bodies);
            }
            FamilyEvent::LifecycleMessage(FromBody::CloneTask { .. } | FromBody::Exec { .. }) => {
                self.cache.on_clone_or_exec(tid);
                self.send_outputs(bodies);
                self.changes.hold_if_needed(bodies, tid);
            }
            FamilyEvent::LifecycleMessage(_) => {
                self.cache.give_back_descriptors(tid);
                self.send_outputs(bodies);
            }
            FamilyEvent::ThreadExited => {
                self.cache.on_thread_exit(tid);
                self.checker.cancel(tid);
                self.new_snapshots.remove(&tid);
                self.new_tables.remove(&tid);
                self.on_confirmed(bodies, tid);
            }
            _ => {}
        }
    }
}

impl FileCacheHandler {
    fn on_call_completed(
        &mut self,
        bodies: &mut Bodies,
        tid: HomePid,
        (nr, args): (u32, &[u64; 6]),
        result: i64,
    ) {
        // The guest itself interrupts some calls before it has sent them.
        if !is_interruption(result) {
            bodies.threads.entry(tid).and_modify(|thread| thread.has_replaced_descriptor = false);
            if self.changes.awaits_reply(tid) {
                self.on_confirmed(bodies, tid);
            }
        }
        if bodies.permissions.file_cache == Mode::Check
            && self.checker.compare(bodies, tid, result, &mut self.cache)
        {
            bodies.outbox.count_cached_call(tid);
        } else {
            self.cache.on_completed(tid, &Call::decode(nr, args, |_, _| None), result);
        }
        let completed_seq = bodies.threads.get(&tid).map(|thread| thread.seq);
        if let Some((seq, table)) = self.new_tables.remove(&tid)
            && Some(seq) == completed_seq
            && !is_interruption(result)
        {
            self.cache.add_descriptor_table(tid, table);
        }
        if let Some(NewSnapshot { snapshot, content, key, seq }) = self.new_snapshots.remove(&tid)
            && seq == completed_seq
        {
            let is_new = is_plain_open(nr) && i64::from(snapshot.fd()) == result;
            let can_bring_snapshot = is_plain_read(nr) || i64::from(nr) == libc::SYS_ftruncate;
            let fd = snapshot.fd();
            if (is_new || can_bring_snapshot && low_i32(args[0]) == fd)
                && self.cache.add_snapshot(tid, snapshot, content, is_new)
            {
                self.read_ahead.on_snapshot(&self.cache, (tid, fd), key);
            }
        }
        self.send_outputs(bodies);
    }

    fn send_outputs(&mut self, bodies: &mut Bodies) {
        while let Some(output) = self.cache.next_output() {
            match output {
                // Without requests home soon withdraws all promises, which frees their memory.
                Output::Lookup(_) | Output::RequestSnapshot(..) if self.is_memory_short() => {}
                Output::Lookup(lookup) => bodies.outbox.push(Effect::LookUpFile(lookup)),
                Output::ReadAhead(tid, chunk) => self.read_ahead.wanted.push_back((tid, chunk)),
                Output::RequestSnapshot(tid, fd) => bodies.outbox.send(tid, FromBody::RequestSnapshot(fd)),
                Output::RequestDescriptorTable(tid) => {
                    bodies.outbox.send(tid, FromBody::RequestDescriptorTable)
                }
                Output::RenewContact(tid, number) => {
                    bodies.outbox.report_cached_calls(tid);
                    bodies.outbox.send(tid, FromBody::RenewContact(number));
                }
                Output::Release(files) => bodies.outbox.push(Effect::ReleaseFiles(files)),
                Output::Open(pid, open) => self.changes.send(bodies, pid, FromBody::LocalOpen(open)),
                Output::Change(pid, change) => {
                    self.changes.send(bodies, pid, FromBody::DescriptorChange(change))
                }
            }
        }
    }

    fn is_memory_short(&mut self) -> bool {
        self.memory_check.take_if(|(checked_at, _)| checked_at.elapsed() > MEMORY_CHECK_INTERVAL);
        self.memory_check.get_or_insert_with(|| (Instant::now(), procfs::is_memory_short())).1
    }

    fn on_confirmed(&mut self, bodies: &mut Bodies, tid: HomePid) {
        self.changes.remove(&mut bodies.outbox, tid);
        self.cache.on_changes_confirmed(tid);
        self.send_outputs(bodies);
    }
}

impl Guest {
    /// Applies changes to what home promises.
    pub fn on_file_updates(&mut self, updates: Vec<Update>) {
        updates.into_iter().for_each(|update| self.handlers.files.cache.apply(update));
        self.handlers.files.send_outputs(&mut self.bodies);
    }

    /// Records input that has not arrived on a call stream, and that can tell a program that a file has changed.
    pub fn on_outside_input(&mut self) {
        self.handlers.files.cache.on_outside_input();
    }

    /// Returns whether home has every change that the guest has made to a descriptor or file. The family must not leave earlier.
    #[must_use]
    pub fn has_home_all_descriptor_changes(&self) -> bool {
        self.handlers.files.changes.is_empty() && self.bodies.outbox.writes.are_all_confirmed()
    }

    /// Gives all descriptors back to home, and asks it to confirm the changes. No call is answered during a freeze.
    pub(in crate::guest) fn give_back_descriptors(&mut self) {
        let (files, bodies) = (&mut self.handlers.files, &mut self.bodies);
        bodies.threads.keys().for_each(|tid| files.cache.give_back_descriptors(*tid));
        files.send_outputs(bodies);
        bodies.outbox.writes.end_all_grants();
        files.changes.request_confirmations(&mut bodies.outbox);
    }
}

/// Ends what depends on the descriptor that an answered `dup2` has replaced.
fn on_descriptor_replaced(bodies: &mut Bodies, call: &PendingCall, result: i64) {
    bodies.outbox.writes.end_grants(call.tid);
    bodies.descriptor_counters.record_call(call.pid, call.nr, &call.args, result);
    bodies.threads.entry(call.tid).and_modify(|thread| thread.has_replaced_descriptor = true);
}

const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
