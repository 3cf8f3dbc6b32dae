//! Creates one saved file, directory, link or FIFO.

use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, mknodat, utimensat};

use crate::description::{TemporaryEntry, TemporaryItem};
use crate::ownership;
use crate::restore::journal_file::JOURNAL_PREFIX;

impl TemporaryItem {
    pub(super) fn has_size(&self, bytes: u64) -> bool {
        self.original.is_some() || self.content.len() as u64 == bytes
    }

    /// Creates the item atomically.
    pub(super) fn create(&self, path: &Path, entry: &TemporaryEntry) -> io::Result<()> {
        match FileType::from_raw_mode(self.mode) {
            FileType::Directory => DirBuilder::new().mode(0o700).create(path),
            FileType::Symlink => symlink(std::ffi::OsStr::from_bytes(&self.content), path),
            FileType::Fifo => Ok(mknodat(CWD, path, FileType::Fifo, Mode::RUSR, 0)?),
            _ if let Some(original) = &self.original => {
                fs::hard_link(entry.path_of(original).as_path(), path)
            }
            _ if path.try_exists()? => Err(io::ErrorKind::AlreadyExists.into()),
            _ => {
                let directory = path.parent().ok_or(io::ErrorKind::InvalidData)?;
                let mut file = tempfile::Builder::new().prefix(JOURNAL_PREFIX).tempfile_in(directory)?;
                file.write_all(&self.content)?;
                Ok(file.persist_noclobber(path).map(drop)?)
            }
        }
    }

    pub(super) fn restore_attributes(&self, path: &Path) -> io::Result<()> {
        if FileType::from_raw_mode(self.mode) != FileType::Symlink {
            ownership::set_group_and_mode(path, self.group, self.mode & 0o1777)?;
        }
        let time = Timespec { tv_sec: self.modified.0, tv_nsec: self.modified.1 };
        Ok(utimensat(
            CWD,
            path,
            &Timestamps { last_access: time, last_modification: time },
            AtFlags::SYMLINK_NOFOLLOW,
        )?)
    }
}
