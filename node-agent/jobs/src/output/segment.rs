//! Discards an output file, possibly while the job's parent is writing to it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{FallocateFlags, fallocate};

use super::{SEGMENT_BYTES, Stream, segment_numbers};

/// One file of an attempt's output.
#[derive(Debug)]
pub(crate) struct OutputSegment {
    dir: PathBuf,
    stream: Stream,
    index_in_stream: u64,
    pub(crate) modified: SystemTime,
}

impl OutputSegment {
    /// Lists the output files in the record directory `dir`, each stream's in order.
    pub(crate) fn list(dir: &Path) -> Vec<OutputSegment> {
        let stream_segments = |stream: Stream| {
            segment_numbers(dir, stream).into_iter().filter_map(move |number| {
                let modified = stream.file_path(dir, number).metadata().ok()?.modified().ok()?;
                Some(OutputSegment { dir: dir.to_owned(), stream, index_in_stream: number, modified })
            })
        };
        Stream::ALL.into_iter().flat_map(stream_segments).collect()
    }

    /// Discards the file's current content. Returns the disk space freed.
    pub(crate) fn discard(&self) -> io::Result<u64> {
        let path = self.stream.file_path(&self.dir, self.index_in_stream);
        let file = File::options().write(true).open(&path)?;
        let before = file.metadata()?;
        let end = self.index_in_stream * SEGMENT_BYTES + before.len();
        if end > self.stream.first_kept_offset(&self.dir)? {
            self.stream.set_first_kept_offset(&self.dir, end)?;
        }
        if before.len() >= SEGMENT_BYTES {
            fs::remove_file(path)?;
            return Ok(before.blocks() * 512);
        }
        // The parent has this file open: removing it would free nothing, and lose what is written later.
        if before.len() > 0 {
            fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, before.len())?;
        }
        Ok(before.blocks().saturating_sub(file.metadata()?.blocks()) * 512)
    }
}
