//! The descriptors whose offset the guest maintains.
//!
//! Each belongs to a process with one thread, and shares its open file description with no other descriptor. Only that
//! thread's calls can therefore observe the offset, and home receives it before each of them. A call that could move,
//! share or replace the descriptor *gives it back* to home for good.

use std::collections::{BTreeMap, VecDeque};

use machine::pid::HomePid;

use super::Output;
use crate::call::{Answer, Operation};
use crate::protocol::{DescriptorChange, SNAPSHOT_BYTES_MAX, Snapshot};

#[derive(Debug, Default)]
pub(super) struct OpenFiles {
    files: BTreeMap<(HomePid, i32), OpenFile>,
    /// Number of the last update that withdrew a snapshot. It can overtake the snapshot, which uses another stream.
    last_withdrawal: u64,
}

#[derive(Debug)]
struct OpenFile {
    offset: u64,
    offset_at_home: u64,
    /// The snapshot and the file's first bytes, until they are withdrawn.
    promised: Option<(Snapshot, Vec<u8>)>,
}

impl OpenFiles {
    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(super) fn add(&mut self, tid: HomePid, snapshot: Snapshot, content: Vec<u8>) {
        let has_room = self.files.len() < FILES_PER_FAMILY_MAX
            && self.files.range((tid, 0)..=(tid, i32::MAX)).count() < FILES_PER_PROCESS_MAX;
        if has_room && content.len() <= SNAPSHOT_BYTES_MAX && snapshot.fd >= 0 {
            let key = (tid, snapshot.fd);
            let promised = (snapshot.taken_after >= self.last_withdrawal).then_some((snapshot, content));
            self.files.insert(key, OpenFile { offset: 0, offset_at_home: 0, promised });
        }
    }

    pub(super) fn withdraw(&mut self, tid: HomePid, fd: i32, update: u64) {
        self.last_withdrawal = update;
        if let Some(file) = self.files.get_mut(&(tid, fd)) {
            file.promised.take_if(|(snapshot, _)| snapshot.taken_after < update);
        }
    }

    pub(super) fn withdraw_all(&mut self, update: u64) {
        self.last_withdrawal = update;
        self.files.values_mut().for_each(|file| file.promised = None);
    }

    pub(super) fn answer(&self, tid: HomePid, fd: i32, operation: Operation) -> Option<Answer> {
        let file = self.files.get(&(tid, fd))?;
        let promised = file.promised.as_ref();
        match operation {
            Operation::Close => Some(Answer::result(0)),
            Operation::GetTerminalSettings => Some(Answer::error(libc::ENOTTY)),
            Operation::Stat { buffer } => Some(Answer::stat(buffer, &promised?.0.stat)),
            Operation::Read { buffer, count, offset } => {
                let (snapshot, content) = promised?;
                let start = offset.unwrap_or(file.offset).min(snapshot.size);
                let end = start.saturating_add(count).min(snapshot.size);
                let range = usize::try_from(start).ok()?..usize::try_from(end).ok()?;
                Some(Answer::bytes(buffer, if range.is_empty() { &[] } else { content.get(range)? }))
            }
            Operation::Seek { offset, whence } => {
                let size = promised?.0.size;
                let base = match whence {
                    libc::SEEK_SET => 0,
                    libc::SEEK_CUR => file.offset,
                    libc::SEEK_END => size,
                    _ => return None,
                };
                // The largest offset depends on the file system.
                let target = base.checked_add_signed(offset).filter(|target| *target <= size)?;
                Some(Answer::result(target.cast_signed()))
            }
        }
    }

    /// Applies an operation that [`OpenFiles::answer`] has answered with `result`.
    pub(super) fn apply(
        &mut self,
        tid: HomePid,
        fd: i32,
        operation: Operation,
        result: i64,
        outputs: &mut VecDeque<Output>,
    ) {
        let Some(file) = self.files.get_mut(&(tid, fd)) else { return };
        match operation {
            Operation::Read { offset: None, .. } => file.offset += result.cast_unsigned(),
            Operation::Seek { .. } => file.offset = result.cast_unsigned(),
            Operation::Close => {
                self.files.remove(&(tid, fd));
                outputs.push_back(Output::Change(tid, DescriptorChange::Close(fd)));
            }
            Operation::Read { .. } | Operation::Stat { .. } | Operation::GetTerminalSettings => {}
        }
    }

    pub(super) fn mark_offset_sent(&mut self, tid: HomePid, fd: i32) {
        if let Some(file) = self.files.get_mut(&(tid, fd)) {
            file.offset_at_home = file.offset;
        }
    }

    /// Sends home the offsets of a thread's descriptors that have moved.
    pub(super) fn send_offsets(&mut self, tid: HomePid, outputs: &mut VecDeque<Output>) {
        let files = self.files.range_mut((tid, 0)..=(tid, i32::MAX));
        outputs.extend(files.filter_map(|(key, file)| file.take_seek(*key)));
    }

    /// Gives back those descriptors of a thread that `is_affected` selects.
    pub(super) fn give_back(
        &mut self,
        tid: HomePid,
        is_affected: impl Fn(i32) -> bool,
        outputs: &mut VecDeque<Output>,
    ) {
        let files = self.files.extract_if((tid, 0)..=(tid, i32::MAX), |(_, fd), _| is_affected(*fd));
        outputs.extend(files.filter_map(|(key, mut file)| file.take_seek(key)));
    }

    pub(super) fn remove_thread(&mut self, tid: HomePid) {
        self.files.extract_if((tid, 0)..=(tid, i32::MAX), |_, _| true).for_each(drop);
    }
}

impl OpenFile {
    /// Returns the change that brings home's offset up to date, if it needs one.
    fn take_seek(&mut self, (tid, fd): (HomePid, i32)) -> Option<Output> {
        let has_moved = std::mem::replace(&mut self.offset_at_home, self.offset) != self.offset;
        has_moved.then_some(Output::Change(tid, DescriptorChange::Seek(fd, self.offset)))
    }
}

/// Maximum number of descriptors. The limit for a process also bounds its queue of changes at home.
const FILES_PER_PROCESS_MAX: usize = 8;
const FILES_PER_FAMILY_MAX: usize = 128;
