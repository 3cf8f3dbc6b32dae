//! The guest's copies of descriptor tables, which tell the number that `open` returns and the directory behind a descriptor.
//!
//! Home sends a table to a thread on request. The copy then follows that thread's calls. It is dropped before a call whose
//! effect is unknown, and before another thread changes the table.
//!
//! The guest answers a `dup2` if the replaced descriptor has a known duplicate, so that no other process can notice it,
//! and is not on a file server, for which home would have to wait. Only the last of them for each descriptor is sent home.

use std::collections::BTreeMap;

use foldhash::HashMap;
use machine::pid::HomePid;

use crate::call::TableEffect;
use crate::protocol::{DescriptorChange, DescriptorTable, InodeId, TRACKED_DESCRIPTORS, descriptor_bit};

#[derive(Debug, Default)]
pub(super) struct DescriptorTables {
    tables: HashMap<HomePid, Table>,
    /// The number of `dup2` calls that each thread has left to home since it last created a task.
    missed_duplications: HashMap<HomePid, u32>,
}

#[derive(Debug, Default)]
struct Table {
    known: DescriptorTable,
    /// Bit n is set if descriptor n is newer than home's report, and may be a directory or on a file server.
    uninspected: u64,
    /// The effect of a call that was left to home, until its result arrives.
    pending: Option<TableEffect>,
    /// For each descriptor, the bits of the others that are known to share its open file description at home.
    duplicates: BTreeMap<i32, u64>,
    /// The answered `dup2` calls that home does not know: the original of each replaced descriptor.
    unsent: BTreeMap<i32, i32>,
}

impl DescriptorTables {
    pub(super) fn insert(&mut self, tid: HomePid, mut known: DescriptorTable) {
        known.directories.truncate(TRACKED_DESCRIPTORS as usize);
        self.tables.insert(tid, Table { known, ..Table::default() });
    }

    pub(super) fn contains(&self, tid: HomePid) -> bool {
        self.tables.contains_key(&tid)
    }

    /// Drops a copy, whose changes must have been sent.
    pub(super) fn remove(&mut self, tid: HomePid) {
        self.tables.remove(&tid);
    }

    /// Like [`DescriptorTables::remove`], before a thread creates a task or exits.
    pub(super) fn reset(&mut self, tid: HomePid) {
        self.remove(tid);
        self.missed_duplications.remove(&tid);
    }

    fn settled(&self, tid: HomePid) -> Option<&Table> {
        self.tables.get(&tid).filter(|table| table.pending.is_none())
    }

    /// Returns the thread's first free number from `lowest` on, if the guest may give it out.
    pub(super) fn first_free(&self, tid: HomePid, lowest: u32) -> Option<i32> {
        let known = &self.settled(tid)?.known;
        let fd = known.used.checked_shr(lowest)?.trailing_ones() + lowest;
        (known.allows_local_opens && fd < TRACKED_DESCRIPTORS).then_some(fd.cast_signed())
    }

    pub(super) fn directory(&self, tid: HomePid, fd: i32) -> Option<InodeId> {
        self.settled(tid)?.directory(fd)
    }

    /// Returns whether a new report could tell more about the table, or about this descriptor in it.
    pub(super) fn is_report_useful(&self, tid: HomePid, fd: Option<i32>) -> bool {
        self.settled(tid).is_none_or(|table| table.uninspected & fd.map_or(0, descriptor_bit) != 0)
    }

    /// Returns whether the guest may answer `dup2(old, new)`. The unsent calls must not depend on each other.
    pub(super) fn allows_duplication(&self, tid: HomePid, old: i32, new: i32) -> bool {
        self.settled(tid).is_some_and(|table| {
            let replaced = table.unsent.keys().fold(0, |bits, fd| bits | descriptor_bit(*fd));
            table.known.allows_local_opens
                && table.known.used & !replaced & descriptor_bit(old) != 0
                && (table.known.remote | table.uninspected) & descriptor_bit(new) == 0
                && table.duplicates.get(&new).is_some_and(|others| others & !replaced != 0)
                && !table.unsent.values().any(|original| *original == new)
                && table.unsent.len() < UNSENT_DUPLICATIONS_MAX
        })
    }

    pub(super) fn on_local_duplication(&mut self, tid: HomePid, old: i32, new: i32) {
        let Some(table) = self.tables.get_mut(&tid) else { return };
        table.copy_entry(old, new);
        table.unsent.insert(new, old);
    }

    /// Counts a `dup2` that is left to home, and returns whether to ask for the table. A shell's few calls do not repay that.
    pub(super) fn on_missed_duplication(&mut self, tid: HomePid, new: i32) -> bool {
        let missed = self.missed_duplications.entry(tid).or_default();
        *missed = missed.saturating_add(1);
        *missed >= MISSED_DUPLICATIONS_MIN && self.is_report_useful(tid, Some(new))
    }

    /// Returns the answered `dup2` calls that home does not know, and takes them as sent.
    pub(super) fn take_unsent(&mut self, tid: HomePid) -> Vec<DescriptorChange> {
        let Some(table) = self.tables.get_mut(&tid) else { return Vec::new() };
        let unsent = std::mem::take(&mut table.unsent).into_iter();
        unsent
            .map(|(new, old)| {
                table.link(old, new);
                DescriptorChange::Duplicate { old, new, close_on_exec: false }
            })
            .collect()
    }

    /// Records that a call is left to home. This may be repeated for the same call.
    pub(super) fn begin(&mut self, tid: HomePid, effect: TableEffect) {
        let Some(table) = self.tables.get_mut(&tid) else { return };
        if effect == TableEffect::Unknown || table.pending.is_some_and(|pending| pending != effect) {
            self.remove(tid);
        } else if effect != TableEffect::None {
            table.pending = Some(effect);
        }
    }

    /// Applies the result of a call that home has executed.
    pub(super) fn complete(&mut self, tid: HomePid, effect: TableEffect, result: i64) {
        let Some(table) = self.tables.get_mut(&tid) else { return };
        let has_begun = table.pending.take().unwrap_or(TableEffect::None) == effect;
        match (effect, i32::try_from(result).unwrap_or(i32::MAX)) {
            _ if !has_begun => self.remove(tid),
            (TableEffect::None, _) | (TableEffect::Opens | TableEffect::Duplicates(_), ..0) => {}
            (TableEffect::Opens, fd) => {
                table.add(fd, None);
                table.uninspected |= descriptor_bit(fd);
            }
            (TableEffect::Duplicates(original), fd) => {
                table.copy_entry(original, fd);
                table.link(original, fd);
            }
            (TableEffect::Closes(fd), 0) => table.free(fd),
            (TableEffect::Closes(_) | TableEffect::Unknown, _) => self.remove(tid),
        }
    }

    /// Applies an `open` or `dup` that the guest has answered.
    pub(super) fn on_local_open(&mut self, tid: HomePid, fd: i32, directory: Option<InodeId>) {
        self.tables.entry(tid).and_modify(|table| table.add(fd, directory));
    }

    /// Applies a `close` that the guest has answered.
    pub(super) fn on_local_close(&mut self, tid: HomePid, fd: i32) {
        self.tables.entry(tid).and_modify(|table| table.free(fd));
    }
}

impl Table {
    fn directory(&self, fd: i32) -> Option<InodeId> {
        self.known.directories.iter().find(|(other, _)| *other == fd).map(|(_, inode)| *inode)
    }

    fn copy_entry(&mut self, original: i32, fd: i32) {
        let is_untracked = descriptor_bit(original) == 0;
        let copied = |bits: u64| if bits & descriptor_bit(original) != 0 { descriptor_bit(fd) } else { 0 };
        self.add(fd, self.directory(original));
        self.uninspected |= if is_untracked { descriptor_bit(fd) } else { copied(self.uninspected) };
        self.known.remote |= copied(self.known.remote);
    }

    /// Records that `fd` is now a duplicate of `original` at home.
    fn link(&mut self, original: i32, fd: i32) {
        self.unlink(fd);
        if descriptor_bit(fd) != 0 && descriptor_bit(original) != 0 {
            let others = *self.duplicates.entry(original).or_default() | descriptor_bit(original);
            let sharers =
                self.duplicates.iter_mut().filter(|(other, _)| others & descriptor_bit(**other) != 0);
            sharers.for_each(|(_, bits)| *bits |= descriptor_bit(fd));
            self.duplicates.insert(fd, others);
        }
    }

    fn unlink(&mut self, fd: i32) {
        if self.duplicates.remove(&fd).is_some() {
            self.duplicates.values_mut().for_each(|bits| *bits &= !descriptor_bit(fd));
        }
    }

    fn add(&mut self, fd: i32, directory: Option<InodeId>) {
        self.forget_kind(fd);
        self.known.used |= descriptor_bit(fd);
        self.known.directories.extend(directory.filter(|_| descriptor_bit(fd) != 0).map(|inode| (fd, inode)));
        // Home needs spare numbers to create a descriptor, and untracked ones could use them up.
        self.known.allows_local_opens &= descriptor_bit(fd) != 0;
    }

    fn free(&mut self, fd: i32) {
        self.known.used &= !descriptor_bit(fd);
        self.forget_kind(fd);
        self.unlink(fd);
    }

    fn forget_kind(&mut self, fd: i32) {
        self.uninspected &= !descriptor_bit(fd);
        self.known.remote &= !descriptor_bit(fd);
        self.known.directories.retain(|(other, _)| *other != fd);
    }
}

const UNSENT_DUPLICATIONS_MAX: usize = 8;
const MISSED_DUPLICATIONS_MIN: u32 = 8;
