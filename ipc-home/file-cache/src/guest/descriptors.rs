//! Decides when a thread gets a snapshot or a copy of the descriptor table, and when it must leave them to home.

use machine::pid::HomePid;

use super::{Cache, Output};
use crate::call::{Answer, Call};
use crate::protocol::{DescriptorChange, DescriptorTable, Snapshot};
use crate::reach::Reach;

impl Cache {
    /// Starts to serve a descriptor, once the thread's call has completed. `is_new` says that this call has opened it.
    /// Returns whether the snapshot is kept.
    pub fn add_snapshot(&mut self, tid: HomePid, snapshot: Snapshot, content: Vec<u8>, is_new: bool) -> bool {
        self.forwarded_reads.forget(tid, snapshot.fd);
        self.become_holder(tid, Reach::descriptor(snapshot.fd))
            && self.files.add(tid, snapshot, content, is_new)
    }

    /// Returns whether the guest maintains the offset of this descriptor for a thread.
    #[must_use]
    pub fn serves_descriptor(&self, tid: HomePid, fd: i32) -> bool {
        self.files.contains(tid, fd)
    }

    /// Adds the table that home has sent for a [`Want`](crate::Want), once the thread's call has completed.
    pub fn add_descriptor_table(&mut self, tid: HomePid, table: DescriptorTable) {
        if self.become_holder(tid, Reach::TABLE) {
            self.tables.insert(tid, table);
        }
    }

    /// Returns whether another thread may have changed the result of this thread's last forwarded call.
    #[must_use]
    pub fn was_disturbed(&self, tid: HomePid, call: &Call) -> bool {
        !self.threads.was_undisturbed(tid, Reach::of(call))
    }

    fn become_holder(&mut self, tid: HomePid, subject: Reach) -> bool {
        let is_allowed = self.threads.was_undisturbed(tid, subject)
            && self.threads.holders(tid).filter(|holder| *holder != tid).count() < HOLDERS_PER_PROCESS_MAX;
        if is_allowed {
            self.threads.set_holder(tid, true);
        }
        is_allowed
    }

    /// Returns the first free number from `lowest` on, if the guest may create another descriptor for the thread.
    pub(super) fn answer_with_new_descriptor(&self, tid: HomePid, lowest: u32) -> Option<Answer> {
        (self.files.has_room(tid) && self.releases.has_room(self.threads.leader(tid))).then_some(())?;
        Some(Answer::result(self.tables.first_free(tid, lowest)?.into()))
    }

    /// Only a leader gets this answer, because the guest warden must remember it for as long as the process runs.
    pub(super) fn allows_duplication(&self, tid: HomePid, old: i32, new: i32) -> bool {
        self.threads.leader(tid) == tid
            && self.tables.allows_duplication(tid, old, new)
            && !self.files.contains(tid, new)
            && (!self.files.contains(tid, old) || self.files.is_empty_file(tid, old))
    }

    /// Records that a thread has writes which home has not executed, and which may be for one of its empty files.
    pub fn on_unconfirmed_writes(&mut self, tid: HomePid) {
        self.files.remove_empty_files(tid);
    }

    /// Prepares for a message with which a thread maps a file.
    pub fn on_mapping(&mut self, tid: HomePid) {
        self.prepare_call(tid, Reach::default());
    }

    /// Prepares for a message with which a thread creates a task or executes a program, until home's reply.
    pub fn on_clone_or_exec(&mut self, tid: HomePid) {
        self.take_from_other_threads(tid, Reach::ALL);
        self.give_back_descriptors(tid);
        self.threads.on_call_sent(tid, Reach::ALL);
    }

    /// Leaves all descriptors of a thread to home, as before it exits or migrates.
    pub fn give_back_descriptors(&mut self, tid: HomePid) {
        self.send_unsent(tid);
        self.files.give_back(tid, |_| true, &mut self.outputs);
        self.tables.reset(tid);
    }

    /// Leaves the descriptors of all threads to home.
    pub fn give_back_all(&mut self) {
        self.threads.callers().into_iter().for_each(|tid| self.give_back_descriptors(tid));
    }

    /// Like [`Cache::give_back_descriptors`], for a process that exits. Home need not create descriptors for that.
    pub fn give_back_before_exit(&mut self, tid: HomePid) {
        self.files.drop_unsent(tid);
        self.give_back_descriptors(tid);
    }

    /// Records that home has received all of a process's changes and new descriptors.
    pub fn on_changes_confirmed(&mut self, pid: HomePid) {
        self.releases.on_confirmed(pid);
    }

    /// Makes home's descriptors ready for a call of this thread.
    pub(super) fn prepare_call(&mut self, tid: HomePid, reach: Reach) {
        self.take_from_other_threads(tid, reach);
        self.send_unsent(tid);
    }

    /// Sends home the changes of the process's other threads, and takes from them what a call of this one can affect.
    pub(super) fn take_from_other_threads(&mut self, tid: HomePid, reach: Reach) {
        self.threads.on_call(tid, reach);
        let others: Vec<HomePid> = self.threads.holders(tid).filter(|holder| *holder != tid).collect();
        for other in others {
            self.send_unsent(other);
            self.files.send_offsets(other, &mut self.outputs);
            self.files.give_back(other, |fd| reach.overlaps(Reach::descriptor(fd)), &mut self.outputs);
            if reach.overlaps(Reach::TABLE) {
                self.tables.remove(other);
            }
            self.threads.set_holder(other, self.files.count(other) > 0 || self.tables.contains(other));
        }
    }

    /// Sends home the descriptors that the guest has opened or replaced for a thread.
    fn send_unsent(&mut self, tid: HomePid) {
        for (open, original) in self.files.take_unsent(tid) {
            self.releases.on_open_sent(self.threads.leader(tid), open.file);
            let (new, close_on_exec) = (open.fd, open.flags & libc::O_CLOEXEC != 0);
            self.outputs.push_back(match original {
                Some(old) => Output::Change(tid, DescriptorChange::Duplicate { old, new, close_on_exec }),
                None => Output::Open(tid, open),
            });
        }
        self.outputs
            .extend(self.tables.take_unsent(tid).into_iter().map(|change| Output::Change(tid, change)));
    }
}

/// Maximum number of threads of a process that have snapshots. It bounds the process's queue of changes at home.
const HOLDERS_PER_PROCESS_MAX: usize = 8;
