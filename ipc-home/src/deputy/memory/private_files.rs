//! Finds private file mappings through which a program expects to see changes of the file.
//!
//! mmap(2) does not promise that, but Linux always shows them in pages that the program has not written. A guest has
//! copies of the pages, so load balancing keeps such a program at home. There are two signs: the file is open for
//! writing, or the mapping leaves room for the file to grow. Other [data files](is_writable_data) are monitored like those
//! of shared mappings.

use std::collections::HashSet;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use migration::pinned::PinnedFile;
use migration::travel::pages::PAGE;
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};

use super::leases::{FileId, FileLeases, OpenForWriting, file_id, is_written};
use crate::deputy::calls::work::{MAP_ANONYMOUS, MAP_SHARED};

/// Returns why load balancing must not send a process away, if it has a private mapping of a changing file.
#[must_use]
pub fn changing_file_obstacle(pid: LocalPid) -> Option<String> {
    let written = files_open_for_writing(pid);
    let (changing, _) = private_mappings(pid).find(|(map, file)| {
        is_changing(file, map.offset.saturating_add(map.end - map.start), &written)
            || is_writable_data(file) && is_written(file)
    })?;
    Some(format!(
        "{}: a private mapping of a file that is open for writing or may grow; `homing move` can still move it",
        changing.name
    ))
}

impl FileLeases {
    /// Starts monitoring the data files that a process has mapped privately.
    ///
    /// # Errors
    /// Names a file that is open for writing.
    pub fn monitor_private_mappings(&mut self, pid: LocalPid) -> Result<(), OpenForWriting> {
        private_mappings(pid).try_for_each(|(map, file)| {
            self.try_monitor_private_file(pid, file).then_some(()).ok_or(OpenForWriting { path: map.name })
        })
    }

    /// Starts monitoring the file of a private `mmap` with these arguments. Returns false if it is a changing file.
    pub(crate) fn monitor_private_mmap(&mut self, pid: LocalPid, args: &[u64; 6]) -> bool {
        let [_, length, _, flags, fd, offset] = *args;
        // glibc's loader passes `MAP_DENYWRITE`, which saves the check for each library.
        if flags & (MAP_SHARED | MAP_ANONYMOUS | libc::MAP_DENYWRITE as u64) != 0 || length == 0 {
            return true;
        }
        let Ok(file) = PinnedFile::from_readable_descriptor(pid, fd & u64::from(u32::MAX)) else {
            return true;
        };
        !is_changing(&file, offset.saturating_add(length), &files_open_for_writing(pid))
            && self.try_monitor_private_file(pid, file)
    }

    fn try_monitor_private_file(&mut self, pid: LocalPid, file: PinnedFile) -> bool {
        if !is_writable_data(&file) {
            return true;
        }
        self.has_private_files = true;
        self.try_monitor_file(pid, Ok(file))
    }
}

/// Iterates over the private file mappings of a process, except those of its program and libraries.
fn private_mappings(pid: LocalPid) -> impl Iterator<Item = (MapLine, PinnedFile)> {
    let mut maps = procfs::maps(pid).unwrap_or_default();
    let code = maps.iter().filter(|map| map.protection & libc::PROT_EXEC.unsigned_abs() != 0);
    let libraries: HashSet<_> = code.map(MapLine::file_key).collect();
    maps.retain(|map| map.inode != 0 && !map.shared && !libraries.contains(&map.file_key()));
    maps.into_iter()
        .filter_map(move |map| PinnedFile::from_mapping(pid, map.start..map.end).ok().map(|file| (map, file)))
}

/// Returns whether a user other than root may rewrite the file. Object files and the system's locales and caches are
/// replaced instead, and so many programs map them that monitoring would slow down the machine.
fn is_writable_data(file: &PinnedFile) -> bool {
    let is_writable = file.metadata().is_ok_and(|file| {
        let owner = if file.uid() == 0 { 0 } else { libc::S_IWUSR };
        file.is_file() && file.mode() & (owner | libc::S_IWGRP | libc::S_IWOTH) != 0
    });
    is_writable && !is_elf(file)
}

fn is_changing(file: &PinnedFile, end_offset: u64, written: &HashSet<FileId>) -> bool {
    let has_sign = file.metadata().is_ok_and(|file| {
        file.is_file()
            && (end_offset > file.len().next_multiple_of(PAGE) || written.contains(&file_id(&file)))
    });
    // A loader maps past the end of a library to reserve its addresses.
    has_sign && !is_elf(file)
}

fn is_elf(file: &PinnedFile) -> bool {
    let mut magic = [0; 4];
    // The files of procfs have no size, and reading some has an effect.
    file.metadata().is_ok_and(|file| file.len() > 0)
        && file.open_nonblocking().and_then(|file| file.read_exact_at(&mut magic, 0)).is_ok()
        && magic == *b"\x7fELF"
}

fn files_open_for_writing(pid: LocalPid) -> HashSet<FileId> {
    // The mode of a descriptor's link shows what it was opened for.
    let writes = |link: &PathBuf| link.symlink_metadata().is_ok_and(|link| link.mode() & libc::S_IWUSR != 0);
    let links = procfs::descriptors(pid).map(|(_, link)| link);
    // A file server may be silent, so it is not asked.
    let files =
        links.filter(writes).flat_map(|link| statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO));
    files.map(|file| (makedev(file.stx_dev_major, file.stx_dev_minor), file.stx_ino)).collect()
}
