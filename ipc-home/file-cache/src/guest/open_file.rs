//! The state of one descriptor whose offset the guest maintains, and the answers that follow from it.

use super::window::Window;
use crate::call::{Answer, Operation};
use crate::protocol::{FileId, O_LARGEFILE, Snapshot, SnapshotKind};

#[derive(Clone, Debug)]
pub(super) struct OpenFile {
    pub(super) offset: u64,
    pub(super) offset_at_home: u64,
    /// The snapshot and a part of the content, until they are withdrawn.
    pub(super) promised: Option<(Snapshot, Window)>,
    /// Whether the guest has seen the descriptor since it was opened. Another one may hold a lock, which `close` releases.
    is_new: bool,
    /// A read or seek was left to home and its result has not arrived, so the offset is unknown.
    pub(super) awaits_result: bool,
    pub(super) local: Option<LocalDescriptor>,
}

/// The state of a descriptor that the guest has created.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalDescriptor {
    pub(super) file: FileId,
    /// Identifies the open file description, which duplicates share.
    pub(super) description: u64,
    /// The flags of open(2), until the descriptor is sent home.
    pub(super) unsent_flags: Option<i32>,
    /// The offset after the last entry of a directory. Its window holds all entries.
    pub(super) listing_end: Option<u64>,
}

impl OpenFile {
    pub(super) fn new(offset: u64, promised: Option<(Snapshot, Window)>, is_new: bool) -> OpenFile {
        OpenFile { offset, offset_at_home: offset, promised, is_new, awaits_result: false, local: None }
    }

    pub(super) fn is_empty_file(&self) -> bool {
        self.promised.as_ref().is_some_and(|(snapshot, _)| snapshot.kind == SnapshotKind::Empty)
    }

    fn unsent_flags(&self) -> Option<i32> {
        self.local?.unsent_flags
    }

    /// Returns the open file description of a descriptor that home does not know.
    pub(super) fn unsent_description(&self) -> Option<u64> {
        self.unsent_flags().and(Some(self.local?.description))
    }

    pub(super) fn listing_end(&self) -> Option<u64> {
        self.local?.listing_end
    }

    pub(super) fn set_close_on_exec(&mut self, is_set: bool) {
        if let Some(LocalDescriptor { unsent_flags: Some(flags), .. }) = &mut self.local {
            *flags = *flags & !libc::O_CLOEXEC | if is_set { libc::O_CLOEXEC } else { 0 };
        }
    }

    /// Returns the offset if home does not have it, and takes it as sent.
    pub(super) fn take_moved_offset(&mut self) -> Option<u64> {
        (std::mem::replace(&mut self.offset_at_home, self.offset) != self.offset).then_some(self.offset)
    }

    pub(super) fn answer(&self, operation: Operation) -> Option<Answer> {
        let (promised, listing_end) = (self.promised.as_ref(), self.listing_end());
        match operation {
            _ if self.awaits_result => None,
            // That needs the descriptor table.
            Operation::Duplicate { .. } => None,
            Operation::GetStatusFlags => {
                let flags = self.unsent_flags()? & !(libc::O_CLOEXEC | libc::O_NOCTTY) | O_LARGEFILE;
                // Home cannot open a regular file again with this flag.
                (listing_end.is_some() || flags & libc::O_NOFOLLOW == 0).then(|| Answer::result(flags.into()))
            }
            Operation::GetCloseOnExec => {
                Some(Answer::result((self.unsent_flags()? & libc::O_CLOEXEC != 0).into()))
            }
            Operation::SetCloseOnExec(_) => self.unsent_flags().map(|_| Answer::result(0)),
            Operation::List { buffer, count } => {
                let ((snapshot, window), end) = (promised?, listing_end?);
                match self.offset {
                    offset if offset == end => Some(Answer::result(0)),
                    0 if snapshot.size <= count => {
                        Some(Answer::bytes(buffer, &window.get(0..snapshot.size)?))
                    }
                    _ => None,
                }
            }
            Operation::Read { .. } | Operation::Seek { .. } if listing_end.is_some() => None,
            Operation::Close => self.is_new.then(|| Answer::result(0)),
            Operation::Truncate => self.is_empty_file().then(|| Answer::result(0)),
            Operation::GetTerminalSettings => Some(Answer::error(libc::ENOTTY)),
            Operation::Stat { buffer } => Some(Answer::stat(buffer, &promised?.0.stat)),
            Operation::Read { buffer, count, offset } => {
                let (snapshot, window) = promised?;
                let start = offset.unwrap_or(self.offset).min(snapshot.size);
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
                    libc::SEEK_CUR => self.offset,
                    libc::SEEK_END => size,
                    _ => return None,
                };
                // The largest offset depends on the file system.
                let target = base.checked_add_signed(offset).filter(|target| *target <= size)?;
                Some(Answer::result(target.cast_signed()))
            }
        }
    }
}

/// Limit of sizes and offsets, which keeps their sums from overflowing.
pub(super) const FILE_BYTES_MAX: u64 = 1 << 60;
