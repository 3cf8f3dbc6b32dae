//! The descriptors whose offset the guest maintains.
//!
//! Each belongs to one thread, and shares its open file description with no other descriptor, unless its offset never
//! moves. Only the process's calls can therefore observe the offset, and home receives it before each of them. A call that
//! could move, share or replace the descriptor *gives it back* to home.
//!
//! A descriptor that the guest has opened itself exists only here until the process leaves a call to home. If it is closed
//! before that, home never learns of it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use machine::pid::HomePid;

use super::Output;
use super::window::Window;
use crate::call::{Answer, Operation};
use crate::protocol::{
    Attributes, Chunk, DescriptorChange, FileId, LocalOpen, O_LARGEFILE, SNAPSHOT_BYTES_MAX, Snapshot,
    SnapshotKind,
};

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
    local: Option<LocalDescriptor>,
}

/// The state of a descriptor that the guest has opened.
#[derive(Clone, Copy, Debug)]
struct LocalDescriptor {
    file: FileId,
    /// The flags of open(2), until the descriptor is sent home.
    unsent_flags: Option<i32>,
    /// The offset after the last entry of a directory. Its window holds all entries.
    listing_end: Option<u64>,
}

impl OpenFiles {
    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(super) fn contains(&self, tid: HomePid, fd: i32) -> bool {
        self.files.contains_key(&(tid, fd))
    }

    pub(super) fn count(&self, tid: HomePid) -> usize {
        self.files.range((tid, 0)..=(tid, i32::MAX)).count()
    }

    /// Returns whether a descriptor has the snapshot of an empty file, which home withdraws when the offset moves.
    pub(super) fn is_empty_file(&self, tid: HomePid, fd: i32) -> bool {
        self.files.get(&(tid, fd)).is_some_and(OpenFile::is_empty_file)
    }

    pub(super) fn remove_empty_files(&mut self, tid: HomePid) {
        self.files.extract_if((tid, 0)..=(tid, i32::MAX), |_, file| file.is_empty_file()).for_each(drop);
    }

    /// Keeps a descriptor through a forwarded read if that is of use, and returns whether it did.
    pub(super) fn await_read(&mut self, tid: HomePid, fd: i32) -> bool {
        let file = self.files.get_mut(&(tid, fd)).filter(|file| file.promised.is_some());
        file.is_some_and(|file| !std::mem::replace(&mut file.awaits_result, true))
    }

    pub(super) fn has_room(&self, tid: HomePid) -> bool {
        self.files.len() < FILES_PER_FAMILY_MAX && self.count(tid) < FILES_PER_THREAD_MAX
    }

    pub(super) fn add(&mut self, tid: HomePid, snapshot: Snapshot, content: Vec<u8>, is_new: bool) -> bool {
        let is_valid = snapshot.fd >= 0 && snapshot.size.max(snapshot.offset) <= FILE_BYTES_MAX;
        let is_added = self.has_room(tid) && is_valid && content.len() <= SNAPSHOT_BYTES_MAX;
        if is_added {
            let (key, offset, window) =
                ((tid, snapshot.fd), snapshot.offset, Window::new(snapshot.size, content));
            let is_new = is_new && snapshot.kind == SnapshotKind::ReadOnly;
            let promised = (snapshot.taken_after >= self.last_withdrawal).then_some((snapshot, window));
            self.files.insert(key, OpenFile::new(offset, promised, is_new));
        }
        is_added
    }

    /// Adds a descriptor of a held file. `last_update` is the number of the last update that was applied.
    pub(super) fn add_local(
        &mut self,
        tid: HomePid,
        (fd, flags): (i32, i32),
        attributes: &Attributes,
        last_update: u64,
    ) {
        let Some(held) = &attributes.held else { return };
        let size = held.content.len() as u64;
        let (stat, kind) = (attributes.stat.clone(), SnapshotKind::ReadOnly);
        let snapshot = Snapshot { fd, taken_after: last_update, stat, size, offset: 0, kind };
        let promised = Some((snapshot, Window::new(size, held.content.clone())));
        let local =
            LocalDescriptor { file: held.id, unsent_flags: Some(flags), listing_end: held.listing_end };
        self.files.insert((tid, fd), OpenFile { local: Some(local), ..OpenFile::new(0, promised, true) });
    }

    /// Returns whether a held file has a descriptor that home does not know.
    pub(super) fn has_unsent(&self, id: FileId) -> bool {
        self.files
            .values()
            .filter_map(|file| file.local)
            .any(|local| local.file == id && local.unsent_flags.is_some())
    }

    /// Returns the descriptors of a thread that home does not know, and takes them as sent.
    pub(super) fn take_unsent(&mut self, tid: HomePid) -> impl Iterator<Item = LocalOpen> {
        self.files.range_mut((tid, 0)..=(tid, i32::MAX)).filter_map(|(&(_, fd), file)| {
            let local = file.local.as_mut()?;
            let flags = local.unsent_flags.take()?;
            file.offset_at_home = file.offset;
            Some(LocalOpen { fd, file: local.file, flags, offset: file.offset })
        })
    }

    /// Forgets the descriptors of a thread that home does not know.
    pub(super) fn drop_unsent(&mut self, tid: HomePid) {
        self.files
            .extract_if((tid, 0)..=(tid, i32::MAX), |_, file| file.unsent_flags().is_some())
            .for_each(drop);
    }

    pub(super) fn withdraw_held(&mut self, withdrawn: &[FileId]) {
        let is_affected =
            |file: &&mut OpenFile| file.local.is_some_and(|local| withdrawn.contains(&local.file));
        self.files.values_mut().filter(is_affected).for_each(|file| file.promised = None);
    }

    pub(super) fn add_chunk(&mut self, tid: HomePid, Chunk { fd, offset }: Chunk, content: Vec<u8>) {
        if let Some(window) = self.window(tid, fd) {
            window.add(offset, content);
        }
    }

    pub(super) fn next_chunk_bytes(&self, tid: HomePid, Chunk { fd, offset }: Chunk) -> Option<u64> {
        self.files.get(&(tid, fd))?.promised.as_ref()?.1.next_chunk_bytes(offset)
    }

    fn window(&mut self, tid: HomePid, fd: i32) -> Option<&mut Window> {
        Some(&mut self.files.get_mut(&(tid, fd))?.promised.as_mut()?.1)
    }

    pub(super) fn withdraw(&mut self, threads: impl Iterator<Item = HomePid>, fd: i32, update: u64) {
        self.last_withdrawal = update;
        for tid in threads {
            if let Some(file) = self.files.get_mut(&(tid, fd)) {
                file.promised.take_if(|(snapshot, _)| snapshot.taken_after < update);
            }
        }
    }

    pub(super) fn withdraw_all(&mut self, update: u64) {
        self.last_withdrawal = update;
        self.files.values_mut().for_each(|file| file.promised = None);
    }

    pub(super) fn answer(&self, tid: HomePid, fd: i32, operation: Operation) -> Option<Answer> {
        let file = self.files.get(&(tid, fd)).filter(|file| !file.awaits_result)?;
        let (promised, listing_end) = (file.promised.as_ref(), file.listing_end());
        match operation {
            Operation::GetStatusFlags => {
                let flags = file.unsent_flags()? & !(libc::O_CLOEXEC | libc::O_NOCTTY) | O_LARGEFILE;
                // Home cannot open a regular file again with this flag.
                (listing_end.is_some() || flags & libc::O_NOFOLLOW == 0).then(|| Answer::result(flags.into()))
            }
            Operation::GetCloseOnExec => {
                Some(Answer::result((file.unsent_flags()? & libc::O_CLOEXEC != 0).into()))
            }
            Operation::SetCloseOnExec(_) => file.unsent_flags().map(|_| Answer::result(0)),
            Operation::List { buffer, count } => {
                let ((snapshot, window), end) = (promised?, listing_end?);
                match file.offset {
                    offset if offset == end => Some(Answer::result(0)),
                    0 if snapshot.size <= count => {
                        Some(Answer::bytes(buffer, &window.get(0..snapshot.size)?))
                    }
                    _ => None,
                }
            }
            Operation::Read { .. } | Operation::Seek { .. } if listing_end.is_some() => None,
            Operation::Close => file.is_new.then(|| Answer::result(0)),
            Operation::Truncate => file.is_empty_file().then(|| Answer::result(0)),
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
            Operation::List { .. } => file.offset = file.listing_end().unwrap_or(file.offset),
            Operation::SetCloseOnExec(is_set) => {
                if let Some(LocalDescriptor { unsent_flags: Some(flags), .. }) = &mut file.local {
                    *flags = *flags & !libc::O_CLOEXEC | if is_set { libc::O_CLOEXEC } else { 0 };
                }
            }
            Operation::Close => {
                let is_at_home = file.unsent_flags().is_none();
                outputs.extend(is_at_home.then_some(Output::Change(tid, DescriptorChange::Close(fd))));
                self.files.remove(&(tid, fd));
            }
            Operation::Stat { .. }
            | Operation::Truncate
            | Operation::GetTerminalSettings
            | Operation::GetStatusFlags
            | Operation::GetCloseOnExec => {}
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

    /// Sends home the offsets of a thread's descriptors that have moved. Home must know all of them.
    pub(super) fn send_offsets(&mut self, tid: HomePid, outputs: &mut VecDeque<Output>) {
        let files = self.files.range_mut((tid, 0)..=(tid, i32::MAX));
        outputs.extend(files.filter_map(|(key, file)| file.take_seek(*key)));
    }

    /// Gives back those descriptors of a thread that `is_affected` selects. Home must know all of them.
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
    fn new(offset: u64, promised: Option<(Snapshot, Window)>, is_new: bool) -> OpenFile {
        OpenFile { offset, offset_at_home: offset, promised, is_new, awaits_result: false, local: None }
    }

    fn is_empty_file(&self) -> bool {
        self.promised.as_ref().is_some_and(|(snapshot, _)| snapshot.kind == SnapshotKind::Empty)
    }

    fn unsent_flags(&self) -> Option<i32> {
        self.local?.unsent_flags
    }

    fn listing_end(&self) -> Option<u64> {
        self.local?.listing_end
    }

    /// Returns the change that brings home's offset up to date, if it needs one.
    fn take_seek(&mut self, (tid, fd): (HomePid, i32)) -> Option<Output> {
        let has_moved = std::mem::replace(&mut self.offset_at_home, self.offset) != self.offset;
        has_moved.then_some(Output::Change(tid, DescriptorChange::Seek(fd, self.offset)))
    }
}

/// Maximum number of descriptors. The limit for a thread also bounds the queue of changes at home.
const FILES_PER_THREAD_MAX: usize = 8;
const FILES_PER_FAMILY_MAX: usize = 128;

/// The content that a family may hold or have requested before it stops reading ahead.
const RESERVED_BYTES_MAX: u64 = 16 << 20;

/// Limit of sizes and offsets, which keeps their sums from overflowing.
const FILE_BYTES_MAX: u64 = 1 << 60;
