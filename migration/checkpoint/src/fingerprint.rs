//! Recognises whether a file has changed since a checkpoint.
//!
//! A small file is compared by its content alone, so it may be copied or reinstalled. Reading a large one would take
//! longer than the checkpoint, so its modification time counts too.

use std::cell::LazyCell;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use machine::units::to_usize;
use migration::travel::shared::next_data_offset;

use crate::content::{self, BLOCK_BYTES};
use crate::description::{Fingerprint, Writes};

/// How a file differs from its fingerprint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Difference {
    None,
    /// The file is an output, and has only gained bytes at its end.
    Grown,
    Changed,
}

impl Fingerprint {
    /// Takes the fingerprint of a regular file. `readable` is that file, if the user may read it. `may_run_on` says whether
    /// the tree can write to it before a restore.
    pub(crate) fn take(
        metadata: &Metadata,
        readable: Option<&File>,
        (writes, may_run_on): (Writes, bool),
    ) -> io::Result<Fingerprint> {
        let size = metadata.len();
        // Growth explains a new time, and so would hide a write to the middle.
        let is_time_useless = writes == Writes::Mapped || writes == Writes::AtEnd && may_run_on;
        let is_whole = readable.is_some() && (size <= WHOLE_BYTES_MAX || is_time_useless);
        let digest = readable.map(|file| digest_of(file, size, is_whole)).transpose()?;
        Ok(Fingerprint { size, modified: modified(metadata), digest, is_whole })
    }

    pub(crate) fn compare(
        &self,
        metadata: &Metadata,
        readable: Option<&File>,
        writes: Writes,
    ) -> io::Result<Difference> {
        if metadata.len() < self.size {
            return Ok(Difference::Changed);
        }
        let digest =
            readable.filter(|_| self.digest.is_some()).map(|file| digest_of(file, self.size, self.is_whole));
        let has_grown = metadata.len() > self.size;
        Ok(match writes {
            _ if digest.transpose()? != self.digest => Difference::Changed,
            _ if !has_grown && (self.is_whole || modified(metadata) == self.modified) => Difference::None,
            Writes::Appended | Writes::AtEnd if has_grown => Difference::Grown,
            Writes::Anywhere | Writes::Mapped if has_grown && self.is_whole => Difference::Grown,
            _ => Difference::Changed,
        })
    }
}

pub(crate) fn modified(metadata: &Metadata) -> (i64, i64) {
    (metadata.mtime(), metadata.mtime_nsec())
}

pub(crate) fn changed_unix_ms(file: &Metadata) -> i64 {
    file.ctime() * 1000 + file.ctime_nsec() / 1_000_000
}

/// Returns the digest of a file's first `size` bytes, or of both ends of those.
fn digest_of(file: &File, size: u64, is_whole: bool) -> io::Result<u64> {
    let end = if is_whole { size } else { size.min(END_BYTES) };
    let (mut buffer, mut sum) = (vec![0; to_usize(BLOCK_BYTES.min(size))], 0_u64);
    let of_hole = LazyCell::new(|| content::digest(0, &vec![0; to_usize(BLOCK_BYTES)]));
    // A sparse file can have terabytes of holes.
    let is_searched = is_whole && size > WHOLE_BYTES_MAX;
    let mut data_offset = 0;
    for range in [0..end, size.saturating_sub(END_BYTES).max(end)..size] {
        for offset in range.clone().step_by(to_usize(BLOCK_BYTES)) {
            if is_searched && data_offset <= offset {
                data_offset = next_data_offset(file, offset).map_or(offset, |next| next.unwrap_or(size));
            }
            let of_block = if offset + BLOCK_BYTES <= data_offset.min(size) {
                *of_hole
            } else {
                let block = &mut buffer[..to_usize(BLOCK_BYTES.min(range.end - offset))];
                file.read_exact_at(block, offset)?;
                content::digest(0, block)
            };
            sum = content::digest(offset, [sum, of_block].map(u64::to_le_bytes).as_flattened());
        }
    }
    Ok(sum)
}

/// The size up to which a file is compared by its whole content.
const WHOLE_BYTES_MAX: u64 = 64 << 20;

/// How much of each end of a larger file is compared.
const END_BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    type Change = fn(&File, u64);

    #[test]
    fn a_hole_has_the_digest_of_zeros() {
        let (file, size) = (tempfile::tempfile().unwrap(), WHOLE_BYTES_MAX + 1);
        file.write_all_at(b"x", 9 * BLOCK_BYTES - 1).and_then(|()| file.set_len(size)).unwrap();
        let sparse = digest_of(&file, size, true).unwrap();
        for offset in (0..size).step_by(to_usize(BLOCK_BYTES)) {
            file.write_all_at(&[0], offset).unwrap();
        }
        assert_eq!(digest_of(&file, size, true).unwrap(), sparse);
    }

    #[test]
    fn only_an_unchanged_or_extended_file_is_accepted() {
        let large = WHOLE_BYTES_MAX + 1;
        let rewrite = |file: &File, size| file.write_all_at(b"x", size / 2).unwrap();
        let extend = |file: &File, size| file.write_all_at(b"x", size).unwrap();
        let shorten = |file: &File, size| file.set_len(size - 1).unwrap();
        let touch = |file: &File, _| file.set_modified(SystemTime::now()).unwrap();
        let rewrite_and_extend = |file: &File, size| {
            [size / 2, size].into_iter().for_each(|offset| file.write_all_at(b"x", offset).unwrap());
        };
        let cases: [(u64, Writes, Change, Difference); 11] = [
            (100, Writes::Never, touch, Difference::None),
            (100, Writes::Never, rewrite, Difference::Changed),
            (100, Writes::Never, extend, Difference::Changed),
            (100, Writes::Anywhere, extend, Difference::Grown),
            (100, Writes::Appended, shorten, Difference::Changed),
            (large, Writes::Never, |_, _| {}, Difference::None),
            (large, Writes::Never, rewrite, Difference::Changed),
            (large, Writes::AtEnd, extend, Difference::Grown),
            (large, Writes::AtEnd, rewrite_and_extend, Difference::Changed),
            (large, Writes::Anywhere, extend, Difference::Changed),
            (large, Writes::Mapped, touch, Difference::None),
        ];
        for (index, (size, writes, change, expected)) in cases.into_iter().enumerate() {
            let file = tempfile::tempfile().unwrap();
            file.set_len(size).unwrap();
            file.set_modified(SystemTime::now() - Duration::from_secs(60)).unwrap();
            let taken = Fingerprint::take(&file.metadata().unwrap(), Some(&file), (writes, true)).unwrap();
            change(&file, size);
            assert_eq!(
                taken.compare(&file.metadata().unwrap(), Some(&file), writes).unwrap(),
                expected,
                "{index}"
            );
        }
    }
}
