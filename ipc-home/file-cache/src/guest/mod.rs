//! The guest's side: answers calls from promises, without I/O or clocks.

mod contacts;
mod descriptor_tables;
mod descriptors;
mod forwarded_reads;
mod lookups;
mod open_file;
mod open_files;
mod paths;
mod releases;
mod threads;
mod window;
mod writes;

use std::collections::VecDeque;
use std::time::Instant;

use machine::pid::HomePid;

pub use self::contacts::CONTACT_VALIDITY;
use self::contacts::Contacts;
use self::descriptor_tables::DescriptorTables;
use self::forwarded_reads::ForwardedReads;
use self::lookups::LookupFilter;
use self::open_file::FILE_BYTES_MAX;
use self::open_files::OpenFiles;
use self::releases::Releases;
use self::threads::Threads;
pub use self::writes::WriteLogs;
use crate::call::{Answer, Call, Kind, Operation, PathCall, PathQuestion};
use crate::protocol::{
    CHUNK_BYTES, Chunk, DescriptorChange, FileId, HELD_BYTES_MAX, LocalOpen, Lookup, PROMISED_BYTES_MAX,
    Update, Want,
};
use crate::reach::Reach;
use crate::tree::Tree;

/// The promises that a guest holds for one family.
///
/// # Calling order for a system call
///
/// 1. [`Cache::answer`] has no effect. If its output can be written, [`Cache::on_answered`] applies the call.
/// 2. Otherwise [`Cache::on_unanswered`] precedes [`Cache::flush_for_call`], [`Cache::on_call_sent`],
///    [`Cache::on_reply`] and [`Cache::on_completed`].
/// 3. What [`Cache::next_output`] returns must be sent ahead of the thread's next message. Home must have a process's
///    changes and new descriptors before it executes any of its later calls. [`Cache::on_changes_confirmed`] reports that.
///
/// [`Cache::add_thread`] must precede any other method for a thread that is not a leader.
#[derive(Debug, Default)]
pub struct Cache {
    tree: Tree,
    /// Number of the last update that was applied.
    applied: u64,
    /// Number of the last withdrawal that home has announced.
    announced: u64,
    /// Total size of the updates since the last reset.
    received_bytes: usize,
    is_refused: bool,
    /// Whether the promises of home's current session are dropped.
    is_discarding: bool,
    contacts: Contacts,
    threads: Threads,
    files: OpenFiles,
    tables: DescriptorTables,
    releases: Releases,
    forwarded_reads: ForwardedReads,
    lookups: LookupFilter,
    outputs: VecDeque<Output>,
}

/// A message for home.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// A request for promises.
    Lookup(Lookup),
    /// A change to a descriptor of this process.
    Change(HomePid, DescriptorChange),
    /// A request for content, for the call stream of this thread.
    ReadAhead(HomePid, Chunk),
    /// A new descriptor of this process.
    Open(HomePid, LocalOpen),
    /// A request for the call stream of this thread, to which home replies with the same number.
    RenewContact(HomePid, u64),
    /// Home may close these held files.
    Release(Vec<FileId>),
}

impl Cache {
    /// Returns whether home may still make promises.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        !self.is_refused || !self.files.is_empty()
    }

    /// Records the process of a thread. This may be repeated.
    pub fn add_thread(&mut self, pid: HomePid, tid: HomePid) {
        self.threads.add(pid, tid);
    }

    /// Returns the process of a thread.
    #[must_use]
    pub fn pid_of(&self, tid: HomePid) -> HomePid {
        self.threads.leader(tid)
    }

    /// Returns whether a process has threads besides its leader.
    #[must_use]
    pub fn has_other_threads(&self, pid: HomePid) -> bool {
        self.threads.has_others(pid)
    }

    /// Returns the memory that the promises take, or can take by reading ahead.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.received_bytes + self.tree.held_bytes() + self.files.content_bytes_max()
    }

    /// Like [`Cache::apply`], but drops all promises until home starts afresh. It soon does, because it gets no lookups.
    pub fn discard(&mut self, update: Update) {
        self.is_discarding = true;
        self.apply(update);
    }

    /// Returns whether [`Cache::discard`] is still in effect.
    #[must_use]
    pub fn is_discarding(&self) -> bool {
        self.is_discarding
    }

    /// Applies the next update from home.
    pub fn apply(&mut self, mut update: Update) {
        self.applied += 1;
        self.received_bytes += update.metadata_bytes();
        self.is_discarding &= !matches!(update, Update::Reset | Update::Refuse);
        if self.is_discarding {
            self.releases.on_withdrawn(update.held_file().map(|held| held.id));
            update = Update::Reset;
        }
        // Home stops at half these sizes.
        if self.is_refused
            || self.received_bytes > 2 * PROMISED_BYTES_MAX
            || self.tree.held_bytes() > 2 * HELD_BYTES_MAX
        {
            self.releases.on_withdrawn(update.held_file().map(|held| held.id));
            update = Update::Refuse;
        }
        match update {
            Update::Reset | Update::Refuse => {
                (self.received_bytes, self.is_refused) = (0, update == Update::Refuse);
                self.files.withdraw_all(self.applied);
                self.lookups.clear();
            }
            Update::ForgetSnapshot(pid, fd) => {
                self.files.withdraw(self.threads.holders(pid), fd, self.applied)
            }
            _ => {}
        }
        let withdrawn = self.tree.apply(update, self.applied);
        if !withdrawn.is_empty() {
            self.files.withdraw_held(&withdrawn);
            self.releases.on_withdrawn(withdrawn);
        }
    }

    /// Suspends all answers until the update with this number has been applied.
    pub fn announce_withdrawal(&mut self, number: u64) {
        self.announced = self.announced.max(number);
    }

    /// Returns the number of the last announced withdrawal, if it has been applied.
    #[must_use]
    pub fn settled_withdrawal(&self) -> Option<u64> {
        (self.applied >= self.announced).then_some(self.announced)
    }

    /// Records input that may tell a program of a change, and that did not come on a thread's call stream.
    pub fn on_outside_input(&mut self) {
        self.contacts.clear();
    }

    /// Outputs the descriptors and offsets that home needs for a call that a thread is about to send.
    pub fn flush_for_call(&mut self, tid: HomePid, call: &Call) {
        self.prepare_call(tid, Reach::of(call));
        self.files.send_offsets(tid, &mut self.outputs);
    }

    /// Records that a thread sends a call home.
    pub fn on_call_sent(&mut self, tid: HomePid, call: &Call, now: Instant) {
        self.tables.begin(tid, call.table_effect);
        self.threads.on_call_sent(tid, Reach::of(call));
        self.contacts.on_call_sent(tid, now, self.applied);
    }

    /// Records that home has replied to a thread.
    pub fn on_reply(&mut self, tid: HomePid) {
        self.contacts.on_reply(tid);
        self.threads.on_reply(tid);
    }

    /// Asks home to extend the time for which a thread gets answers, if that is due, so that none of its calls must wait for it.
    /// Returns whether it was due.
    pub fn renew_contact(&mut self, tid: HomePid, now: Instant) -> bool {
        let Some(number) = self.contacts.start_renewal(tid, now) else { return false };
        if number.is_multiple_of(RENEWALS_PER_OFFSET) {
            self.files.send_offsets(tid, &mut self.outputs);
        }
        self.outputs.push_back(Output::RenewContact(tid, number));
        true
    }

    /// Records home's reply to an [`Output::RenewContact`].
    pub fn on_contact_renewed(&mut self, tid: HomePid, number: u64) {
        self.contacts.on_renewed(tid, number);
    }

    /// Applies a call that only home has answered.
    pub fn on_completed(&mut self, tid: HomePid, call: &Call, result: i64) {
        self.tables.complete(tid, call.table_effect, result);
        match call.kind {
            Kind::Descriptor(fd, Operation::Seek { .. }) if !self.files.awaits_result(tid, fd) => {}
            Kind::Descriptor(fd, operation @ (Operation::Read { .. } | Operation::Seek { .. }))
                if self.files.contains(tid, fd) =>
            {
                if !u64::try_from(result).is_ok_and(|result| result <= FILE_BYTES_MAX) {
                    return self.files.give_back(tid, |other| other == fd, &mut self.outputs);
                }
                self.files.apply(tid, fd, operation, result, &mut self.outputs);
                self.files.mark_offset_sent(tid, fd);
            }
            Kind::Descriptor(fd, Operation::Read { .. }) if result > 0 => self.forwarded_reads.count(tid, fd),
            Kind::Descriptor(fd, Operation::Close) => self.forwarded_reads.forget(tid, fd),
            _ => {}
        }
    }

    /// Returns the length of the chunk of an [`Output::ReadAhead`], if [`Cache::add_chunk`] would take it now.
    #[must_use]
    pub fn next_chunk_bytes(&self, tid: HomePid, chunk: Chunk) -> Option<u64> {
        self.files.next_chunk_bytes(tid, chunk)
    }

    /// Adds the content for an [`Output::ReadAhead`].
    pub fn add_chunk(&mut self, tid: HomePid, chunk: Chunk, content: Vec<u8>) {
        self.files.add_chunk(tid, chunk, content);
    }

    /// Returns the outcome of a call, if the promises decide it.
    #[must_use]
    pub fn answer(&self, tid: HomePid, call: &Call, now: Instant) -> Option<Answer> {
        if let Kind::Descriptor(fd, Operation::Close) = call.kind {
            return self.files.answer(tid, fd, Operation::Close);
        }
        self.settled_withdrawal()?;
        let visible = self.contacts.visible_update(tid, now)?;
        let context = || self.tree.context(tid, visible).ok();
        match &call.kind {
            Kind::Path(call) => self.answer_path(tid, call, visible),
            &Kind::Descriptor(fd, Operation::Duplicate { lowest, .. }) => {
                self.answer_with_new_descriptor(tid, lowest).filter(|_| self.files.is_unsent(tid, fd))
            }
            Kind::Descriptor(fd, operation) => self.files.answer(tid, *fd, *operation),
            &Kind::Duplicate { old, new } => {
                self.allows_duplication(tid, old, new).then(|| Answer::result(new.into()))
            }
            Kind::GetCwd { buffer, size } => {
                let mut path = self.tree.path_of(context()?.cwd?)?;
                path.push(0);
                (path.len() as u64 <= *size).then(|| Answer::bytes(*buffer, &path))
            }
            Kind::GetUid => Some(Answer::result(context()?.uid.into())),
            Kind::GetGid => Some(Answer::result(context()?.gid.into())),
            Kind::Harmless(_) | Kind::Other => None,
        }
    }

    /// Applies a call whose answer the program has received.
    pub fn on_answered(&mut self, tid: HomePid, call: &Call, answer: &Answer) {
        let reach = Reach::of(call);
        if reach.overlaps(Reach::TABLE) && answer.result >= 0 {
            self.take_from_other_threads(tid, reach);
        }
        match (&call.kind, i32::try_from(answer.result)) {
            (&Kind::Duplicate { old, new }, _) => self.tables.on_local_duplication(tid, old, new),
            (&Kind::Descriptor(old, Operation::Duplicate { close_on_exec, .. }), Ok(new)) => {
                self.files.duplicate(tid, old, new, close_on_exec);
                self.tables.on_local_open(tid, new, self.tables.directory(tid, old));
            }
            (&Kind::Descriptor(fd, operation), _) => {
                self.files.apply(tid, fd, operation, answer.result, &mut self.outputs);
                if operation == Operation::Close {
                    self.tables.on_local_close(tid, fd);
                }
            }
            (Kind::Path(call @ PathCall { question: PathQuestion::Open { flags }, .. }), Ok(fd @ 0..)) => {
                self.open_locally(tid, call, (fd, *flags));
            }
            _ => {}
        }
    }

    /// Prepares for a call that the cache has not answered, and asks for the promises that it lacked.
    /// Returns what to ask for with the call itself.
    pub fn on_unanswered(&mut self, tid: HomePid, call: &Call, now: Instant) -> Option<Want> {
        let mut wants = None;
        self.prepare_call(tid, Reach::of(call));
        let (files, outputs) = (&mut self.files, &mut self.outputs);
        match call.kind {
            Kind::Descriptor(
                _,
                Operation::GetStatusFlags
                | Operation::GetCloseOnExec
                | Operation::SetCloseOnExec(_)
                | Operation::GetTerminalSettings
                | Operation::Stat { .. },
            ) => {}
            Kind::Descriptor(fd, Operation::Seek { .. }) if files.is_empty_file(tid, fd) => {}
            Kind::Duplicate { old, new } => {
                let is_old_kept = files.is_empty_file(tid, old);
                files.give_back(tid, |fd| fd == new || fd == old && !is_old_kept, outputs);
                wants = self.tables.on_missed_duplication(tid, new).then_some(Want::DescriptorTable);
            }
            Kind::Other => files.give_back(tid, |_| true, outputs),
            // The result tells the new offset.
            Kind::Descriptor(fd, Operation::Read { .. } | Operation::Seek { .. })
                if files.await_result(tid, fd) => {}
            // A larger read could be sent in pieces, and the offset after the first one would be useless.
            Kind::Descriptor(fd, Operation::Read { count: ..=CHUNK_BYTES, .. })
                if !files.contains(tid, fd) && self.forwarded_reads.is_request_due(tid, fd) =>
            {
                wants = Some(Want::Snapshot(fd));
            }
            Kind::Descriptor(used, _) | Kind::Harmless(Some(used)) => {
                files.give_back(tid, |fd| fd == used, outputs);
            }
            Kind::Path(ref call) => wants = self.on_path_miss(tid, call, now),
            _ => {}
        }
        self.tables.begin(tid, call.table_effect);
        wants
    }

    /// Applies a call that both the cache and home have answered. Home needs no change for it.
    pub fn on_answered_by_both(&mut self, tid: HomePid, call: &Call, answer: &Answer) {
        if let Kind::Descriptor(fd, operation) = call.kind {
            self.files.apply(tid, fd, operation, answer.result, &mut self.outputs);
            self.files.mark_offset_sent(tid, fd);
        }
        self.tables.complete(tid, call.table_effect, answer.result);
    }

    /// Drops the state of a thread that has exited.
    pub fn on_thread_exit(&mut self, tid: HomePid) {
        self.contacts.remove(tid);
        self.files.remove_thread(tid);
        self.tables.reset(tid);
        self.threads.remove(tid);
        self.releases.on_confirmed(tid);
        self.forwarded_reads.remove_thread(tid);
    }

    /// Returns the next message for home.
    pub fn next_output(&mut self) -> Option<Output> {
        if self.is_discarding {
            self.outputs.retain(|output| !matches!(output, Output::Lookup(_)));
        }
        match self.outputs.pop_front() {
            Some(Output::Change(tid, change)) => Some(Output::Change(self.threads.leader(tid), change)),
            Some(Output::Open(tid, open)) => Some(Output::Open(self.threads.leader(tid), open)),
            Some(other) => Some(other),
            None => {
                let released = self.releases.take(|file| self.files.has_unsent(file));
                (!released.is_empty()).then_some(Output::Release(released))
            }
        }
    }
}

/// One in so many renewals brings home's file offsets up to date, for tools such as `pv -d` that show a reader's progress.
const RENEWALS_PER_OFFSET: u64 = 17;

#[cfg(test)]
mod tests;
