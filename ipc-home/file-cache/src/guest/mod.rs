//! The guest's side: answers calls from promises, without I/O or clocks.

mod contacts;
mod forwarded_reads;
mod lookups;
mod open_files;
mod window;
mod writes;

use std::collections::VecDeque;
use std::time::Instant;

use machine::pid::HomePid;

pub use self::contacts::CONTACT_VALIDITY;
use self::contacts::Contacts;
use self::forwarded_reads::ForwardedReads;
use self::lookups::LookupFilter;
use self::open_files::OpenFiles;
pub use self::writes::WriteLogs;
use crate::call::{Answer, Call, Kind, Operation, PathQuestion};
use crate::protocol::{
    Attributes, CHUNK_BYTES, Chunk, DescriptorChange, Lookup, PROMISED_BYTES_MAX, Snapshot, Update,
};
use crate::tree::{Found, Gap, Tree};

/// The promises that a guest holds for one family.
///
/// # Calling order for a system call
///
/// 1. [`Cache::answer`] has no effect. If its output can be written, [`Cache::on_answered`] applies the call.
/// 2. Otherwise [`Cache::on_unanswered`] precedes [`Cache::on_call_sent`], [`Cache::on_reply`] and
///    [`Cache::on_completed`].
/// 3. What [`Cache::next_output`] returns must be sent ahead of the thread's next message.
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
    contacts: Contacts,
    files: OpenFiles,
    forwarded_reads: ForwardedReads,
    lookups: LookupFilter,
    outputs: VecDeque<Output>,
}

/// A message for home.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// A request for promises.
    Lookup(Lookup),
    /// A change for the call stream of this thread.
    Change(HomePid, DescriptorChange),
    /// A request for content, for the call stream of this thread.
    ReadAhead(HomePid, Chunk),
    /// A request for a snapshot of this descriptor as of the end of the thread's next call, which reads it.
    RequestSnapshot(HomePid, i32),
}

impl Cache {
    /// Returns whether home may still make promises.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        !self.is_refused || !self.files.is_empty()
    }

    /// Applies the next update from home.
    pub fn apply(&mut self, mut update: Update) {
        self.applied += 1;
        self.received_bytes += update.size_bytes();
        // Home resets at half this size.
        if self.is_refused || self.received_bytes > 2 * PROMISED_BYTES_MAX {
            update = Update::Refuse;
        }
        match update {
            Update::Reset | Update::Refuse => {
                (self.received_bytes, self.is_refused) = (0, update == Update::Refuse);
                self.files.withdraw_all(self.applied);
            }
            Update::ForgetSnapshot(pid, fd) => self.files.withdraw(pid, fd, self.applied),
            _ => {}
        }
        self.tree.apply(update, self.applied);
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

    /// Prepares for a call that a thread is about to send home.
    pub fn on_call_sent(&mut self, tid: HomePid, now: Instant) {
        self.files.send_offsets(tid, &mut self.outputs);
        self.contacts.on_call_sent(tid, now, self.applied);
    }

    /// Records that home has replied to a thread.
    pub fn on_reply(&mut self, tid: HomePid) {
        self.contacts.on_reply(tid);
    }

    /// Applies a call that only home has answered.
    pub fn on_completed(&mut self, tid: HomePid, call: &Call, result: i64) {
        match call.0 {
            Kind::Descriptor(fd, read @ Operation::Read { .. }) if self.files.contains(tid, fd) => {
                if result < 0 {
                    return self.files.give_back(tid, |other| other == fd, &mut self.outputs);
                }
                self.files.apply(tid, fd, read, result, &mut self.outputs);
                self.files.mark_offset_sent(tid, fd);
            }
            Kind::Descriptor(fd, Operation::Read { .. }) if result > 0 => self.forwarded_reads.count(tid, fd),
            Kind::Descriptor(fd, Operation::Close) => self.forwarded_reads.forget(tid, fd),
            _ => {}
        }
    }

    /// Starts to serve a descriptor of the only thread of a process. `is_new` says that the thread has just opened it.
    pub fn add_snapshot(&mut self, tid: HomePid, snapshot: Snapshot, content: Vec<u8>, is_new: bool) {
        self.forwarded_reads.forget(tid, snapshot.fd);
        self.files.add(tid, snapshot, content, is_new);
    }

    /// Adds the content that home has sent for an [`Output::ReadAhead`].
    pub fn add_chunk(&mut self, tid: HomePid, chunk: Chunk, content: Vec<u8>) {
        self.files.add_chunk(tid, chunk, content);
    }

    /// Returns the outcome of a call, if the promises decide it.
    #[must_use]
    pub fn answer(&self, tid: HomePid, call: &Call, now: Instant) -> Option<Answer> {
        if let Kind::Descriptor(fd, Operation::Close) = call.0 {
            return self.files.answer(tid, fd, Operation::Close);
        }
        self.settled_withdrawal()?;
        let visible = self.contacts.visible_update(tid, now)?;
        let context = || self.tree.context(tid, visible).ok();
        match &call.0 {
            Kind::Path { path, follows, question } => {
                answer_question(*question, &self.tree.resolve(context()?.cwd, path, *follows, visible).ok()?)
            }
            Kind::Descriptor(fd, operation) => self.files.answer(tid, *fd, *operation),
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
        if let Kind::Descriptor(fd, operation) = call.0 {
            self.files.apply(tid, fd, operation, answer.result, &mut self.outputs);
        }
    }

    /// Prepares for a call that the cache has not answered, and asks for the promises that it lacked.
    pub fn on_unanswered(&mut self, tid: HomePid, call: &Call, now: Instant) {
        let (files, outputs) = (&mut self.files, &mut self.outputs);
        match call.0 {
            Kind::Other => files.give_back(tid, |_| true, outputs),
            // The read's result tells the new offset.
            Kind::Descriptor(fd, Operation::Read { .. }) if files.await_read(tid, fd) => {}
            // A larger read could be sent in pieces, and the offset after the first one would be useless.
            Kind::Descriptor(fd, Operation::Read { count: ..=CHUNK_BYTES, .. })
                if !files.contains(tid, fd) && self.forwarded_reads.is_request_due(tid, fd) =>
            {
                outputs.push_back(Output::RequestSnapshot(tid, fd));
            }
            Kind::Descriptor(used, _) | Kind::Harmless(Some(used)) => {
                files.give_back(tid, |fd| fd == used, outputs);
            }
            _ => {}
        }
        if let Kind::Path { path, follows, question } = &call.0
            && !self.is_refused
            && (self.tree.has_root() || self.lookups.is_busy(now))
            && let Some(lookup) = self.lookup_for(tid, path, *follows, *question)
        {
            self.outputs.push_back(Output::Lookup(lookup));
        }
    }

    /// Applies a call that both the cache and home have answered. Home needs no change for it.
    pub fn on_answered_by_both(&mut self, tid: HomePid, call: &Call, answer: &Answer) {
        self.on_answered(tid, call, answer);
        if let Kind::Descriptor(fd, _) = call.0 {
            self.files.mark_offset_sent(tid, fd);
        }
    }

    fn lookup_for(
        &mut self,
        tid: HomePid,
        path: &[u8],
        follows: bool,
        question: PathQuestion,
    ) -> Option<Lookup> {
        let wants_attributes = match question {
            PathQuestion::Stat { .. } => true,
            PathQuestion::Access { mode } => mode != libc::F_OK && mode & libc::W_OK == 0,
            PathQuestion::ReadLink { .. } | PathQuestion::FailsIfMissing => false,
        };
        let context = self.tree.context(tid, u64::MAX);
        let wants_file_attributes = match context
            .and_then(|context| self.tree.resolve(context.cwd, path, follows, u64::MAX))
        {
            Err(Gap::Context | Gap::Entry(..)) => false,
            Ok(Found::Directory(_, None)) if wants_attributes => false,
            Ok(Found::File(id, name, None)) if wants_attributes && self.lookups.is_repeated(id, name) => true,
            _ => return None,
        };
        let path = path.to_vec();
        Some(Lookup {
            tid,
            path,
            follows,
            wants_directory_attributes: wants_attributes,
            wants_file_attributes,
        })
    }

    /// Leaves all descriptors of a thread to home, before it creates a task, executes a program or exits.
    pub fn give_back_descriptors(&mut self, tid: HomePid) {
        self.files.give_back(tid, |_| true, &mut self.outputs);
    }

    /// Drops the state of a thread that has exited.
    pub fn on_thread_exit(&mut self, tid: HomePid) {
        self.contacts.remove(tid);
        self.files.remove_thread(tid);
        self.forwarded_reads.remove_thread(tid);
    }

    /// Returns the next message for home.
    pub fn next_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }
}

fn answer_question(question: PathQuestion, found: &Found<'_>) -> Option<Answer> {
    let attributes: Option<&Attributes> = match *found {
        Found::Error(errno) => return Some(Answer::error(errno)),
        Found::Directory(_, attributes) | Found::File(_, _, attributes) => attributes,
        Found::Symlink(_) => None,
    };
    match (question, found) {
        (PathQuestion::FailsIfMissing, _) => None,
        (PathQuestion::Stat { buffer }, _) => Some(Answer::stat(buffer, &attributes?.stat)),
        (PathQuestion::ReadLink { buffer, size }, Found::Symlink(target)) => {
            Some(Answer::bytes(buffer, &target[..size.min(target.len())]))
        }
        (PathQuestion::ReadLink { .. }, _) => Some(Answer::error(libc::EINVAL)),
        (PathQuestion::Access { mode: libc::F_OK }, _) => Some(Answer::result(0)),
        // A file system can become read-only, and a file immutable, without an event.
        (PathQuestion::Access { mode }, _) if mode & libc::W_OK != 0 => None,
        (PathQuestion::Access { mode }, _) if attributes?.is_executable || mode & libc::X_OK == 0 => {
            Some(Answer::result(0))
        }
        (PathQuestion::Access { .. }, _) => Some(Answer::error(libc::EACCES)),
    }
}

#[cfg(test)]
mod tests;
