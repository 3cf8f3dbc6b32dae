//! Files that the family has mapped with `MAP_SHARED`, and [some others](super::private_files). A guest has only copies
//! of their pages, so the family has to come home when one of them changes.
//!
//! The warden is root, but holds a lease only where the user could take one: on the user's own files ([`leased`]). All
//! other files are [`polled`], and the family's own calls on them are checked.

mod leased;
mod polled;
mod writers;

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::sync::Arc;

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine, real_uid};
use machine::sys::{Errno, lease, signal};
use migration::pinned::PinnedFile;
use migration::travel::layout::is_jvm_perf_data;
use migration::travel::name_caches::NssCache;
use migration::travel::shared;

use crate::deputy::descriptors::is_open_for_writing;
use leased::{LeasedFiles, Protection};
use polled::PolledFiles;

/// The device and inode numbers that identify a file.
pub(super) type FileId = (u64, u64);

/// The size and modification time of a file. The change time is left out, because a file that is merely replaced or renamed
/// keeps its content.
pub(super) type ContentVersion = (u64, i64, i64);

/// Detects writers of the files that a family has mapped with `MAP_SHARED`, by file leases (fcntl(2)) or by polling.
/// The warden gets SIGIO when [`FileLeases::needs_recall`] may have become true. Dropping this releases the file
/// leases.
#[derive(Debug, Default)]
pub struct FileLeases {
    leased: LeasedFiles,
    polled: PolledFiles,
    /// Whether the family's own calls could write to a mapped file undetected, because it has no file lease or its
    /// lease is being broken. They must then be checked with [`FileLeases::fd_writes_mapped_file`].
    pub(super) must_check_own_writes: bool,
    /// Whether the file of a private mapping has been monitored.
    pub(super) has_private_files: bool,
    is_outdated: bool,
}

/// The error for a file mapping whose file could change undetected.
#[derive(Debug, thiserror::Error)]
#[error("{path}: a mapped file that is open for writing")]
pub struct OpenForWriting {
    pub(crate) path: String,
}

impl FileLeases {
    /// Finds a file that the process has mapped shared and that is open for writing.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn find_open_for_writing(pid: LocalPid) -> io::Result<Option<OpenForWriting>> {
        let has_writer = |map: &MapLine| {
            PinnedFile::from_mapping(pid, map.start..map.end).is_ok_and(|file| is_written(&file))
        };
        Ok(shared_file_mappings(pid, &BTreeSet::new())?
            .find(has_writer)
            .map(|map| OpenForWriting { path: map.name }))
    }

    /// Starts monitoring every file that the process has mapped shared. Of its shared memory, that includes only the
    /// objects with the IDs in `read_only_files`.
    ///
    /// # Errors
    /// The outer error means that the process has exited. The inner error names a file that is open for writing.
    pub fn monitor_mappings(
        &mut self,
        pid: LocalPid,
        read_only_files: &BTreeSet<u64>,
    ) -> io::Result<Result<(), OpenForWriting>> {
        let written = shared_file_mappings(pid, read_only_files)?
            .find(|map| !self.try_monitor_file(pid, PinnedFile::from_mapping(pid, map.start..map.end)));
        Ok(written.map_or(Ok(()), |map| Err(OpenForWriting { path: map.name })))
    }

    /// Starts monitoring the files that a process has mapped since the last check. Returns false if one could change
    /// undetected. It skips the known files, because each probe for writers delays others who open the file.
    #[must_use]
    pub fn monitor_new_mappings(&mut self, pid: LocalPid) -> bool {
        // The deputy has already leased a read-only file in `/dev/shm`.
        shared_file_mappings(pid, &BTreeSet::new()).into_iter().flatten().all(|map| {
            let inode = PinnedFile::from_mapping(pid, map.start..map.end);
            let metadata = inode.as_ref().ok().and_then(|inode| inode.metadata().ok());
            metadata.is_some_and(|file| self.contains(file_id(&file))) || self.try_monitor_file(pid, inode)
        })
    }

    /// Starts monitoring the file that a process is about to map. Returns false if it could change undetected.
    pub(super) fn monitor_descriptor(&mut self, pid: LocalPid, fd: u64) -> bool {
        !is_open_for_writing(pid, fd)
            && self.try_monitor_file(pid, PinnedFile::from_readable_descriptor(pid, fd))
    }

    /// Returns whether a writer is waiting to open one of the mapped files or has changed one, so that the family must
    /// come home.
    #[must_use]
    pub fn needs_recall(&self) -> bool {
        self.leased.has_waiters() || self.polled.has_changed()
    }

    /// Like [`FileLeases::needs_recall`], but cheap enough for every message. It can miss only writers that still wait.
    pub fn may_have_been_written(&mut self) -> bool {
        self.leased.may_have_been_written() || self.polled.has_changed()
    }

    /// Records that a file has a writer, who may proceed while the family is still away.
    pub fn mark_outdated(&mut self) {
        (self.is_outdated, self.must_check_own_writes) = (true, true);
    }

    /// Returns whether the guest's copy of a file may be out of date, so that the program must not run there any more.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Returns whether any monitored file is data, unlike the system's files that are never written.
    #[must_use]
    pub fn has_data_files(&self) -> bool {
        self.leased.has_data_files() || self.polled.polls_any()
    }

    /// Returns whether this descriptor can write to one of the monitored files.
    pub(super) fn fd_writes_mapped_file(&self, pid: LocalPid, fd: u64) -> bool {
        let file = fs::metadata(format!("/proc/{pid}/fd/{fd}"));
        file.is_ok_and(|file| self.contains(file_id(&file))) && is_open_for_writing(pid, fd)
    }

    /// Returns whether the warden holds a file lease on any mapped file, which would block writers.
    #[must_use]
    pub(super) fn has_leases(&self) -> bool {
        !self.leased.is_empty()
    }

    /// Returns whether any monitored file can change, so that it must be released as soon as it is unmapped.
    #[must_use]
    pub fn has_changeable_files(&self) -> bool {
        self.has_leases() || self.polled.polls_any()
    }

    /// Returns whether the file of this mapping may be monitored on its behalf.
    pub(super) fn may_monitor(&self, map: &MapLine) -> bool {
        map.shared || self.has_private_files && map.inode != 0
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.leased.is_empty() && self.polled.is_empty()
    }

    pub(crate) fn contains(&self, id: FileId) -> bool {
        self.leased.file(id).is_some() || self.polled.contains(id)
    }

    /// Returns the warden's open descriptor of a mapped file, if it holds a file lease on it.
    pub(super) fn leased_file(&self, id: FileId) -> Option<Arc<File>> {
        self.leased.file(id)
    }

    /// Returns the warden's open descriptor of a leased or polled file, if it keeps one.
    pub(super) fn open_file(&self, id: FileId) -> Option<Arc<File>> {
        self.leased.file(id).or_else(|| self.polled.file(id))
    }

    /// Stops monitoring all files that are not in `mapped`.
    pub(crate) fn retain(&mut self, mapped: &HashSet<FileId>) {
        self.leased.retain(|id| mapped.contains(&id));
        self.polled.retain(|id| mapped.contains(&id));
    }

    /// Starts monitoring a file on behalf of the user of this process. Returns false if it is open for writing, or if
    /// the warden has run out of descriptors, threads or watches.
    pub(super) fn try_monitor_file(&mut self, pid: LocalPid, inode: io::Result<PinnedFile>) -> bool {
        match inode.and_then(|inode| self.lease_or_poll(pid, inode)) {
            Ok(()) => true,
            // Any other error is harmless: the file is unmapped or closed by now, or root cannot read it and so no page
            // of it reaches a guest.
            Err(error) => !matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EMFILE | libc::ENFILE)),
        }
    }

    fn lease_or_poll(&mut self, pid: LocalPid, inode: PinnedFile) -> io::Result<()> {
        let metadata = inode.metadata()?;
        let id = file_id(&metadata);
        let has_content = metadata.is_file() || metadata.file_type().is_block_device();
        // Nothing has kept writers from opening a polled file since it was first mapped.
        if self.polled.is_polled(id) && is_written(&inode) {
            return Err(io::Error::from_raw_os_error(libc::EAGAIN));
        }
        if !has_content || self.contains(id) {
            return Ok(());
        }
        let user = real_uid(pid)?;
        let protection = if is_never_written(&inode, &metadata) {
            Protection::LeaseOnly
        } else {
            Protection::LeaseAndGuard
        };
        let (is_written, probe) = match open_to_lease(&inode)? {
            Some(file) if may_lease(user, &metadata) => match self.leased.add(user, id, file, protection) {
                Ok(()) => return Ok(()),
                Err(errno) => (errno == Errno(libc::EAGAIN), None),
            },
            Some(file) => lease::has_writers(file.as_fd()).map_or((false, None), |found| (found, Some(file))),
            None => (false, None),
        };
        if is_written {
            return Err(io::Error::from_raw_os_error(libc::EAGAIN));
        }
        // The group bits are also the upper limit (mask) of an ACL.
        self.must_check_own_writes |=
            may_lease(user, &metadata) || metadata.mode() & (libc::S_IWGRP | libc::S_IWOTH) != 0;
        self.polled.add(user, inode, &metadata, probe)
    }
}

/// Returns whether the kernel would let this user take a lease on the file.
#[must_use]
pub fn may_lease(user: u32, file: &Metadata) -> bool {
    user == 0 || user == file.uid()
}

pub(super) fn file_id(file: &Metadata) -> FileId {
    (file.dev(), file.ino())
}

pub(super) fn content_version(file: &Metadata) -> ContentVersion {
    (file.len(), file.mtime(), file.mtime_nsec())
}

/// Returns whether a file is the system's cache of character sets. glibc maps it into nearly every program that sets a
/// locale, and iconvconfig(8) replaces it by renaming a new file.
fn is_never_written(inode: &PinnedFile, metadata: &Metadata) -> bool {
    inode.name().is_ok_and(|name| is_roots_gconv_cache(&name, metadata.uid(), metadata.mode()))
}

fn is_roots_gconv_cache(name: &str, owner: u32, mode: u32) -> bool {
    name.ends_with("/gconv/gconv-modules.cache") && owner == 0 && mode & (libc::S_IWGRP | libc::S_IWOTH) == 0
}

/// Returns the shared file mappings of a process that must stay coherent with their files.
fn shared_file_mappings(
    pid: LocalPid,
    read_only_files: &BTreeSet<u64>,
) -> io::Result<impl Iterator<Item = MapLine>> {
    let is_exempt = |name: &str| is_jvm_perf_data(name) || NssCache::from_path(name).is_some();
    let is_file = move |map: &MapLine| {
        map.inode != 0 && shared::id_of_mapping(pid, map).is_none_or(|id| read_only_files.contains(&id))
    };
    Ok(procfs::maps(pid)?.into_iter().filter(move |map| map.shared && is_file(map) && !is_exempt(&map.name)))
}

/// Opens a file for leasing. Returns `None` if a lease is impossible or would not reveal writers, as on a network file
/// system.
fn open_to_lease(inode: &PinnedFile) -> io::Result<Option<File>> {
    if !inode.metadata()?.is_file() || inode.is_on_network_fs() {
        return Ok(None);
    }
    match inode.open(false) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
        opened => opened.map(Some),
    }
}

/// Returns whether a file is known to be open for writing.
pub(super) fn is_written(inode: &PinnedFile) -> bool {
    open_to_lease(inode).is_ok_and(|file| file.is_some_and(has_writers))
}

fn has_writers(file: File) -> bool {
    lease::has_writers(file.as_fd()) == Ok(true)
}

/// Sends SIGIO to the warden, as the kernel does when it breaks a file lease.
fn send_sigio_to_warden() {
    // A process can always signal itself.
    let _ = signal::kill(std::process::id(), libc::SIGIO);
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn only_roots_gconv_cache_counts_as_never_written() {
        let cache = "/usr/lib/x86_64-linux-gnu/gconv/gconv-modules.cache";
        assert!(is_roots_gconv_cache(cache, 0, 0o644));
        assert!(!is_roots_gconv_cache(cache, 1000, 0o644) && !is_roots_gconv_cache(cache, 0, 0o664));
        assert!(!is_roots_gconv_cache("/usr/share/data.cache", 0, 0o644));
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn only_a_new_mapping_is_probed_for_writers() {
        // The polling thread reports the writer with SIGIO.
        let _handler = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::io()).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        fs::write(&file, "x").unwrap();
        let script =
            "import mmap, os; m = mmap.mmap(2, 1, prot=mmap.PROT_READ); os.write(1, b'.'); os.read(0, 1)";
        let mut python = Command::new("/usr/bin/python3");
        python.args(["-c", script]).uid(65_534).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = python.stderr(fs::File::open(&file).unwrap()).spawn().unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let (pid, mut leases) = (LocalPid::new(child.id()), FileLeases::default());
        assert!(leases.monitor_new_mappings(pid));

        let _writer = fs::File::options().write(true).open(&file).unwrap();
        assert!(leases.monitor_new_mappings(pid));
        assert!(!FileLeases::default().monitor_new_mappings(pid));
        assert!(leases.monitor_mappings(pid, &BTreeSet::new()).unwrap().is_err());
        child.wait().unwrap();
    }
}
