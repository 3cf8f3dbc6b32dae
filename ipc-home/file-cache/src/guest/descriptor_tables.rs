//! The guest's copies of descriptor tables, which tell the number that `open` returns and the directory behind a descriptor.
//!
//! Home sends a table on request, and only for a process with one thread. The copy then follows that thread's calls, and
//! is dropped before a call whose effect is unknown.

use std::collections::HashMap;

use machine::pid::HomePid;

use crate::call::TableEffect;
use crate::protocol::{DescriptorTable, InodeId, TRACKED_DESCRIPTORS, descriptor_bit};

#[derive(Debug, Default)]
pub(super) struct DescriptorTables(HashMap<HomePid, Table>);

#[derive(Debug)]
struct Table {
    known: DescriptorTable,
    /// Bit n is set if descriptor n is newer than home's report, and may be a directory.
    uninspected: u64,
    /// The effect of a call that was left to home, until its result arrives.
    pending: Option<TableEffect>,
}

impl DescriptorTables {
    pub(super) fn insert(&mut self, tid: HomePid, mut known: DescriptorTable) {
        known.directories.truncate(TRACKED_DESCRIPTORS as usize);
        self.0.insert(tid, Table { known, uninspected: 0, pending: None });
    }

    pub(super) fn remove(&mut self, tid: HomePid) {
        self.0.remove(&tid);
    }

    fn settled(&self, tid: HomePid) -> Option<&Table> {
        self.0.get(&tid).filter(|table| table.pending.is_none())
    }

    /// Returns the number that the thread's next `open` gets, if the guest may give it out.
    pub(super) fn lowest_free(&self, tid: HomePid) -> Option<i32> {
        let known = &self.settled(tid)?.known;
        let fd = known.used.trailing_ones();
        (known.allows_local_opens && fd < TRACKED_DESCRIPTORS).then_some(fd.cast_signed())
    }

    pub(super) fn directory(&self, tid: HomePid, fd: i32) -> Option<InodeId> {
        self.settled(tid)?.directory(fd)
    }

    /// Returns whether a new report could tell more about the table, or about this descriptor in it.
    pub(super) fn is_report_useful(&self, tid: HomePid, fd: Option<i32>) -> bool {
        self.settled(tid).is_none_or(|table| table.uninspected & fd.map_or(0, descriptor_bit) != 0)
    }

    /// Records that a call is left to home. This may be repeated for the same call.
    pub(super) fn begin(&mut self, tid: HomePid, effect: TableEffect) {
        let Some(table) = self.0.get_mut(&tid) else { return };
        if effect == TableEffect::Unknown || table.pending.is_some_and(|pending| pending != effect) {
            self.remove(tid);
        } else if effect != TableEffect::None {
            table.pending = Some(effect);
        }
    }

    /// Applies the result of a call that home has executed.
    pub(super) fn complete(&mut self, tid: HomePid, effect: TableEffect, result: i64) {
        let Some(table) = self.0.get_mut(&tid) else { return };
        let has_begun = table.pending.take().unwrap_or(TableEffect::None) == effect;
        match (effect, i32::try_from(result).unwrap_or(i32::MAX)) {
            _ if !has_begun => self.remove(tid),
            (TableEffect::None, _) | (TableEffect::Opens | TableEffect::Duplicates(_), ..0) => {}
            (TableEffect::Opens, fd) => {
                table.add(fd, None);
                table.uninspected |= descriptor_bit(fd);
            }
            (TableEffect::Duplicates(original), fd) => {
                table.add(fd, table.directory(original));
                table.uninspected |=
                    if table.uninspected & descriptor_bit(original) == 0 { 0 } else { descriptor_bit(fd) };
            }
            (TableEffect::Closes(fd), 0) => table.free(fd),
            (TableEffect::Closes(_) | TableEffect::Unknown, _) => self.remove(tid),
        }
    }

    /// Applies an `open` that the guest has answered.
    pub(super) fn on_local_open(&mut self, tid: HomePid, fd: i32, directory: Option<InodeId>) {
        self.0.entry(tid).and_modify(|table| table.add(fd, directory));
    }

    /// Applies a `close` that the guest has answered.
    pub(super) fn on_local_close(&mut self, tid: HomePid, fd: i32) {
        self.0.entry(tid).and_modify(|table| table.free(fd));
    }
}

impl Table {
    fn directory(&self, fd: i32) -> Option<InodeId> {
        self.known.directories.iter().find(|(other, _)| *other == fd).map(|(_, inode)| *inode)
    }

    fn add(&mut self, fd: i32, directory: Option<InodeId>) {
        self.free(fd);
        self.known.used |= descriptor_bit(fd);
        self.known.directories.extend(directory.filter(|_| descriptor_bit(fd) != 0).map(|inode| (fd, inode)));
        // Home needs spare numbers to create a descriptor, and untracked ones could use them up.
        self.known.allows_local_opens &= descriptor_bit(fd) != 0;
    }

    fn free(&mut self, fd: i32) {
        self.known.used &= !descriptor_bit(fd);
        self.uninspected &= !descriptor_bit(fd);
        self.known.directories.retain(|(other, _)| *other != fd);
    }
}
