//! Files that the family has mapped with `MAP_SHARED`. A guest has only copies of their pages, so they must not change while the
//! family is away.
//!
//! A read lease makes any process that opens such a file for writing wait, deputies included, and signals the warden. Where there
//! is no lease to rely on, the family's own calls are checked instead.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use migration::pinned::Pinned;
use migration::procfs::{self, MapLine};
use migration::sys::lease;
use migration::travel::layout::is_published_only;
use migration::travel::shared;

use super::descriptors::is_open_for_writing;

/// The mapped files by device and inode. Dropping this releases the leases.
#[derive(Debug, Default)]
pub struct Leases {
    files: HashMap<(u64, u64), Held>,
    /// Some file has no lease, or its lease is being broken and will expire.
    is_incomplete: bool,
}

/// Keeps the lease, or else the inode number, for as long as it exists.
#[derive(Debug)]
enum Held {
    Leased { _file: File },
    Unleased { _inode: Pinned },
}

impl Leases {
    /// Leases every file of which a process has a shared mapping.
    ///
    /// # Errors
    /// The outer one when the process is gone. The inner one names a file that is open for writing.
    pub fn keep(&mut self, pid: u32) -> io::Result<Result<(), String>> {
        let is_file = |map: &MapLine| map.inode != 0 && shared::at_home(pid, map).is_none();
        let is_read = |map: &MapLine| map.shared && is_file(map) && !is_published_only(&map.name);
        let mut mapped = procfs::maps(pid)?.into_iter().filter(is_read);
        let written = mapped.find(|map| !self.take(Pinned::mapping(pid, map.start..map.end)));
        Ok(written.map_or(Ok(()), |map| Err(map.name)))
    }

    /// Leases the file that a process is about to map. Returns false if it can change unnoticed.
    pub(super) fn keep_descriptor(&mut self, pid: u32, fd: u64) -> bool {
        !is_open_for_writing(pid, fd) && self.take(Pinned::descriptor(pid, fd))
    }

    /// Records that a writer waits. The kernel lets it go on after `lease-break-time` even if the family is still away.
    pub fn note_break(&mut self) {
        self.is_incomplete = !self.files.is_empty();
    }

    /// Whether calls have to be checked with [`Leases::is_written_through`].
    pub(super) fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    /// Whether this descriptor can write one of the files.
    pub(super) fn is_written_through(&self, pid: u32, fd: u64) -> bool {
        let file = fs::metadata(format!("/proc/{pid}/fd/{fd}"));
        file.is_ok_and(|file| self.files.contains_key(&identity(&file))) && is_open_for_writing(pid, fd)
    }

    /// Returns false if the file is open for writing, or if this process has no descriptor left to hold it.
    fn take(&mut self, inode: io::Result<Pinned>) -> bool {
        match inode.and_then(|inode| self.hold(inode)) {
            Ok(()) => true,
            // Otherwise it is unmapped or closed by now, or root may not read it and no page of it reaches a guest.
            Err(error) => !matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EMFILE | libc::ENFILE)),
        }
    }

    fn hold(&mut self, inode: Pinned) -> io::Result<()> {
        let seen = inode.metadata()?;
        let has_content = seen.is_file() || seen.file_type().is_block_device();
        if !has_content || self.files.contains_key(&identity(&seen)) {
            return Ok(());
        }
        let leased = if seen.is_file() { leased(inode.open(false)?)? } else { None };
        self.is_incomplete |= leased.is_none();
        let held = leased.map_or(Held::Unleased { _inode: inode }, |file| Held::Leased { _file: file });
        self.files.insert(identity(&seen), held);
        Ok(())
    }
}

/// The file with a lease on it; `None` if its file system has no leases, or this process lacks `CAP_LEASE`.
fn leased(file: File) -> io::Result<Option<File>> {
    match lease::take(file.as_fd()) {
        Ok(()) => Ok(Some(file)),
        Err(errno) if errno.0 == libc::EAGAIN => Err(io::Error::from_raw_os_error(errno.0)),
        Err(errno) => {
            tracing::debug!(%errno, "a mapped file cannot be leased");
            Ok(None)
        }
    }
}

fn identity(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}
