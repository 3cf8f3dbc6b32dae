//! A newly executed program with all its memory, which is little enough to travel in one message.

use std::fs::File;
use std::io;

use machine::pid::LocalPid;
use serde::{Deserialize, Serialize};
use transport::wire::WireError;

use crate::travel::digest;
use crate::travel::image::ProcessImage;
use crate::travel::pages::{self, DirtyCriterion, PageRun};
use crate::travel::tracking::{DirtyTracker, ScanPhase, SharedWriteHistory};

/// A program that has at most [loaded its libraries](crate::leave::loading).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramImage {
    /// All state except memory.
    pub process: ProcessImage,
    /// The pages that `execve` and the dynamic linker have written, such as the stack and the last file page of each
    /// data segment.
    pub written_pages: Vec<PageRun>,
    /// The content of those pages.
    #[serde(with = "transport::wire::bytes")]
    pub content: Vec<u8>,
}

/// An error from reading the memory of a newly executed program.
#[derive(Debug, thiserror::Error)]
pub enum ProgramReadError {
    /// The process has died, or a page cannot be read.
    #[error("reading the memory of the new program")]
    Memory(#[from] io::Error),
    /// The program starts with more memory than a message may carry.
    #[error("the new program starts with more than {} MiB of written memory", PROGRAM_BYTES_MAX >> 20)]
    TooLarge,
}

impl ProgramImage {
    /// Reads the written pages of the stopped process at home that `process` describes. The `excluded` pages,
    /// which only homing has written, are left out.
    ///
    /// # Errors
    /// Fails if the process dies or has too many such pages.
    pub fn read(
        pid: LocalPid,
        process: ProcessImage,
        excluded: Vec<u64>,
    ) -> Result<ProgramImage, ProgramReadError> {
        let pagemap = File::open(format!("/proc/{pid}/pagemap"))?;
        let history = SharedWriteHistory::default();
        let mut tracker = DirtyTracker::new(pagemap, DirtyCriterion::CopyOnWrite, None, history, excluded);
        let changes = tracker.scan(&process.layout, ScanPhase::Frozen).map_err(io::Error::from)?;
        if changes.bytes() > PROGRAM_BYTES_MAX {
            return Err(ProgramReadError::TooLarge);
        }
        let content = pages::read(pid, &File::open(format!("/proc/{pid}/mem"))?, &changes.send)?;
        Ok(ProgramImage { process, written_pages: changes.send, content })
    }

    /// Returns the digest of the image and its memory.
    ///
    /// # Errors
    /// Fails if the image cannot be encoded.
    pub fn digest(&self) -> Result<u64, WireError> {
        let mut memory = digest::Transfer::default();
        memory.add_batch(digest::batch(self.process.pid, &self.written_pages, &self.content));
        memory.finish_with(&self.process)
    }
}

/// Maximum size of a new program's written pages. The kernel limits arguments and environment to 6 MiB.
const PROGRAM_BYTES_MAX: u64 = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::travel::pages::PAGE_BYTES;

    #[test]
    fn the_digest_covers_state_addresses_and_content() {
        let written_pages = vec![PageRun { start: 0x1000, pages: 1 }];
        let program = ProgramImage { written_pages, content: vec![0; PAGE_BYTES], ..ProgramImage::default() };
        let changes: [fn(&mut ProgramImage); 3] = [
            |program| program.process.mm_fields.brk = 1,
            |program| program.written_pages[0].start = 0x2000,
            |program| program.content[7] = 1,
        ];
        for change in changes {
            let mut changed = program.clone();
            change(&mut changed);
            assert_ne!(changed.digest().expect("cannot encode"), program.digest().expect("cannot encode"));
        }
    }
}
