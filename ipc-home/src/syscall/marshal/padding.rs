//! Finds the padding between output records. The kernel does not write it, so the program's bytes there must be
//! preserved.

use std::ops::Range;

/// The type of the records in an output buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Records {
    /// `struct linux_dirent`, with the type in its last byte.
    OldEntries,
    /// `struct linux_dirent64`.
    Entries,
    /// `struct cmsghdr`.
    Control,
}

impl Records {
    /// Returns the byte ranges that the kernel did not write.
    pub(super) fn gaps(self, data: &[u8]) -> Vec<Range<usize>> {
        let mut gaps = Vec::new();
        let mut start = 0;
        while let Some((used, end, next)) = self.record(&data[start..]) {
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
    fn record(self, data: &[u8]) -> Option<(usize, usize, usize)> {
        if self == Records::Control {
            let len = usize::try_from(u64::from_le_bytes(*data.first_chunk()?)).ok()?;
            let next = len.checked_next_multiple_of(WORD)?;
            return Some((len, next, next));
        }
        let (name, behind) = if self == Records::Entries { (NAME64, 0) } else { (NAME, 1) };
        let next = usize::from(u16::from_le_bytes(*data.get(LENGTH..)?.first_chunk()?));
        let length = data.get(name..next)?.iter().position(|byte| *byte == 0)?;
        Some((name + length + 1, next - behind, next))
    }
}

const WORD: usize = 8;

// Field offsets in `linux_dirent` and `linux_dirent64`.
const LENGTH: usize = 16;
const NAME: usize = 18;
const NAME64: usize = 19;

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: usize, text: &str, length: u16) -> Vec<u8> {
        let mut entry = vec![0xee; length.into()];
        entry[LENGTH..LENGTH + 2].copy_from_slice(&length.to_le_bytes());
        entry[name..name + text.len()].copy_from_slice(text.as_bytes());
        entry[name + text.len()] = 0;
        entry
    }

    #[test]
    fn the_bytes_behind_a_name_are_not_written() {
        let two = [entry(NAME64, "a", 24), entry(NAME64, "abcd", 24), entry(NAME64, "b", 32)].concat();
        assert_eq!(Records::Entries.gaps(&two), [21..24, 48 + 21..80]);
        let old = [entry(NAME, "a", 24), entry(NAME, "ab", 24)].concat();
        assert_eq!(Records::OldEntries.gaps(&old), [20..23, 45..47]);
    }

    #[test]
    fn control_messages_begin_at_words() {
        let message = |len: u64| [len.to_le_bytes(), [0; 8], [1; 8]].concat();
        assert_eq!(Records::Control.gaps(&[message(20), message(17)].concat()), [20..24, 41..48]);
    }

    #[test]
    fn nonsense_has_no_gaps() {
        assert_eq!(Records::Entries.gaps(&[0; 64]), []);
        assert_eq!(Records::Control.gaps(&[0; 64]), []);
        assert_eq!(Records::Control.gaps(&[0xff; 64]), []);
    }
}
