//! Identifies and accesses shared memory, as created by `mmap` with `MAP_SHARED`, `memfd_create`, `shm_open`,
//! `sem_open` and `shmget`.
//!
//! The kernel represents all of these as tmpfs files, even if no program has opened one. The device and inode number at
//! home form an ID that identifies the object on every node.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use machine::sys::lease;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, major, minor, seek};
use rustix::io::Errno;

use crate::pinned::PinnedFile;

/// Returns the ID of the shared memory object behind a mapping of a process at home.
///
/// The name only selects among the files of tmpfs: a user with a mount namespace can give any file any name. A mapping
/// that has disappeared since it was listed is judged by its name, which is safe because [`open`] checks again.
#[must_use]
pub fn id_of_mapping(pid: LocalPid, map: &MapLine) -> Option<u64> {
    let is_in_memory =
        || PinnedFile::from_mapping(pid, map.start..map.end).map_or(true, |file| file.is_on_tmpfs());
    shm_id_by_name(map).filter(|_| is_in_memory())
}

/// Returns whether a shared mapping is of a file in `/dev/shm` that no process has open or mapped for writing. Such a
/// file migrates like any other mapped file. Only call this for a process that runs at home: opening the memory of a
/// deputy brings its family home.
#[must_use]
pub fn is_read_only_file(pid: LocalPid, map: &MapLine) -> bool {
    let memory = shm_id_by_name(map).filter(|_| may_be_read_only_file(map));
    // The file's owner can hold a write lease on it, for which an agent must not wait.
    let file = memory.and_then(|memory| pin(pid, map.start..map.end, memory).ok()?.open_nonblocking().ok());
    file.is_some_and(|file| lease::has_writers(file.as_fd()) == Ok(false))
}

/// Returns whether a mapping is a read-only one of a file in `/dev/shm`, for which a file lease reveals all writers. It
/// does not for a memfd, whose first descriptor the kernel does not count.
#[must_use]
pub fn may_be_read_only_file(map: &MapLine) -> bool {
    map.name.starts_with(POSIX_SHM_PREFIX) && !map.is_writable()
}

/// Returns the mappings of a process at home, and the thread through which they can be inspected. A main thread that
/// has exited before the others shows none.
///
/// # Errors
/// Fails if the mappings cannot be read.
pub fn maps_of_live_thread(pid: LocalPid) -> io::Result<(LocalPid, Vec<MapLine>)> {
    let maps = procfs::maps(pid)?;
    if !maps.is_empty() {
        return Ok((pid, maps));
    }
    let mut others = procfs::threads(pid).unwrap_or_default().into_iter().filter(|tid| *tid != pid);
    let with_maps = |tid| Some((tid, procfs::maps(tid).ok().filter(|maps| !maps.is_empty())?));
    Ok(others.find_map(with_maps).unwrap_or((pid, maps)))
}

/// Returns the ranges at which a process at home has shared memory mapped.
///
/// # Errors
/// Fails if its mappings cannot be read.
pub fn mapped_ranges(pid: LocalPid) -> io::Result<Vec<Range<u64>>> {
    let maps = procfs::maps(pid)?.into_iter().filter(|map| id_of_mapping(pid, map).is_some());
    Ok(maps.map(|map| map.start..map.end).collect())
}

/// Returns whether a descriptor of a process at home refers to shared memory.
#[must_use]
pub fn is_shared_memory_fd(pid: LocalPid, fd: u64) -> bool {
    let file = PinnedFile::from_descriptor(pid, fd);
    file.is_ok_and(|file| file.name().is_ok_and(|name| is_shared_memory_path(&name)) && file.is_on_tmpfs())
}

/// Returns whether a descriptor of a process at home refers to a memfd with `MFD_HUGETLB`, the only kind outside tmpfs.
#[must_use]
pub fn is_huge_memfd(pid: LocalPid, fd: u64) -> bool {
    let name = std::fs::read_link(format!("/proc/{pid}/fd/{fd}")).unwrap_or_default();
    let name = name.to_string_lossy();
    name.starts_with(MEMFD_PREFIX) && name.ends_with(DELETED_SUFFIX) && !is_shared_memory_fd(pid, fd)
}

fn shm_id_by_name(map: &MapLine) -> Option<u64> {
    let is_unnamed = map.name == ANONYMOUS_MAPPING_NAME || map.sysv_segment_id().is_some();
    let is_memory = map.shared && (is_unnamed || is_shared_memory_path(&map.name));
    shm_id(map.device[0], map.device[1], map.inode).filter(|_| is_memory)
}

/// Returns the shared memory ID of an open file, or `None` if it cannot be shared memory.
#[must_use]
pub fn id_of_file(file: &Metadata) -> Option<u64> {
    shm_id(major(file.dev()), minor(file.dev()), file.ino())
}

/// Combines device and inode into an ID. Each tmpfs numbers its inodes from one and has an anonymous device (major 0).
fn shm_id(major: u32, minor: u32, inode: u64) -> Option<u64> {
    let is_valid = major == 0 && minor < 1 << 16 && inode < 1 << SHM_ID_INODE_BITS;
    is_valid.then_some(u64::from(minor) << SHM_ID_INODE_BITS | inode)
}

/// Returns whether a program can also have this mapping's memory open as a file (POSIX shared memory or a memfd).
#[must_use]
pub fn is_openable_as_file(map: &MapLine) -> bool {
    is_shared_memory_path(&map.name)
}

/// Returns whether `name` is the path of a POSIX shared memory object or a memfd.
#[must_use]
pub fn is_shared_memory_path(name: &str) -> bool {
    name.starts_with(POSIX_SHM_PREFIX) || name.starts_with(MEMFD_PREFIX) && name.ends_with(DELETED_SUFFIX)
}

/// Opens the shared memory object with ID `memory` through a mapping of it. The caller is root, so it must set `writes`
/// only if [`procfs::may_write_file_via`] allows it.
///
/// # Errors
/// Fails if a system call fails, or if the process has unmapped the object or mapped something else there.
pub fn open(pid: LocalPid, mapping: Range<u64>, memory: u64, writes: bool) -> io::Result<File> {
    pin(pid, mapping, memory)?.open(writes)
}

fn pin(pid: LocalPid, mapping: Range<u64>, memory: u64) -> io::Result<PinnedFile> {
    let file = PinnedFile::from_mapping(pid, mapping)?;
    let metadata = file.metadata()?;
    let inode = procfs::listed_inode(metadata.ino(), &file.name()?);
    if !file.is_on_tmpfs() || shm_id(major(metadata.dev()), minor(metadata.dev()), inode) != Some(memory) {
        return Err(io::Error::other("a shared memory mapping was replaced by another mapping"));
    }
    Ok(file)
}

/// Returns the ranges within `part` that contain data. The rest are holes, which read as zero and use no memory.
///
/// # Errors
/// Returns the errno of `lseek`.
pub fn data_ranges(file: &File, part: Range<u64>) -> io::Result<Vec<Range<u64>>> {
    let mut found = Vec::new();
    let mut at = part.start;
    while let Some(start) = next_data_offset(file, at)?.filter(|start| *start < part.end) {
        at = seek(file, SeekFrom::Hole(start))?.min(part.end);
        found.push(start..at);
    }
    Ok(found)
}

/// Returns the offset of the first data at or after `from` (`SEEK_DATA`).
///
/// # Errors
/// Returns the errno of `lseek`.
pub fn next_data_offset(file: &File, from: u64) -> io::Result<Option<u64>> {
    match seek(file, SeekFrom::Data(from)) {
        Ok(start) => Ok(Some(start)),
        Err(Errno::NXIO) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Punches a hole: frees the memory of `part`, which then reads as zero.
///
/// # Errors
/// Returns the errno of `fallocate`.
pub fn punch_hole(file: &File, part: Range<u64>) -> io::Result<()> {
    if part.is_empty() {
        return Ok(());
    }
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(fallocate(file, hole, part.start, part.end - part.start)?)
}

/// Fills `data` from offset `start`. Bytes past the end of the file read as zero.
///
/// # Errors
/// Returns the errno of `pread`.
pub fn read(file: &File, start: u64, data: &mut [u8]) -> io::Result<()> {
    let mut done = 0;
    while done < data.len() {
        match file.read_at(&mut data[done..], start + done as u64) {
            Ok(0) => {
                data[done..].fill(0);
                break;
            }
            Ok(count) => done += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Name of an anonymous shared mapping in `/proc/PID/maps`.
const ANONYMOUS_MAPPING_NAME: &str = "/dev/zero (deleted)";
const MEMFD_PREFIX: &str = "/memfd:";
/// Path prefix of objects created by `shm_open` and `sem_open`.
const POSIX_SHM_PREFIX: &str = "/dev/shm/";
const DELETED_SUFFIX: &str = " (deleted)";
const SHM_ID_INODE_BITS: u32 = 48;

#[cfg(test)]
mod tests {
    use super::*;

    fn map(name: &str, shared: bool) -> MapLine {
        let (device, protection) = ([0, 1], 3);
        MapLine {
            start: 0x1000,
            end: 0x2000,
            protection,
            shared,
            offset: 0,
            device,
            inode: 7,
            name: name.into(),
        }
    }

    #[test]
    fn shared_memory_is_distinguished_from_regular_files() {
        for (name, memory) in [
            ("/dev/zero (deleted)", Some(1 << 48 | 7)),
            ("/memfd:pool (deleted)", Some(1 << 48 | 7)),
            ("/dev/shm/pool", Some(1 << 48 | 7)),
            ("/memfd:pool", None),
            ("/SYSV00000000 (deleted)", Some(1 << 48 | 7)),
            ("/var/lib/data.mdb", None),
            ("", None),
        ] {
            assert_eq!(shm_id_by_name(&map(name, true)), memory, "{name}");
        }
        assert_eq!(
            shm_id_by_name(&map("/memfd:pool (deleted)", false)),
            None,
            "a private mapping is not shared memory"
        );
        let on_disk = MapLine { device: [8, 1], ..map("/dev/shm/pool", true) };
        assert_eq!(shm_id_by_name(&on_disk), None);
    }

    #[test]
    fn written_ranges_are_found_and_can_be_freed() {
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        file.set_len(16 * 4096).unwrap();
        let written = |part| data_ranges(&file, part).unwrap();
        assert_eq!(written(0..1 << 40), []);
        file.write_all_at(b"x", 4 * 4096 + 1).unwrap();
        file.write_all_at(b"y", 15 * 4096).unwrap();
        assert_eq!(written(0..1 << 40), [4 * 4096..5 * 4096, 15 * 4096..16 * 4096]);
        assert_eq!(written(5 * 4096..15 * 4096), []);
        let mut found = [7; 2];
        read(&file, 4 * 4096, &mut found).unwrap();
        assert_eq!(found, *b"\0x");
        read(&file, 16 * 4096 - 1, &mut found).unwrap();
        assert_eq!(found, [0; 2]);
        punch_hole(&file, 0..5 * 4096).unwrap();
        let left = written(0..1 << 40);
        assert_eq!((left.len(), left[0].start), (1, 15 * 4096));
        assert_eq!(file.metadata().unwrap().len(), 16 * 4096);
    }
}
