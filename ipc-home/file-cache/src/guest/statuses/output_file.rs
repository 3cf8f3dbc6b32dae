//! The guest's copy of a file that was empty when its status was read. Assemblers seek in such a file and read it back
//! between their writes.

use crate::call::{Answer, Operation};

#[derive(Debug, Default)]
pub(super) struct OutputFile {
    content: Vec<u8>,
    pub(super) offset: u64,
}

impl OutputFile {
    /// Answers a call on a descriptor with these flags.
    pub(super) fn answer(&self, operation: Operation, flags: i32) -> Option<Answer> {
        let size = self.content.len() as u64;
        match operation {
            Operation::Read { buffer, count, offset } if flags & libc::O_ACCMODE == libc::O_RDWR => {
                let start = offset.unwrap_or(self.offset).min(size);
                let end = start.saturating_add(count).min(size);
                Some(Answer::bytes(buffer, &self.content[index(start)..index(end)]))
            }
            Operation::Seek { offset, whence } => {
                let base = match whence {
                    libc::SEEK_SET => 0,
                    libc::SEEK_CUR => self.offset,
                    libc::SEEK_END => size,
                    _ => return None,
                };
                let target = base.checked_add_signed(offset).filter(|target| *target <= OUTPUT_BYTES_MAX)?;
                Some(Answer::result(target.cast_signed()))
            }
            _ => None,
        }
    }

    pub(super) fn answer_write(&self, bytes: usize) -> Option<Answer> {
        let bytes = bytes as u64;
        (bytes <= OUTPUT_BYTES_MAX - self.offset).then(|| Answer::result(bytes.cast_signed()))
    }

    /// Returns the offset after an answered call with this result, if the call moves it.
    pub(super) fn new_offset(&self, operation: Operation, result: i64) -> Option<u64> {
        let offset = match operation {
            Operation::Read { offset: None, .. } => self.offset + result.cast_unsigned(),
            Operation::Seek { .. } => result.cast_unsigned(),
            _ => return None,
        };
        (offset != self.offset).then_some(offset)
    }

    pub(super) fn write(&mut self, data: &[u8]) {
        let (start, end) = (index(self.offset), index(self.offset) + data.len());
        self.content.resize(self.content.len().max(end), 0);
        self.content[start..end].copy_from_slice(data);
        self.offset = end as u64;
    }
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

/// Limit of the size and the offset.
pub(super) const OUTPUT_BYTES_MAX: u64 = 512 << 10;
