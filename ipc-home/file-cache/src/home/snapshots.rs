//! Takes the snapshot of a file that a process has open for reading.

use std::fs::File;
use std::io::Seek;
use std::os::fd::AsFd;

use machine::pid::HomePid;
use machine::sys::stat;
use rustix::fs::{OFlags, fcntl_getfl};

use super::inspect::{Inode, Status, status_without_writers};
use super::mounts::Mount;
use super::session::Session;
use super::watches::Interest;
use crate::protocol::{SNAPSHOT_BYTES_MAX, Snapshot, SnapshotKind};

/// Watches a regular file, and reads its attributes and first bytes if they are stable and in the page cache.
/// `last_taken_update` is the number of the last update that has left the session.
pub(super) fn take(
    session: &mut Session,
    descriptor: (HomePid, i32),
    mut file: &File,
    last_taken_update: u64,
) -> Option<(Snapshot, Vec<u8>)> {
    session.release_snapshot(descriptor);
    (!session.has_ended()).then_some(())?;
    let mount =
        session.mounts.get(Inode::at(file, "").ok()?.mount_id).filter(|mount| mount.has_stable_files())?;
    let fd = descriptor.1;
    if fcntl_getfl(file).ok()?.intersects(OFlags::ACCMODE) {
        let stat = session.empty_files.add(descriptor, file)?;
        let taken_after = last_taken_update + session.pending_updates();
        return Some((
            Snapshot { fd, taken_after, stat, size: 0, offset: 0, kind: SnapshotKind::Empty },
            Vec::new(),
        ));
    }
    let watch = session.watch(file.as_fd(), Interest::File)?;
    session.add_snapshot(descriptor, watch);
    let status = status_without_writers(file.as_fd(), mount).filter(|status| !status.is_access_time_due);
    let taken = status.and_then(|Status { stat, size, .. }| {
        let taken_after = last_taken_update + session.pending_updates();
        let offset = file.stream_position().ok()?;
        let kind = SnapshotKind::ReadOnly;
        Some((Snapshot { fd, taken_after, stat, size, offset, kind }, first_bytes(file, size, mount)?))
    });
    if taken.is_none() {
        session.release_snapshot(descriptor);
    }
    taken
}

/// Returns all of a small file. Of a large one, or one that is usually mapped instead of read, it returns the first page.
pub(super) fn first_bytes(file: &File, size: u64, mount: Mount) -> Option<Vec<u8>> {
    let size = usize::try_from(size).ok()?;
    let mut content = Vec::new();
    let extend_to = |end: usize, content: &mut Vec<u8>| {
        let start = content.len();
        content.resize(end, 0);
        let is_cached = || stat::is_cached(file.as_fd(), start as u64..end as u64);
        start == end
            || is_cached() && mount.file_system.read_cached(file, &mut content[start..], start as u64)
    };
    let is_complete = extend_to(size.min(FIRST_PAGE_BYTES), &mut content)
        && (size > SNAPSHOT_BYTES_MAX || is_usually_mapped(&content) || extend_to(size, &mut content));
    is_complete.then_some(content)
}

/// Returns whether a file that starts like this is a shared library or the dynamic linker's cache.
fn is_usually_mapped(start: &[u8]) -> bool {
    let is_library = start.starts_with(b"\x7fELF") && start.get(16..18) == Some(&libc::ET_DYN.to_le_bytes());
    is_library || start.starts_with(b"glibc-ld.so.cache")
}

const FIRST_PAGE_BYTES: usize = 4096;
