//! Finds the programs that have a file open for writing, where no lease can show them.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

use machine::procfs;
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};
use serde::{Deserialize, Serialize};

/// Identifies a file to a process that does not have it open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    pub(super) fn of(file: &Metadata) -> FileId {
        FileId { device: file.dev(), inode: file.ino() }
    }

    /// Returns whether a process other than `except` can write to the file through a descriptor or a mapping. Only root
    /// sees those of all users. No file server is asked.
    #[must_use]
    pub fn has_writer(self, except: u32) -> bool {
        procfs::pids().map_or(true, |mut pids| pids.any(|pid| pid != except && self.is_written_by(pid)))
    }

    fn is_written_by(self, pid: u32) -> bool {
        let is_for_writing = |fd| {
            let flags = procfs::FdInfo::read(pid, fd).ok().and_then(|info| info.flags());
            flags.is_some_and(|flags| flags & libc::O_ACCMODE != libc::O_RDONLY)
        };
        let writes_through = |map: &procfs::MapLine| {
            map.shared
                && self.is_at(format!("/proc/{pid}/map_files/{:x}-{:x}", map.start, map.end))
                && procfs::may_write_file_via(pid, map).unwrap_or(true)
        };
        procfs::descriptors(pid).any(|(fd, link)| self.is_at(link) && is_for_writing(fd))
            || procfs::maps(pid).is_ok_and(|maps| maps.iter().any(writes_through))
    }

    fn is_at(self, link: impl rustix::path::Arg) -> bool {
        statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).is_ok_and(|file| {
            self == FileId { device: makedev(file.stx_dev_major, file.stx_dev_minor), inode: file.stx_ino }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn only_another_process_that_can_write_counts() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let (id, own) = (FileId::of(&path.metadata().unwrap()), std::process::id());
        let _reader = File::open(&path).unwrap();
        assert!(!id.has_writer(0));
        let _writer = File::options().append(true).open(&path).unwrap();
        assert_eq!([id.has_writer(0), id.has_writer(own)], [true, false]);
    }
}
