//! The state that the warden's event loop shares with the lookup thread: what is promised, and what is watched for it.

use std::collections::HashMap;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use machine::pid::{HomePid, LocalPid};
use parking_lot::Mutex;

use super::empty_files::EmptyFiles;
use super::mounts::Mounts;
use super::watches::{Change, Interest, Subject, WatchId, Watches};
use crate::budget::Claim;
use crate::protocol::{DirectoryId, Entry, PROMISED_BYTES_MAX, Update};
use crate::tree::Tree;

/// A session whose lock is never held during I/O on a user's file.
pub(super) type SharedSession = Arc<Mutex<Session>>;

#[derive(Debug)]
pub(super) struct Session {
    pub(super) tree: Tree,
    pub(super) mounts: Arc<Mounts>,
    pub(super) watches: Watches,
    /// The watches of the snapshots, by process and descriptor.
    snapshots: HashMap<(HomePid, i32), WatchId>,
    pub(super) empty_files: EmptyFiles,
    /// Counts the withdrawals of contexts, so that a context that was read before one is not promised after it.
    pub(super) context_generation: u64,
    outbox: Vec<Update>,
    has_withdrawal: bool,
    sent_bytes: usize,
    claim: Claim,
    /// Why the family gets no more promises.
    pub(super) refusal: Option<String>,
    /// Why there are no promises on the mount of the working directory that was looked up last.
    pub(super) cwd_refusal: Option<&'static str>,
    /// The update that has ended the session.
    end: Option<Update>,
}

impl Session {
    /// Starts a session in the mount namespace of a thread of this user.
    pub(super) fn open(tid: LocalPid, uid: u32, claim: Claim) -> io::Result<Session> {
        // Changes of the mounts must be noticed from before they are read.
        let watches = Watches::open(tid, uid)?;
        Ok(Session {
            tree: Tree::default(),
            mounts: Arc::new(Mounts::read(tid)?),
            watches,
            snapshots: HashMap::new(),
            empty_files: EmptyFiles::default(),
            context_generation: 0,
            outbox: Vec::new(),
            has_withdrawal: false,
            sent_bytes: 0,
            claim,
            refusal: None,
            cwd_refusal: None,
            end: None,
        })
    }

    /// Ends the session with [`Update::Reset`] or [`Update::Refuse`].
    pub(super) fn end(&mut self, last: Update) {
        if !self.has_ended() {
            self.tree = Tree::default();
            self.outbox.push(last.clone());
            (self.end, self.has_withdrawal) = (Some(last), true);
        }
    }

    /// Ends the session, and all promises to its family, for this reason.
    pub(super) fn refuse(&mut self, reason: String) {
        if !self.has_ended() {
            self.refusal = Some(reason);
        }
        self.end(Update::Refuse);
    }

    pub(super) fn has_ended(&self) -> bool {
        self.end.is_some()
    }

    pub(super) fn pending_updates(&self) -> u64 {
        self.outbox.len() as u64
    }

    /// Returns the new updates, and whether one is a withdrawal.
    pub(super) fn take_updates(&mut self) -> (Vec<Update>, bool) {
        self.read_events();
        self.probe_held_files();
        for (pid, fd) in self.empty_files.take_changed() {
            self.withdraw(Update::ForgetSnapshot(pid, fd));
        }
        (std::mem::take(&mut self.outbox), std::mem::take(&mut self.has_withdrawal))
    }

    /// Withdraws the held files that the uses read so far may have changed. A use that only the read in here finds is newer
    /// than the call of this method, and waits for the next one.
    pub(super) fn probe_held_files(&mut self) {
        if self.watches.needs_probe() {
            let changes = self.watches.probe();
            self.apply_changes(changes);
            self.read_events();
        }
    }

    /// Sends an update, unless the session has ended.
    pub(super) fn promise(&mut self, update: Update) {
        self.sent_bytes += update.metadata_bytes();
        if self.sent_bytes > PROMISED_BYTES_MAX || !self.claim.grow_to(self.sent_bytes) {
            self.end(Update::Reset);
        }
        if !self.has_ended() {
            let mut copy = update.clone();
            copy.held_file_mut().into_iter().for_each(|held| held.content = Vec::new());
            self.tree.apply(copy, 0);
            self.outbox.push(update);
        }
    }

    fn withdraw(&mut self, update: Update) {
        self.has_withdrawal = true;
        self.promise(update);
    }

    /// Starts to watch a file or directory. Earlier events, such as that of opening it, do not count as its changes.
    pub(super) fn watch(&mut self, file: BorrowedFd<'_>, interest: Interest) -> Option<WatchId> {
        self.read_events();
        if self.watches.is_full() {
            self.end(Update::Reset);
        }
        self.watches.add(file, interest).ok().filter(|_| !self.has_ended())
    }

    /// Withdraws the promises that the pending events affect.
    pub(super) fn read_events(&mut self) {
        match self.watches.read_changes() {
            Some(changes) => self.apply_changes(changes),
            None => self.end(Update::Reset),
        }
    }

    fn apply_changes(&mut self, changes: Vec<(Subject, Change)>) {
        for (subject, change) in changes {
            match (subject, change) {
                (Subject::Directory(id), Change::Everything) => self.forget_directory(id),
                (Subject::Directory(id), Change::Attributes) => self.forget_attributes(id),
                (Subject::Directory(id), Change::Entry(name)) => {
                    self.forget_attributes(id);
                    if *self.tree.entry(id, &name) != Entry::Unknown {
                        self.withdraw(Update::SetEntry(id, name, Entry::Unknown));
                    }
                }
                (Subject::File(id, name), _) => {
                    if matches!(self.tree.entry(id, &name), Entry::File(Some(_))) {
                        self.withdraw(Update::SetEntry(id, name, Entry::File(None)));
                    }
                }
                (Subject::Snapshot(pid, fd), _) => {
                    self.snapshots.remove(&(pid, fd));
                    self.withdraw(Update::ForgetSnapshot(pid, fd));
                }
            }
        }
    }

    fn forget_directory(&mut self, id: DirectoryId) {
        if let Some((parent, name)) = self.tree.parent(id).cloned() {
            self.withdraw(Update::SetEntry(parent, name, Entry::Unknown));
        } else if self.tree.is_root(id) {
            self.end(Update::Reset);
        }
    }

    fn forget_attributes(&mut self, id: DirectoryId) {
        if self.tree.has_attributes(id) {
            self.withdraw(Update::SetAttributes(id, None));
        }
    }

    pub(super) fn forget_threads(&mut self) {
        self.context_generation += 1;
        self.withdraw(Update::ForgetThreads);
    }

    pub(super) fn forget_thread(&mut self, tid: HomePid) {
        self.context_generation += 1;
        if self.tree.has_thread(tid) {
            self.withdraw(Update::ForgetThread(tid));
        }
        let descriptors: Vec<_> = self.snapshots.keys().filter(|(owner, _)| *owner == tid).copied().collect();
        descriptors.into_iter().for_each(|descriptor| self.release_snapshot(descriptor));
    }

    pub(super) fn add_snapshot(&mut self, (pid, fd): (HomePid, i32), watch: WatchId) {
        self.watches.attach(watch, Subject::Snapshot(pid, fd));
        self.snapshots.insert((pid, fd), watch);
    }

    /// Stops watching for a snapshot that the guest no longer uses.
    pub(super) fn release_snapshot(&mut self, (pid, fd): (HomePid, i32)) {
        self.empty_files.remove((pid, fd));
        if let Some(watch) = self.snapshots.remove(&(pid, fd)) {
            self.watches.detach(watch, &Subject::Snapshot(pid, fd));
        }
    }
}
