//! The descriptors whose offset the guest maintains.
//!
//! Each belongs to one thread, and shares its open file description with no other descriptor at home, unless the guest never
//! moves its offset. Only the process's calls can therefore observe the offset, and home receives it before each of them. A call that
//! could move, share or replace the descriptor *gives it back* to home.
//!
//! A descriptor that the guest has opened itself exists only here until the process leaves a call to home. If it is closed
//! before that, home never learns of it. Until then it can have duplicates, as the directories of fts(3) do.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};

use machine::pid::HomePid;

use super::Output;
use super::open_file::{FILE_BYTES_MAX, LocalDescriptor, OpenFile};
use super::window::{DISTANCE_BYTES_MAX, Window};
use crate::call::{Answer, Operation};
use crate::protocol::{
    Attributes, Chunk, DescriptorChange, FileId, LocalOpen, SNAPSHOT_BYTES_MAX, Snapshot, SnapshotKind,
};

#[derive(Debug, Default)]
pub(super) struct OpenFiles {
    files: BTreeMap<(HomePid, i32), OpenFile>,
    /// Number of the last update that withdrew a snapshot. It can overtake the snapshot, which uses another stream.
    last_withdrawal: u64,
    /// The number of open file descriptions that the guest has created.
    descriptions: u64,
}

impl OpenFiles {
    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(super) fn contains(&self, tid: HomePid, fd: i32) -> bool {
        self.files.contains_key(&(tid, fd))
    }

    pub(super) fn count(&self, tid: HomePid) -> usize {
        self.files.range(keys_of(tid)).count()
    }

    /// Returns whether a descriptor has the snapshot of an empty file, which home withdraws when the offset moves.
    pub(super) fn is_empty_file(&self, tid: HomePid, fd: i32) -> bool {
        self.files.get(&(tid, fd)).is_some_and(OpenFile::is_empty_file)
    }

    pub(super) fn remove_empty_files(&mut self, tid: HomePid) {
        self.files.extract_if(keys_of(tid), |_, file| file.is_empty_file()).for_each(drop);
    }

    /// Returns whether a descriptor exists only at the guest.
    pub(super) fn is_unsent(&self, tid: HomePid, fd: i32) -> bool {
        self.files.get(&(tid, fd)).and_then(OpenFile::unsent_description).is_some()
    }

    pub(super) fn awaits_result(&self, tid: HomePid, fd: i32) -> bool {
        self.files.get(&(tid, fd)).is_some_and(|file| file.awaits_result)
    }

    /// Keeps a descriptor through a forwarded read or seek if that is of use, and returns whether it did.
    pub(super) fn await_result(&mut self, tid: HomePid, fd: i32) -> bool {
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
        self.descriptions += 1;
        let (description, listing_end) = (self.descriptions, held.listing_end);
        let mut file = OpenFile::new(0, promised, true);
        file.local =
            Some(LocalDescriptor { file: held.id, description, unsent_flags: Some(flags), listing_end });
        self.files.insert((tid, fd), file);
    }

    /// Adds a duplicate of a descriptor that home does not know.
    pub(super) fn duplicate(&mut self, tid: HomePid, old: i32, new: i32, close_on_exec: bool) {
        let Some(mut file) = self.files.get(&(tid, old)).cloned() else { return };
        file.set_close_on_exec(close_on_exec);
        self.files.insert((tid, new), file);
    }

    /// Returns whether a held file has a descriptor that home does not know.
    pub(super) fn has_unsent(&self, id: FileId) -> bool {
        self.files
            .values()
            .filter_map(|file| file.local)
            .any(|local| local.file == id && local.unsent_flags.is_some())
    }

    /// Returns the descriptors of a thread that home does not know, and takes them as sent. A duplicate follows the first
    /// descriptor of its open file description, and comes with that one's number.
    pub(super) fn take_unsent(&mut self, tid: HomePid) -> Vec<(LocalOpen, Option<i32>)> {
        let (mut unsent, mut originals) = (Vec::new(), BTreeMap::new());
        for (&(_, fd), file) in self.files.range_mut(keys_of(tid)) {
            if let Some(local) = &mut file.local
                && let Some(flags) = local.unsent_flags.take()
            {
                file.offset_at_home = file.offset;
                let original =
                    Some(*originals.entry(local.description).or_insert(fd)).filter(|first| *first != fd);
                unsent.push((LocalOpen { fd, file: local.file, flags, offset: file.offset }, original));
            }
        }
        // A forwarded call on one of them would move the offset of the others.
        for fd in unsent.iter().filter_map(|(open, original)| Some([open.fd, (*original)?])).flatten() {
            self.files.entry((tid, fd)).and_modify(|file| file.promised = None);
        }
        unsent
    }

    /// Forgets the descriptors of a thread that home does not know.
    pub(super) fn drop_unsent(&mut self, tid: HomePid) {
        self.files.extract_if(keys_of(tid), |_, file| file.unsent_description().is_some()).for_each(drop);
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
        self.files.get(&(tid, fd))?.answer(operation)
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
                if offset.is_none() {
                    self.set_offset(tid, fd, end);
                }
                self.read_ahead(tid, fd, start..end, outputs);
            }
            Operation::Seek { .. } => self.set_offset(tid, fd, result.cast_unsigned()),
            Operation::List { .. } => {
                let end = file.listing_end().unwrap_or(file.offset);
                self.set_offset(tid, fd, end);
            }
            Operation::SetCloseOnExec(is_set) => file.set_close_on_exec(is_set),
            Operation::Close => {
                let is_at_home = file.unsent_description().is_none();
                outputs.extend(is_at_home.then_some(Output::Change(tid, DescriptorChange::Close(fd))));
                self.files.remove(&(tid, fd));
            }
            Operation::Stat { .. }
            | Operation::Truncate
            | Operation::Duplicate { .. }
            | Operation::GetTerminalSettings
            | Operation::GetStatusFlags
            | Operation::GetCloseOnExec => {}
        }
    }

    /// Moves the offset of a descriptor, and of its duplicates that home does not know.
    fn set_offset(&mut self, tid: HomePid, fd: i32, offset: u64) {
        let description = self.files.get(&(tid, fd)).and_then(OpenFile::unsent_description);
        for (&(_, other), file) in self.files.range_mut(keys_of(tid)) {
            if other == fd || description.is_some() && file.unsent_description() == description {
                file.offset = offset;
            }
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

    /// Returns about how much content the current snapshots can come to hold.
    pub(super) fn content_bytes_max(&self) -> usize {
        let snapshots = self.files.values().filter(|file| file.promised.is_some()).count();
        let ahead = (snapshots as u64 * DISTANCE_BYTES_MAX).min(RESERVED_BYTES_MAX);
        snapshots * SNAPSHOT_BYTES_MAX + usize::try_from(ahead).unwrap_or(0)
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

    /// Sends home the offsets of a thread's descriptors that have moved, except those that home does not know.
    pub(super) fn send_offsets(&mut self, tid: HomePid, outputs: &mut VecDeque<Output>) {
        let files = self.files.range_mut(keys_of(tid));
        let known = files.filter(|(_, file)| file.unsent_description().is_none());
        outputs.extend(known.filter_map(|(key, file)| take_seek(*key, file)));
    }

    /// Gives back those descriptors of a thread that `is_affected` selects. Home must know all of them.
    pub(super) fn give_back(
        &mut self,
        tid: HomePid,
        is_affected: impl Fn(i32) -> bool,
        outputs: &mut VecDeque<Output>,
    ) {
        let files = self.files.extract_if(keys_of(tid), |(_, fd), _| is_affected(*fd));
        outputs.extend(files.filter_map(|(key, mut file)| take_seek(key, &mut file)));
    }

    pub(super) fn remove_thread(&mut self, tid: HomePid) {
        self.files.extract_if(keys_of(tid), |_, _| true).for_each(drop);
    }
}

/// Returns the range of keys that covers all descriptors of a thread.
fn keys_of(tid: HomePid) -> RangeInclusive<(HomePid, i32)> {
    (tid, 0)..=(tid, i32::MAX)
}

/// Returns the change that brings home's offset up to date, if it needs one.
fn take_seek((tid, fd): (HomePid, i32), file: &mut OpenFile) -> Option<Output> {
    Some(Output::Change(tid, DescriptorChange::Seek(fd, file.take_moved_offset()?)))
}

/// Maximum number of descriptors. The limit for a thread also bounds the queue of changes at home.
const FILES_PER_THREAD_MAX: usize = 8;
const FILES_PER_FAMILY_MAX: usize = 128;

/// The content that a family may hold or have requested before it stops reading ahead.
const RESERVED_BYTES_MAX: u64 = 16 << 20;
