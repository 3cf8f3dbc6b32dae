//! Finds the padding between output records. The kernel does not write it, so the program's bytes there must be
//! preserved.

use std::ops::Range;

use machine::remote_addr::RemoteAddr;

use super::Memory;

/// The type of the records in an output buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordKind {
    /// `struct linux_dirent`, with the type in its last byte.
    Dirent,
    /// `struct linux_dirent64`.
    Dirent64,
    /// `struct cmsghdr`.
    Cmsg,
}

impl RecordKind {
    /// Returns a copy of `data` in which the padding holds the bytes that the program has at `address`, or `None` if there
    /// is no padding or that memory cannot be read.
    pub(crate) fn preserve_padding(
        self,
        data: &[u8],
        address: RemoteAddr,
        memory: &impl Memory,
    ) -> Option<Vec<u8>> {
        let gaps = self.padding_ranges(data);
        let (first, last) = (gaps.first()?.start, gaps.last()?.end);
        let mut existing = vec![0; last - first];
        memory.read(address.checked_add(first as u64)?, &mut existing).ok()?;
        let mut filled = data.to_vec();
        for gap in gaps {
            filled[gap.clone()].copy_from_slice(&existing[gap.start - first..gap.end - first]);
        }
        Some(filled)
    }

    /// Returns the ranges of padding between the records in `data`, which the kernel did not write.
    fn padding_ranges(self, data: &[u8]) -> Vec<Range<usize>> {
        let mut gaps = Vec::new();
        let mut start = 0;
        while let Some((used, end, next)) = self.parse_record(&data[start..]) {
            gaps.push((start + used).min(data.len())..(start + end).min(data.len()));
            start += next;
            if next == 0 || start >= data.len() {
                break;
            }
        }
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }

    /// Parses the first record. Returns the end of its content, the end of its padding, and the start of the next
    /// record.
    fn parse_record(self, data: &[u8]) -> Option<(usize, usize, usize)> {
        if self == RecordKind::Cmsg {
            let len = usize::try_from(u64::from_le_bytes(*data.first_chunk()?)).ok()?;
            let next = len.checked_next_multiple_of(WORD_BYTES)?;
            return Some((len, next, next));
        }
        let (name, trailer_len) =
            if self == RecordKind::Dirent64 { (NAME64_OFFSET, 0) } else { (DIRENT_NAME_OFFSET, 1) };
        let next = usize::from(u16::from_le_bytes(*data.get(RECLEN_OFFSET..)?.first_chunk()?));
        let length = data.get(name..next)?.iter().position(|byte| *byte == 0)?;
        Some((name + length + 1, next - trailer_len, next))
    }
}

const WORD_BYTES: usize = 8;

// Field offsets in `linux_dirent` and `linux_dirent64`.
const RECLEN_OFFSET: usize = 16;
const DIRENT_NAME_OFFSET: usize = 18;
const NAME64_OFFSET: usize = 19;

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: usize, text: &str, length: u16) -> Vec<u8> {
        let mut entry = vec![0xee; length.into()];
        entry[RECLEN_OFFSET..RECLEN_OFFSET + 2].copy_from_slice(&length.to_le_bytes());
        entry[name..name + text.len()].copy_from_slice(text.as_bytes());
        entry[name + text.len()] = 0;
        entry
    }

    #[test]
    fn padding_after_a_name_is_a_gap() {
        let entries =
            [entry(NAME64_OFFSET, "a", 24), entry(NAME64_OFFSET, "abcd", 24), entry(NAME64_OFFSET, "b", 32)]
                .concat();
        assert_eq!(RecordKind::Dirent64.padding_ranges(&entries), [21..24, 48 + 21..80]);
        let old = [entry(DIRENT_NAME_OFFSET, "a", 24), entry(DIRENT_NAME_OFFSET, "ab", 24)].concat();
        assert_eq!(RecordKind::Dirent.padding_ranges(&old), [20..23, 45..47]);
    }

    #[test]
    fn control_messages_are_word_aligned() {
        let message = |len: u64| [len.to_le_bytes(), [0; 8], [1; 8]].concat();
        assert_eq!(RecordKind::Cmsg.padding_ranges(&[message(20), message(17)].concat()), [20..24, 41..48]);
    }

    #[test]
    fn malformed_records_have_no_gaps() {
        assert_eq!(RecordKind::Dirent64.padding_ranges(&[0; 64]), []);
        assert_eq!(RecordKind::Cmsg.padding_ranges(&[0; 64]), []);
        assert_eq!(RecordKind::Cmsg.padding_ranges(&[0xff; 64]), []);
    }
}
