//! Records in which order the parent has read a job's two streams, so that `homing logs` can interleave them.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use super::Stream;
use crate::if_exists;

/// A place in a stream before which the other stream has got new output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    /// The offset in this stream.
    pub offset: u64,
    /// The length of the other stream at that time.
    pub other_length: u64,
}

/// Writes the turns of one stream.
#[derive(Debug)]
pub(super) struct TurnWriter {
    stream: Stream,
    /// The stored length of each stream.
    lengths: Arc<[AtomicU64; 2]>,
    recorded_other_length: u64,
    count: usize,
}

impl TurnWriter {
    /// Returns a writer for each of [`Stream::ALL`], which have these lengths and numbers of turns so far.
    pub(super) fn pair(lengths: [u64; 2], counts: [usize; 2]) -> [TurnWriter; 2] {
        let lengths = Arc::new(lengths.map(AtomicU64::new));
        Stream::ALL.map(|stream| TurnWriter {
            stream,
            lengths: Arc::clone(&lengths),
            recorded_other_length: 0,
            count: counts[stream as usize],
        })
    }

    /// Records a turn if the other stream has grown. It is called before bytes are stored at `offset`.
    pub(super) fn before_write(&mut self, dir: &Path, offset: u64) {
        let other_length = self.lengths[1 - self.stream as usize].load(Ordering::Acquire);
        if std::mem::replace(&mut self.recorded_other_length, other_length) == other_length
            || self.count == TURNS_MAX
        {
            return;
        }
        self.count += 1;
        let file =
            File::options().append(true).create(true).mode(0o600).open(self.stream.file_path(dir, EXTENSION));
        let record = [offset, other_length].map(u64::to_le_bytes);
        // A turn that is missing loses no output.
        let _ = file.and_then(|mut file| file.write_all(record.as_flattened()));
    }

    pub(super) fn after_write(&self, length: u64) {
        self.lengths[self.stream as usize].store(length, Ordering::Release);
    }
}

/// Returns the turns of a stream that lie within `length` bytes from `offset`.
pub(super) fn read(dir: &Path, stream: Stream, offset: u64, length: usize) -> Vec<Turn> {
    let bytes = fs::read(stream.file_path(dir, EXTENSION)).unwrap_or_default();
    let turns =
        bytes.as_chunks::<8>().0.as_chunks::<2>().0.iter().map(|record| record.map(u64::from_le_bytes));
    let turns = turns.map(|[offset, other_length]| Turn { offset, other_length });
    turns.filter(|turn| (offset..offset.saturating_add(length as u64)).contains(&turn.offset)).collect()
}

/// Removes the turns from offset `length` on.
pub(super) fn cut_back(dir: &Path, stream: Stream, length: u64) -> io::Result<()> {
    let count = read(dir, stream, 0, usize::try_from(length).unwrap_or(usize::MAX)).len();
    let file = if_exists(File::options().write(true).open(stream.file_path(dir, EXTENSION)))?;
    file.iter().try_for_each(|file| file.set_len((count * size_of::<[u64; 2]>()) as u64))
}

const EXTENSION: &str = "turns";

/// Maximum number of recorded turns of each stream.
const TURNS_MAX: usize = 4096;
