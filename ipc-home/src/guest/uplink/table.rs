//! The descriptors of a family that the guest serves itself, and its counters for all others.

use std::time::{Duration, Instant};

use file_cache::{Answer, Cache, Call, DescriptorTable, Output, Snapshot, WriteLogs};
use foldhash::HashMap;
use machine::pid::HomePid;
use machine::procfs;

use super::counters::DescriptorCounters;
use super::outbox::Effect;
use super::read_ahead::ReadAhead;
use crate::channels::protocol::ProcessFd;
use crate::guest::calls::replies::is_interruption;
use crate::guest::low_i32;
use crate::protocol::{FromBody, ToBody, is_plain_open, is_plain_read};
use crate::store::{ContentKey, FamilyStore};
use crate::syscall::descriptors::DescriptorEffect;
use crate::traffic::Reading;

/// Follows every call that duplicates, replaces or closes a descriptor, and every clone, `execve` and exit.
#[derive(Debug, Default)]
pub(crate) struct FdTable {
    pub(crate) cache: Cache,
    /// Whether any direct channel is open or being opened.
    pub(crate) has_channels: bool,
    counters: DescriptorCounters,
    read_ahead: ReadAhead,
    threads: HashMap<HomePid, Thread>,
    /// When the guest's free memory was last checked, and whether it was short.
    memory_check: Option<(Instant, bool)>,
}

#[derive(Debug)]
struct Thread {
    pid: HomePid,
    /// The snapshot that has arrived ahead of the reply to its call.
    new_snapshot: Option<NewSnapshot>,
    /// The descriptor table that has arrived ahead of the reply with this sequence number.
    new_table: Option<(u64, DescriptorTable)>,
    /// The guest has answered a `dup2` that home may not have executed yet.
    has_replaced_descriptor: bool,
}

#[derive(Debug)]
struct NewSnapshot {
    snapshot: Snapshot,
    content: Vec<u8>,
    key: Option<ContentKey>,
    /// Sequence number of the reply that has followed it. That can be a repeated reply to a call that is long over.
    seq: Option<u64>,
}

/// Something that the table needs to send.
#[derive(Debug)]
pub(super) enum TableOutput {
    /// A change to the descriptors of this process.
    Change(HomePid, FromBody),
    /// A request for the stream of this thread.
    Request(HomePid, FromBody),
    Effect(Effect),
}

/// A system call of a body thread.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ThreadCall<'a> {
    pub(crate) tid: HomePid,
    pub(crate) nr: u32,
    pub(crate) args: &'a [u64; 6],
    pub(crate) decoded: &'a Call,
}

impl FdTable {
    pub(super) fn add_thread(&mut self, pid: HomePid, tid: HomePid) {
        self.cache.add_thread(pid, tid);
        let thread = Thread { pid, new_snapshot: None, new_table: None, has_replaced_descriptor: false };
        self.threads.insert(tid, thread);
    }

    pub(super) fn remove_thread(&mut self, tid: HomePid) {
        self.cache.on_thread_exit(tid);
        if self.threads.remove(&tid).is_some_and(|thread| thread.pid == tid) {
            self.counters.forget(tid, 0..=i32::MAX);
        }
    }

    /// Returns the outcome of a new call, if the guest may decide it. [`FdTable::on_answered`] then applies it.
    pub(crate) fn answer(
        &mut self,
        call: ThreadCall<'_>,
        writes: &WriteLogs,
        now: Instant,
    ) -> Option<Answer> {
        let has_unconfirmed_writes = !writes.is_confirmed(call.tid);
        if has_unconfirmed_writes {
            self.cache.on_unconfirmed_writes(call.tid);
        }
        // A direct channel would go on serving the replaced descriptor.
        if self.has_channels && matches!(call.decoded.effect(), DescriptorEffect::Replaces(..)) {
            return None;
        }
        // If two processes each change a file and then check the other's, at least one must see a change.
        let answer = self.cache.answer(call.tid, call.decoded, now);
        answer.filter(|answer| !has_unconfirmed_writes || !call.decoded.checks_for_change(answer))
    }

    /// Applies a call whose answer the program has received. Returns whether the thread renews its contact with home.
    pub(crate) fn on_answered(
        &mut self,
        call: ThreadCall<'_>,
        answer: &Answer,
        writes: &mut WriteLogs,
        now: Instant,
    ) -> bool {
        self.cache.on_answered(call.tid, call.decoded, answer);
        let Some(thread) = self.threads.get_mut(&call.tid) else { return false };
        if let Some(closed) = call.decoded.effect().closed(answer.result) {
            self.counters.forget(thread.pid, closed);
        }
        if matches!(call.decoded.effect(), DescriptorEffect::Replaces(..)) {
            thread.has_replaced_descriptor = true;
            writes.end_grants(call.tid);
        }
        self.cache.renew_contact(call.tid, now)
    }

    /// Returns whether home may not know yet that this process has replaced a descriptor.
    pub(crate) fn has_replaced_descriptor(&self, pid: HomePid) -> bool {
        self.threads.get(&pid).is_some_and(|leader| leader.has_replaced_descriptor)
    }

    /// Forgets what has come with a reply that a cancelled migration has discarded.
    pub(crate) fn on_new_call(&mut self, tid: HomePid) {
        if let Some(thread) = self.threads.get_mut(&tid) {
            (thread.new_snapshot, thread.new_table) = (None, None);
        }
    }

    /// Gives back the descriptors that home needs for a message other than a program's ordinary call.
    pub(super) fn before_message(&mut self, tid: HomePid, message: &FromBody) {
        match message {
            FromBody::MapFile { .. } => self.cache.on_mapping(tid),
            FromBody::CloneTask { .. } => self.cache.on_clone_or_exec(tid),
            FromBody::Exec { .. } => {
                self.cache.on_clone_or_exec(tid);
                if let Some(thread) = self.threads.get(&tid) {
                    self.counters.forget(thread.pid, 0..=i32::MAX);
                }
            }
            FromBody::ProcessExit(_) | FromBody::ProcessKilled(_) => self.cache.give_back_before_exit(tid),
            FromBody::ThreadExit(_) | FromBody::RemoteAccess { .. } => self.cache.give_back_descriptors(tid),
            _ => {}
        }
    }

    pub(super) fn give_back_all(&mut self) {
        self.threads.keys().for_each(|tid| self.cache.give_back_descriptors(*tid));
    }

    pub(super) fn on_home_message(&mut self, tid: HomePid, message: &ToBody, tail: &[u8]) {
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        match message {
            ToBody::PromiseWithdrawn(number) => self.cache.announce_withdrawal(*number),
            ToBody::ContactRenewed(number) => self.cache.on_contact_renewed(tid, *number),
            ToBody::FileChunk(chunk, _) => self.cache.add_chunk(tid, *chunk, tail.to_vec()),
            ToBody::DescriptorTable { seq, table } => thread.new_table = Some((*seq, table.clone())),
            ToBody::FileSnapshot(snapshot, key) => {
                let (snapshot, content) = (snapshot.clone(), tail.to_vec());
                thread.new_snapshot = Some(NewSnapshot { snapshot, content, key: *key, seq: None });
            }
            ToBody::CallResult { seq, .. } if let Some(new) = &mut thread.new_snapshot => {
                new.seq.get_or_insert(*seq);
            }
            _ => {}
        }
    }

    pub(super) fn on_executed(&mut self, tid: HomePid) {
        self.threads.entry(tid).and_modify(|thread| thread.has_replaced_descriptor = false);
    }

    pub(super) fn on_changes_confirmed(&mut self, pid: HomePid) {
        self.cache.on_changes_confirmed(pid);
    }

    /// Counts a call that home or a direct channel has completed.
    pub(crate) fn count_call(&mut self, call: ThreadCall<'_>, result: i64) {
        let Some(thread) = self.threads.get(&call.tid) else { return };
        self.counters.record_call(thread.pid, (call.nr, call.args), call.decoded.effect(), result);
    }

    pub(crate) fn counters(&self) -> Vec<(ProcessFd, Reading)> {
        self.counters.read()
    }

    /// Starts to use the snapshot and the table that have come with the reply to the call with this sequence number.
    pub(crate) fn adopt_attachments(&mut self, call: ThreadCall<'_>, seq: u64, result: i64) {
        let ThreadCall { tid, nr, args, .. } = call;
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        if let Some((_, table)) =
            thread.new_table.take().filter(|new| new.0 == seq && !is_interruption(result))
        {
            self.cache.add_descriptor_table(tid, table);
        }
        if let Some(NewSnapshot { snapshot, content, key, .. }) =
            thread.new_snapshot.take().filter(|new| new.seq == Some(seq))
        {
            let fd = snapshot.fd();
            let is_new = is_plain_open(nr) && i64::from(fd) == result;
            let can_bring_snapshot = is_plain_read(nr) || i64::from(nr) == libc::SYS_ftruncate;
            if (is_new || can_bring_snapshot && low_i32(args[0]) == fd)
                && self.cache.add_snapshot(tid, snapshot, content, is_new)
            {
                self.read_ahead.on_snapshot(&self.cache, (tid, fd), key);
            }
        }
    }

    pub(super) fn next_output(&mut self) -> Option<TableOutput> {
        loop {
            return Some(match self.cache.next_output()? {
                // Without requests home soon withdraws all promises, which frees their memory.
                Output::Lookup(_) | Output::RequestSnapshot(..) if self.is_memory_short() => continue,
                Output::ReadAhead(tid, chunk) => {
                    self.read_ahead.wanted.push_back((tid, chunk));
                    continue;
                }
                Output::Lookup(lookup) => TableOutput::Effect(Effect::LookUpFile(lookup)),
                Output::Release(files) => TableOutput::Effect(Effect::ReleaseFiles(files)),
                Output::RequestSnapshot(tid, fd) => TableOutput::Request(tid, FromBody::RequestSnapshot(fd)),
                Output::RequestDescriptorTable(tid) => {
                    TableOutput::Request(tid, FromBody::RequestDescriptorTable)
                }
                Output::RenewContact(tid, number) => {
                    TableOutput::Request(tid, FromBody::RenewContact(number))
                }
                Output::Open(pid, open) => TableOutput::Change(pid, FromBody::LocalOpen(open)),
                Output::Change(pid, change) => TableOutput::Change(pid, FromBody::DescriptorChange(change)),
            });
        }
    }

    pub(super) fn next_chunk_request(&mut self, store: Option<&FamilyStore>) -> Option<(HomePid, FromBody)> {
        self.read_ahead.next_request(&mut self.cache, store)
    }

    fn is_memory_short(&mut self) -> bool {
        self.memory_check.take_if(|(checked_at, _)| checked_at.elapsed() > MEMORY_CHECK_INTERVAL);
        self.memory_check.get_or_insert_with(|| (Instant::now(), procfs::is_memory_short())).1
    }
}

const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
