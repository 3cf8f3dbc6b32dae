//! The descriptors whose offset the guest maintains.
//!
//! Each belongs to a process with one thread, and shares its open file description with no other descriptor. Only that
//! thread's calls can therefore observe the offset, and home receives it before each of them. A call that could move,
//! share or replace the descriptor *gives it back* to home.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use machine::pid::HomePid;

use super::Output;
use super::window::Window;
use crate::call::{Answer, Operation};
use crate::protocol::{Chunk, DescriptorChange, SNAPSHOT_BYTES_MAX, Snapshot};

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
    /// The snapshot and a part of the content, until they are withdrawn.
    promised: Option<(Snapshot, Window)>,
    /// Whether the guest has seen the descriptor since it was opened. Another one may hold a lock, which `close` releases.
    is_new: bool,
    /// A read was left to home and its result has not arrived, so the offset is unknown.
    awaits_result: bool,
}

impl OpenFiles {
    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(super) fn contains(&self, tid: HomePid, fd: i32) -> bool {
        self.files.contains_key(&(tid, fd))
    }

    /// Keeps a descriptor through a forwarded read if that is of use, and returns whether it did.
    pub(super) fn await_read(&mut self, tid: HomePid, fd: i32) -> bool {
        let file = self.files.get_mut(&(tid, fd)).filter(|file| file.promised.is_some());
        file.is_some_and(|file| !std::mem::replace(&mut file.awaits_result, true))
    }

    pub(super) fn add(&mut self, tid: HomePid, snapshot: Snapshot, content: Vec<u8>, is_new: bool) {
        let has_room = self.files.len() < FILES_PER_FAMILY_MAX
            && self.files.range((tid, 0)..=(tid, i32::MAX)).count() < FILES_PER_PROCESS_MAX;
        let is_valid = snapshot.fd >= 0 && snapshot.size.max(snapshot.offset) <= FILE_BYTES_MAX;
        if has_room && is_valid && content.len() <= SNAPSHOT_BYTES_MAX {
            let (key, offset, window) =
                ((tid, snapshot.fd), snapshot.offset, Window::new(snapshot.size, content));
            let promised = (snapshot.taken_after >= self.last_withdrawal).then_some((snapshot, window));
            self.files.insert(
                key,
                OpenFile { offset, offset_at_home: offset, promised, is_new, awaits_result: false },
            );
        }
    }

    pub(super) fn add_chunk(&mut self, tid: HomePid, Chunk { fd, offset }: Chunk, content: Vec<u8>) {
        if let Some(window) = self.window(tid, fd) {
            window.add(offset, content);
        }
    }

    fn window(&mut self, tid: HomePid, fd: i32) -> Option<&mut Window> {
        Some(&mut self.files.get_mut(&(tid, fd))?.promised.as_mut()?.1)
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
        let file = self.files.get(&(tid, fd)).filter(|file| !file.awaits_result)?;
        let promised = file.promised.as_ref();
        match operation {
            Operation::Close => file.is_new.then(|| Answer::result(0)),
            Operation::GetTerminalSettings => Some(Answer::error(libc::ENOTTY)),
            Operation::Stat { buffer } => Some(Answer::stat(buffer, &promised?.0.stat)),
            Operation::Read { buffer, count, offset } => {
                let (snapshot, window) = promised?;
                let start = offset.unwrap_or(file.offset).min(snapshot.size);
                let end = start.saturating_add(count).min(snapshot.size);
                Some(Answer {
                    result: (end - start).cast_signed(),
                    address: buffer,
                    output: window.get(start..end)?,
                })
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
            Operation::Read { offset, .. } => {
                let start = offset.unwrap_or(file.offset);
                let end = start.saturating_add(result.cast_unsigned()).min(FILE_BYTES_MAX);
                file.offset = if offset.is_none() { end } else { file.offset };
                self.read_ahead(tid, fd, start..end, outputs);
            }
            Operation::Seek { .. } => file.offset = result.cast_unsigned(),
            Operation::Close => {
                self.files.remove(&(tid, fd));
                outputs.push_back(Output::Change(tid, DescriptorChange::Close(fd)));
            }
            Operation::Stat { .. } | Operation::GetTerminalSettings => {}
        }
    }

    /// Records a read, and requests the chunks that should follow it.
    fn read_ahead(&mut self, tid: HomePid, fd: i32, read: Range<u64>, outputs: &mut VecDeque<Output>) {
        let Some(window) = self.window(tid, fd) else { return };
        window.on_read(read);
        while let Some(offset) = self.window(tid, fd).and_then(|window| window.wanted_chunk())
            && self.reserved_bytes() < RESERVED_BYTES_MAX
            && let Some(window) = self.window(tid, fd)
        {
            window.on_requested();
            outputs.push_back(Output::ReadAhead(tid, Chunk { fd, offset }));
        }
    }

    fn reserved_bytes(&self) -> u64 {
        self.files
            .values()
            .filter_map(|file| file.promised.as_ref())
            .map(|(_, window)| window.reserved_bytes())
            .sum()
    }

    pub(super) fn mark_offset_sent(&mut self, tid: HomePid, fd: i32) {
        if let Some(file) = self.files.get_mut(&(tid, fd)) {
            (file.offset_at_home, file.awaits_result) = (file.offset, false);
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

/// The content that a family may hold or have requested before it stops reading ahead.
const RESERVED_BYTES_MAX: u64 = 16 << 20;

/// Limit of sizes and offsets, which keeps their sums from overflowing.
const FILE_BYTES_MAX: u64 = 1 << 60;
