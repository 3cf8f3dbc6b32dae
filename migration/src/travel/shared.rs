//! Memory that several processes can have, as `mmap` with `MAP_SHARED`, `memfd_create`, `shm_open`, `sem_open` and `shmget`
//! make it: by what it is known at every node.
//!
//! To the kernel it is a file in memory, also where no program has opened one. Its file system and its inode number at home stand for
//! it everywhere.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{FallocateFlags, SeekFrom, fallocate, major, minor, seek};
use rustix::io::Errno;

use crate::pinned::Pinned;
use crate::procfs::{self, MapLine};

/// The number of the memory that a mapping of a process at home shows.
///
/// The name only selects among the files of tmpfs: a user with a mount namespace can give any file any name. A mapping that has
/// disappeared since it was listed is judged by its name, which is safe because [`open`] checks again.
#[must_use]
pub fn at_home(pid: u32, map: &MapLine) -> Option<u64> {
    let is_in_memory = || Pinned::mapping(pid, map.start..map.end).map_or(true, |file| file.is_in_memory());
    by_name(map).filter(|_| is_in_memory())
}

/// Whether a descriptor of a process at home refers to such memory.
#[must_use]
pub fn is_descriptor(pid: u32, fd: u64) -> bool {
    let file = Pinned::descriptor(pid, fd);
    file.is_ok_and(|file| file.name().is_ok_and(|name| is_name(&name)) && file.is_in_memory())
}

fn by_name(map: &MapLine) -> Option<u64> {
    let is_memory = map.shared && (map.name == ANONYMOUS || map.segment().is_some() || is_name(&map.name));
    let (major, minor) = map.device.split_once(':').filter(|_| is_memory)?;
    let [major, minor] = [major, minor].map(|number| u32::from_str_radix(number, 16).ok());
    number(major?, minor?, map.inode)
}

/// The number of an open file, if it is memory.
#[must_use]
pub fn of_file(file: &Metadata) -> Option<u64> {
    number(major(file.dev()), minor(file.dev()), file.ino())
}

/// Each file system in memory counts its files from one, and has no device of its own.
fn number(major: u32, minor: u32, inode: u64) -> Option<u64> {
    let is_possible = major == 0 && minor < 1 << 16 && inode < 1 << INODE_BITS;
    is_possible.then_some(u64::from(minor) << INODE_BITS | inode)
}

/// Whether the memory of this mapping can be open as a file, too.
#[must_use]
pub fn has_file(map: &MapLine) -> bool {
    is_name(&map.name)
}

/// Whether this is how the kernel calls memory that is a file.
#[must_use]
pub fn is_name(name: &str) -> bool {
    name.starts_with(POSIX) || name.starts_with(MEMFD) && name.ends_with(NO_NAME)
}

/// Opens the memory with this number through a mapping of it. The caller is root, so it must ask for `writes` only if
/// [`procfs::may_write_through`] allows it.
///
/// # Errors
/// The kernel's; also when the process has unmapped it, or mapped something else there.
pub fn open(pid: u32, mapping: Range<u64>, memory: u64, writes: bool) -> io::Result<File> {
    let file = Pinned::mapping(pid, mapping)?;
    let seen = file.metadata()?;
    let inode = procfs::listed_inode(seen.ino(), &file.name()?);
    if !file.is_in_memory() || number(major(seen.dev()), minor(seen.dev()), inode) != Some(memory) {
        return Err(io::Error::other("a mapping of shared memory was replaced"));
    }
    file.open(writes)
}

/// What was ever written in a part of it. All else is zero, and takes no memory.
///
/// # Errors
/// The kernel's.
pub fn written(file: &File, part: Range<u64>) -> io::Result<Vec<Range<u64>>> {
    let mut found = Vec::new();
    let mut at = part.start;
    while let Some(start) = next_written(file, at)?.filter(|start| *start < part.end) {
        at = seek(file, SeekFrom::Hole(start))?.min(part.end);
        found.push(start..at);
    }
    Ok(found)
}

/// Where the next byte lies that was ever written, from this one on.
///
/// # Errors
/// The kernel's.
pub fn next_written(file: &File, from: u64) -> io::Result<Option<u64>> {
    match seek(file, SeekFrom::Data(from)) {
        Ok(start) => Ok(Some(start)),
        Err(Errno::NXIO) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Gives a part of it back: it is zero again.
///
/// # Errors
/// The kernel's.
pub fn free(file: &File, part: Range<u64>) -> io::Result<()> {
    if part.is_empty() {
        return Ok(());
    }
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(fallocate(file, hole, part.start, part.end - part.start)?)
}

/// Reads from there on. What lies behind its end is zero.
///
/// # Errors
/// The kernel's.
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

/// What `/proc/PID/maps` calls memory that was mapped without a file.
const ANONYMOUS: &str = "/dev/zero (deleted)";
const MEMFD: &str = "/memfd:";
/// Of `shm_open` and `sem_open`.
const POSIX: &str = "/dev/shm/";
const NO_NAME: &str = " (deleted)";
const INODE_BITS: u32 = 48;

#[cfg(test)]
mod tests {
    use super::*;

    fn map(name: &str, shared: bool) -> MapLine {
        let (device, protection) = ("00:01".to_owned(), 3);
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
    fn memory_is_told_from_files() {
        for (name, memory) in [
            ("/dev/zero (deleted)", Some(1 << 48 | 7)),
            ("/memfd:pool (deleted)", Some(1 << 48 | 7)),
            ("/dev/shm/pool", Some(1 << 48 | 7)),
            ("/memfd:pool", None),
            ("/SYSV00000000 (deleted)", Some(1 << 48 | 7)),
            ("/var/lib/data.mdb", None),
            ("", None),
        ] {
            assert_eq!(by_name(&map(name, true)), memory, "{name}");
        }
        assert_eq!(by_name(&map("/memfd:pool (deleted)", false)), None, "a copy of its own");
        let of_disk = MapLine { device: "08:01".into(), ..map("/dev/shm/pool", true) };
        assert_eq!(by_name(&of_disk), None);
    }

    #[test]
    fn what_was_written_is_found_and_given_back() {
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        file.set_len(16 * 4096).unwrap();
        let written = |part| written(&file, part).unwrap();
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
        free(&file, 0..5 * 4096).unwrap();
        let left = written(0..1 << 40);
        assert_eq!((left.len(), left[0].start), (1, 15 * 4096));
        assert_eq!(file.metadata().unwrap().len(), 16 * 4096);
    }
}
