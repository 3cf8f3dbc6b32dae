//! Carries the position of an open directory over to a copy or a later state of that directory, in which its offset means something else.

use std::fs::{File, Metadata};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use machine::file_system::{Capability, FileSystem};
use rustix::fs::Dir;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::description::Origin;
use crate::ownership::is_own;

/// The part of a directory that a program has yet to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Listing {
    inode: u64,
    created: Option<SystemTime>,
    /// The sum of the digests of the remaining names.
    rest: u64,
    /// The digest of all names with their offsets, which the program may hold from telldir(3).
    #[serde(default)]
    positions: u64,
}

impl Listing {
    pub(crate) fn of(path: &Path, directory: &Metadata, offset: u64) -> io::Result<Listing> {
        let digests = read_from(path, directory, offset)?.into_iter().map(|(digest, _)| digest);
        let rest = digests.fold(0, u64::wrapping_add);
        let positions = digest_positions(&read_from(path, directory, 0)?);
        Ok(Listing { inode: directory.ino(), created: directory.created().ok(), rest, positions })
    }
}

/// Where a listing continues in a new open of its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Continuation {
    pub(crate) offset: u64,
    /// Whether only the remaining names are the same, so that earlier offsets lead elsewhere, and a file may be another one.
    pub(crate) has_other_positions: bool,
}

/// Returns why a new open of a directory may not continue its listing. The program has opened it after `since_unix_ms`, if that is known.
pub(crate) fn find_obstacle(
    path: &Path,
    directory: &Metadata,
    since_unix_ms: Option<u64>,
) -> Option<&'static str> {
    let file_system =
        rustix::fs::statfs(path).map_or(FileSystem::Other, |found| FileSystem::from_magic(found.f_type));
    if file_system.has(Capability::StableOffsets) {
        return None;
    }
    match since_unix_ms.filter(|_| file_system.has(Capability::DirectoryChangeTime)) {
        None => Some("on a file system where a new open may list other entries"),
        // The kernel's coarse clock lags, and some file systems round their times down to two seconds.
        Some(since) => (directory.ctime() >= (since / 1000).saturating_sub(2).cast_signed())
            .then_some("and that has changed since just before the job started"),
    }
}

/// Finds the offset at which a listing continues with the same names. Fails if there is none.
pub(crate) fn continue_in(
    opened: &File,
    (saved_offset, listing): (u64, Option<Listing>),
    origin: &Origin,
) -> io::Result<Continuation> {
    let (directory, exact) =
        (opened.metadata()?, Continuation { offset: saved_offset, has_other_positions: false });
    let created = directory.created().ok();
    let is_same = match listing {
        // Another file system can reuse the inode number.
        Some(saved) => {
            (saved.inode, saved.created) == (directory.ino(), created)
                && (created.is_some() || origin.is_this_boot())
        }
        None => created.is_none_or(|birth| birth <= UNIX_EPOCH + Duration::from_millis(origin.unix_ms + 1)),
    };
    if is_same && FileSystem::of_file(opened).has(Capability::StableOffsets) {
        return Ok(exact);
    }
    // An overlay keeps the entries that a descriptor has first read, so later changes do not shift the program's offset.
    let entries = read_entries(opened.try_clone()?)?;
    let is_unchanged = match listing {
        Some(saved) => saved.positions == digest_positions(&entries),
        None => is_same && directory.ctime() <= (origin.unix_ms / 1000).cast_signed(),
    };
    if is_unchanged {
        return Ok(exact);
    }
    let (mut rest, mut offsets) = (0_u64, Vec::new());
    for (digest, next_offset) in entries.into_iter().rev() {
        offsets.extend(listing.filter(|saved| saved.rest == rest).map(|_| next_offset));
        rest = rest.wrapping_add(digest);
    }
    let changed =
        || io::Error::other("the program is reading it, and it now has other entries or another order");
    let offset =
        *offsets.iter().find(|offset| **offset == saved_offset).or(offsets.first()).ok_or_else(changed)?;
    Ok(Continuation { offset, has_other_positions: true })
}

fn digest_positions(entries: &[(u64, u64)]) -> u64 {
    let add = |seed, (name, next_offset): &(u64, u64)| {
        XxHash3_64::oneshot_with_seed(seed, [name, next_offset].map(|word| word.to_le_bytes()).as_flattened())
    };
    entries.iter().fold(0, add)
}

fn read_from(path: &Path, directory: &Metadata, offset: u64) -> io::Result<Vec<(u64, u64)>> {
    let unseen = if is_own(directory) { libc::O_NOATIME } else { 0 };
    let mut opened = File::options().read(true).custom_flags(libc::O_DIRECTORY | unseen).open(path)?;
    opened.seek(SeekFrom::Start(offset))?;
    read_entries(opened)
}

/// Returns the digest of each remaining name, which is 0 for `.` and `..`, with the offset that follows it.
fn read_entries(opened: File) -> io::Result<Vec<(u64, u64)>> {
    let describe = |entry: rustix::fs::DirEntry| {
        let name = entry.file_name();
        let digest = if [c".", c".."].contains(&name) { 0 } else { XxHash3_64::oneshot(name.to_bytes()) };
        (digest, entry.offset().cast_unsigned())
    };
    Ok(Dir::new(opened)?.map(|entry| entry.map(describe)).collect::<Result<_, _>>()?)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_copy_continues_with_the_same_names_or_is_refused() {
        let fill = |numbers: &[u32]| {
            let directory = tempfile::tempdir_in("/dev/shm").unwrap();
            for number in numbers {
                // Deleted files shift the offsets.
                drop(tempfile::NamedTempFile::new_in(&directory).unwrap());
                fs::write(directory.path().join(number.to_string()), "").unwrap();
            }
            directory
        };
        let read = |path: &Path, offset| read_from(path, &path.metadata().unwrap(), offset).unwrap();
        let names = |path: &Path, offset| read(path, offset).into_iter().map(|it| it.0).collect::<Vec<_>>();
        let original = fill(&[0, 1, 2, 3, 4]);
        fs::remove_file(original.path().join("0")).unwrap();
        let offset = read(original.path(), 0)[3].1;
        let listing = Listing::of(original.path(), &original.path().metadata().unwrap(), offset).ok();
        let continued = |path: &Path, listing| {
            let found = continue_in(&File::open(path).unwrap(), (offset, listing), &Origin::default());
            found.ok().map(|found| (names(path, found.offset), found.has_other_positions))
        };
        let rest = names(original.path(), offset);
        assert_eq!(continued(original.path(), listing), Some((rest.clone(), false)));
        assert_eq!(continued(fill(&[1, 2, 3, 4]).path(), listing).map(|it| it.0), Some(rest.clone()));
        assert_eq!(continued(fill(&[1, 2, 3, 4, 5]).path(), listing), Some((rest, true)));
        assert_eq!(continued(fill(&[1, 3, 2, 4]).path(), listing), None);
        assert_eq!(continued(fill(&[1, 2, 3, 4]).path(), None), None);
    }
}
