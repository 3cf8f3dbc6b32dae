//! Stores a job's output in fixed-size files, of which the oldest are removed first.
//!
//! Bytes are addressed by their offset since the start of the job, so a reader's position stays valid when old files
//! are removed. The agent can discard output while the parent writes. It then records the first valid offset in a
//! symbolic link, which needs no free block on a full disk.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::if_exists;

pub mod redirected;
mod segment;
mod turns;

pub(crate) use segment::OutputSegment;
pub use turns::Turn;
use turns::TurnWriter;

/// One of a job's two output streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stream {
    /// Standard output.
    Out,
    /// Standard error.
    Err,
    /// The [lines of its steps](crate::steps), which can be fetched in the same way. Only release 0.4.0 and later know it.
    Steps,
}

impl Stream {
    /// Both output streams.
    pub const ALL: [Stream; 2] = [Stream::Out, Stream::Err];

    /// Returns the name of the stream in messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Stream::Out => "standard output",
            Stream::Err => "standard error",
            Stream::Steps => "steps",
        }
    }

    fn file_path(self, dir: &Path, extension: impl Display) -> PathBuf {
        match self {
            Stream::Out => dir.join(format!("stdout.{extension}")),
            Stream::Err => dir.join(format!("stderr.{extension}")),
            Stream::Steps => dir.join(format!("steps.{extension}")),
        }
    }

    /// Returns the offset in this output stream of the oldest byte that the disk quota has not discarded.
    fn first_kept_offset(self, dir: &Path) -> io::Result<u64> {
        let link = if_exists(fs::read_link(self.file_path(dir, FIRST_OFFSET_LINK_EXTENSION)))?;
        link.map_or(Ok(0), |number| number.to_string_lossy().parse().map_err(io::Error::other))
    }

    fn set_first_kept_offset(self, dir: &Path, offset: u64) -> io::Result<()> {
        let new = self.file_path(dir, "new");
        // A killed agent may have left this temporary link behind.
        let _ = fs::remove_file(&new);
        symlink(offset.to_string(), &new)?;
        fs::rename(new, self.file_path(dir, FIRST_OFFSET_LINK_EXTENSION))
    }
}

/// Writes one output stream to its files.
#[derive(Debug)]
pub(crate) struct OutputWriter {
    dir: PathBuf,
    stream: Stream,
    /// Offset in the stream at which the next byte is written.
    end_offset: u64,
    file: Option<File>,
    turns: TurnWriter,
}

impl OutputWriter {
    /// Creates a writer for each of [`Stream::ALL`], for a job that has no output yet.
    pub(crate) fn pair(dir: &Path) -> [OutputWriter; 2] {
        OutputWriter::pair_at(dir, [0; 2], [0; 2])
    }

    /// Creates writers that continue the output in `dir`.
    pub(crate) fn continuing_pair(dir: &Path) -> io::Result<[OutputWriter; 2]> {
        let turn_counts = Stream::ALL.map(|stream| turns::read(dir, stream, 0, usize::MAX).len());
        Ok(OutputWriter::pair_at(dir, lengths(dir)?, turn_counts))
    }

    fn pair_at(dir: &Path, lengths: [u64; 2], turn_counts: [usize; 2]) -> [OutputWriter; 2] {
        let [out, err] = TurnWriter::pair(lengths, turn_counts);
        [(Stream::Out, out), (Stream::Err, err)].map(|(stream, turns)| OutputWriter {
            dir: dir.to_owned(),
            stream,
            end_offset: lengths[stream as usize],
            file: None,
            turns,
        })
    }

    /// Appends output of the job. It never waits for a full disk: data that cannot be written is dropped. Returns
    /// the number of dropped bytes.
    pub(crate) fn write(&mut self, mut bytes: &[u8]) -> u64 {
        let mut dropped_bytes = 0;
        while !bytes.is_empty() {
            let space = SEGMENT_BYTES - self.end_offset % SEGMENT_BYTES;
            let (head, rest) = bytes.split_at(bytes.len().min(usize::try_from(space).unwrap_or(usize::MAX)));
            match self.append_to_current_file(head) {
                Ok(()) => self.end_offset += head.len() as u64,
                Err(error) => {
                    tracing::warn!("dropped {} bytes of job output: {error}", head.len());
                    dropped_bytes += head.len() as u64;
                    self.file = None;
                }
            }
            bytes = rest;
        }
        self.turns.after_write(self.end_offset);
        dropped_bytes
    }

    fn append_to_current_file(&mut self, bytes: &[u8]) -> io::Result<()> {
        let (number, file_offset) = (self.end_offset / SEGMENT_BYTES, self.end_offset % SEGMENT_BYTES);
        if file_offset == 0 {
            if let Some(old) = number.checked_sub(SEGMENTS_KEPT) {
                // The file may already have been removed.
                let _ = fs::remove_file(self.stream.file_path(&self.dir, old));
            }
            self.file = None;
        }
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(0o600);
        let file = match &mut self.file {
            Some(file) => file,
            closed => closed.insert(options.open(self.stream.file_path(&self.dir, number))?),
        };
        if is_disk_nearly_full(file)? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.turns.before_write(&self.dir, self.end_offset);
        file.write_all_at(bytes, file_offset).inspect_err(|_| {
            // Truncate a partial write, so that readers do not mistake it for output.
            let _ = file.set_len(file_offset);
        })
    }
}

/// Returns the length of each of [`Stream::ALL`].
pub(crate) fn lengths(dir: &Path) -> io::Result<[u64; 2]> {
    let length = |stream: Stream| Ok::<_, io::Error>(read(dir, stream, u64::MAX)?.offset);
    Ok([length(Stream::Out)?, length(Stream::Err)?])
}

/// Removes what has been stored since the streams had these lengths. No writer may exist.
pub(crate) fn cut_back(dir: &Path, lengths: [u64; 2]) -> io::Result<()> {
    for (stream, length) in Stream::ALL.into_iter().zip(lengths) {
        let (last, numbers) = (length / SEGMENT_BYTES, segment_numbers(dir, stream));
        let is_discarded =
            stream.first_kept_offset(dir)? > length || !numbers.contains(&last) && length % SEGMENT_BYTES > 0;
        if is_discarded {
            stream.set_first_kept_offset(dir, length)?;
        }
        for number in numbers.into_iter().rev().filter(|number| *number > last) {
            fs::remove_file(stream.file_path(dir, number))?;
        }
        let mut options = File::options();
        let file =
            options.write(true).create(true).truncate(false).mode(0o600).open(stream.file_path(dir, last))?;
        file.set_len(length % SEGMENT_BYTES)?;
        turns::cut_back(dir, stream, length)?;
    }
    Ok(())
}

/// Makes the contents of the output files in `dir` survive a power cut.
pub(crate) fn sync(dir: &Path) -> io::Result<()> {
    for stream in Stream::ALL {
        for number in segment_numbers(dir, stream) {
            match File::open(stream.file_path(dir, number)) {
                // The quota has just removed the file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                file => file?.sync_data()?,
            }
        }
    }
    Ok(())
}

/// Returns whether the disk is down to the reserve that the node itself needs, for example for the Raft log.
fn is_disk_nearly_full(file: &File) -> io::Result<bool> {
    let disk = rustix::fs::fstatvfs(file)?;
    Ok(disk.f_bavail < blocks_to_leave_free(disk.f_blocks, disk.f_frsize))
}

pub(crate) fn blocks_to_leave_free(blocks: u64, block_bytes: u64) -> u64 {
    (blocks / FREE_DISK_RESERVE_DIVISOR).min(DISK_RESERVE_BYTES_MAX / block_bytes.max(1))
}

/// A chunk of a job's output.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputChunk {
    /// Offset of the first byte. It is greater than the requested offset if that data was discarded.
    pub offset: u64,
    /// The data; empty if there is no more output yet.
    #[serde(with = "transport::wire::bytes")]
    pub bytes: Vec<u8>,
    /// The places in `bytes` before which the other stream has got new output.
    #[serde(default, with = "transport::wire::added")]
    pub turns: Vec<Turn>,
}

/// Reads a chunk starting at `offset`, or at the end of the output if `offset` is beyond it.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn read(dir: &Path, stream: Stream, offset: u64) -> io::Result<OutputChunk> {
    loop {
        let first = stream.first_kept_offset(dir)?;
        match read_segment_files(dir, stream, offset.max(first)) {
            // Retry, because bytes that were discarded during the read came back as zeros.
            _ if stream.first_kept_offset(dir)? != first => {}
            // Retry, because the parent removed its oldest file after the files were listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            read => return read.map(|chunk| OutputChunk { offset: chunk.offset.max(first), ..chunk }),
        }
    }
}

fn read_segment_files(dir: &Path, stream: Stream, offset: u64) -> io::Result<OutputChunk> {
    let wanted = offset / SEGMENT_BYTES;
    let numbers = segment_numbers(dir, stream);
    let Some(number) = numbers.iter().copied().find(|number| *number >= wanted) else {
        let end = match numbers.last() {
            None => 0,
            Some(last) => last * SEGMENT_BYTES + stream.file_path(dir, *last).metadata()?.len(),
        };
        return Ok(OutputChunk { offset: offset.min(end), ..OutputChunk::default() });
    };
    let start = if number == wanted { offset } else { number * SEGMENT_BYTES };
    let mut file = File::open(stream.file_path(dir, number))?;
    file.seek(SeekFrom::Start(start % SEGMENT_BYTES))?;
    let mut bytes = Vec::new();
    file.take(CHUNK_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(OutputChunk { offset: start, turns: turns::read(dir, stream, start, bytes.len()), bytes })
}

/// Returns the sorted numbers of a stream's existing files.
fn segment_numbers(dir: &Path, stream: Stream) -> Vec<u64> {
    let first = stream.file_path(dir, 0);
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let files = entries.filter(|path| path.file_stem() == first.file_stem());
    files.filter_map(|path| path.extension()?.to_str()?.parse::<u64>().ok()).sorted_unstable().collect()
}

/// File extension of the symlink whose target is the offset of an output stream's oldest byte that was not discarded.
const FIRST_OFFSET_LINK_EXTENSION: &str = "first";

/// Size of each of the numbered files in which a task's output stream is stored.
pub const SEGMENT_BYTES: u64 = 8 << 20;

/// Number of output files kept for each stream of a task. With both streams that is 64 MiB for each task.
pub const SEGMENTS_KEPT: u64 = 4;

/// Job output leaves one in this many disk blocks free, up to [`DISK_RESERVE_BYTES_MAX`].
const FREE_DISK_RESERVE_DIVISOR: u64 = 20;

/// Upper bound on the disk space that job output leaves free for the node itself.
const DISK_RESERVE_BYTES_MAX: u64 = 512 << 20;

/// Maximum size of a chunk returned by one read.
pub const CHUNK_BYTES_MAX: u64 = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_chunk_fits_in_a_message() {
        let bytes = vec![7; usize::try_from(CHUNK_BYTES_MAX).unwrap()];
        transport::wire::check_round_trip(&OutputChunk {
            bytes,
            turns: vec![Turn { offset: u64::MAX, other_length: u64::MAX }; 4096],
            offset: 0,
        })
        .unwrap();
    }

    fn read_all(dir: &Path, mut offset: u64) -> (u64, Vec<u8>) {
        let first = read(dir, Stream::Out, offset).unwrap().offset;
        let mut all = Vec::new();
        loop {
            let chunk = read(dir, Stream::Out, offset).unwrap();
            if chunk.bytes.is_empty() {
                return (first, all);
            }
            offset = chunk.offset + chunk.bytes.len() as u64;
            all.extend(chunk.bytes);
        }
    }

    #[test]
    fn output_is_kept_as_it_was_written() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_all(dir.path(), 0), (0, vec![]));
        let [mut writer, _] = OutputWriter::pair(dir.path());
        let mut expected = Vec::new();
        for number in 0..50_000_u32 {
            let line = format!("line {number}\n").into_bytes();
            writer.write(&line);
            expected.extend(line);
        }
        assert_eq!(read_all(dir.path(), 0), (0, expected.clone()));
        assert_eq!(read_all(dir.path(), 1234).1, expected[1234..]);
        transport::wire::check_round_trip(&read(dir.path(), Stream::Out, 0).unwrap()).unwrap();
        assert_eq!(read(dir.path(), Stream::Err, 0).unwrap(), OutputChunk::default());
        let end = expected.len() as u64;
        assert_eq!(
            read(dir.path(), Stream::Out, u64::MAX).unwrap(),
            OutputChunk { offset: end, ..OutputChunk::default() }
        );
    }

    #[test]
    fn output_continues_where_it_is_cut_back() {
        for (later_bytes, kept) in
            [(5, &b"oldnew"[..]), (SEGMENT_BYTES, b"oldnew"), (SEGMENTS_KEPT * SEGMENT_BYTES, b"new")]
        {
            let dir = tempfile::tempdir().unwrap();
            let [mut out, mut err] = OutputWriter::pair(dir.path());
            out.write(b"old");
            let saved = lengths(dir.path()).unwrap();
            err.write(b"later");
            out.write(&vec![b'x'; usize::try_from(later_bytes).unwrap()]);
            cut_back(dir.path(), saved).unwrap();
            OutputWriter::continuing_pair(dir.path()).unwrap()[0].write(b"new");
            assert_eq!(read_all(dir.path(), 0).1, kept);
            assert_eq!(lengths(dir.path()).unwrap(), [6, 0]);
            assert_eq!(read(dir.path(), Stream::Out, 0).unwrap().turns, []);
        }
    }

    #[test]
    fn output_is_discarded_while_it_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let [mut writer, _] = OutputWriter::pair(dir.path());
        let mut end = 0;
        // Discard in the middle of a file, at its end, and across two files.
        for length in [100_001, SEGMENT_BYTES - 100_005, SEGMENT_BYTES + 50_000] {
            writer.write(&vec![b'x'; usize::try_from(length).unwrap()]);
            end += length;
            let freed: u64 =
                OutputSegment::list(dir.path()).iter().map(|segment| segment.discard().unwrap()).sum();
            assert!(freed >= length - 8192, "{freed} of {length}");
            assert_eq!(read_all(dir.path(), 0), (end, vec![]));
            assert_eq!(read_all(dir.path(), u64::MAX), (end, vec![]));
            writer.write(b"more");
            assert_eq!(read_all(dir.path(), 0), (end, b"more".to_vec()));
            end += 4;
        }
    }

    #[test]
    fn the_oldest_file_is_removed_and_readers_see_the_gap() {
        let dir = tempfile::tempdir().unwrap();
        let [mut writer, _] = OutputWriter::pair(dir.path());
        let block = vec![b'x'; usize::try_from(SEGMENT_BYTES).unwrap() / 2 + 1];
        (0..2 * (SEGMENTS_KEPT + 2)).for_each(|_| _ = writer.write(&block));
        let kept: u64 =
            fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().metadata().unwrap().len()).sum();
        assert!(kept <= SEGMENTS_KEPT * SEGMENT_BYTES, "{kept}");
        let (first, all) = read_all(dir.path(), 0);
        assert!(first > 0 && first.is_multiple_of(SEGMENT_BYTES));
        assert_eq!(first + all.len() as u64, 2 * (SEGMENTS_KEPT + 2) * block.len() as u64);
    }

    #[test]
    fn a_stream_keeps_32_mib_and_then_drops_its_oldest_8() {
        let dir = tempfile::tempdir().unwrap();
        let first_kept_offset = || read(dir.path(), Stream::Out, 0).unwrap().offset;
        let [mut writer, _] = OutputWriter::pair(dir.path());
        let dropped_bytes = writer.write(&vec![b'x'; 32 << 20]);
        assert_eq!((first_kept_offset(), dropped_bytes), (0, 0));
        writer.write(b"x");
        assert_eq!(first_kept_offset(), 8 << 20);
    }

    #[test]
    fn output_leaves_a_twentieth_of_the_disk_or_512_mib_free() {
        assert_eq!([10_220, 10_240, 10_260].map(|mib| blocks_to_leave_free(mib, 1 << 20)), [511, 512, 512]);
    }
}
