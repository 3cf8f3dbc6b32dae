//! Inspects and reads this user's files at and below an entry of a temporary directory.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::UNIX_EPOCH;

use itertools::Itertools;
use machine::user_files::PathFd;
use rustix::fs::{
    Dir, FileType, OFlags, StatVfsMountFlags, Statx, fstatvfs, getxattr, listxattr, listxattr_query,
};

use crate::description::{SavedPath, TemporaryEntry, TemporaryItem};
use crate::mounts::local_attributes;
use crate::ownership::{group_of, is_own};
use crate::restore::JOURNAL_PREFIX;
use crate::{PAM_TMPDIR_NAME, file, fingerprint};

/// A part of a tree's life, as the timestamps of one file system show it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Period {
    start_unix_s: i64,
    end_unix_s: i64,
    has_access_times: bool,
}

/// The changes and reads of an entry's files in a period, by any process.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Activity {
    /// The size of the smallest file that has changed, or 0 if only directories have.
    pub(super) smallest_change_bytes: Option<u64>,
    /// Whether a file may have been read, or a directory listed.
    pub(super) is_read: bool,
    /// Whether the access time of a file shows that.
    pub(super) has_access_time: bool,
}

impl Period {
    pub(super) fn since(start_unix_ms: u64, directory: &PathFd) -> Period {
        let flags = fstatvfs(directory).map_or(StatVfsMountFlags::NOATIME, |found| found.f_flag);
        let has_access_times = !flags.contains(StatVfsMountFlags::NOATIME);
        Period { start_unix_s: 0, end_unix_s: i64::MAX, has_access_times }.within((start_unix_ms, u64::MAX))
    }

    pub(super) fn within(self, (start_unix_ms, end_unix_ms): (u64, u64)) -> Period {
        // The kernel stamps files with a coarse clock.
        let [start, end] = [start_unix_ms, end_unix_ms].map(|ms| (ms / 1000).cast_signed());
        Period {
            start_unix_s: self.start_unix_s.max(start - 1),
            end_unix_s: self.end_unix_s.min(end),
            ..self
        }
    }

    pub(super) fn activity(self, directory: &PathFd, name: &OsStr) -> Activity {
        let (mut found, mut has_changed_directory) = (Activity::default(), false);
        let mut files = walk(directory, name);
        for (_, file) in files.by_ref().take(LISTED_ENTRIES_MAX).flatten() {
            let file = file.metadata();
            if file.is_dir() {
                has_changed_directory |= self.has_changed(file);
                found.is_read |= self.may_be_read(file);
            } else if self.has_changed(file) {
                let bytes = if file.is_file() { file.len() } else { 0 };
                found.smallest_change_bytes = Some(found.smallest_change_bytes.unwrap_or(bytes).min(bytes));
            } else {
                found.is_read |= self.may_be_read(file);
                found.has_access_time |= is_read_since_change(file) && self.contains(file.atime());
            }
        }
        found.is_read |= files.next().is_some();
        found.smallest_change_bytes = found.smallest_change_bytes.or(has_changed_directory.then_some(0));
        found
    }

    /// Returns whether the items of an entry lack a file below a directory that a process can have listed in the period.
    pub(super) fn lacks_listed_files(
        self,
        directory: &PathFd,
        name: &OsStr,
        items: &[TemporaryItem],
    ) -> bool {
        let saved: HashSet<&Path> = items.iter().map(|item| item.path.as_path()).collect();
        let mut listed = HashSet::new();
        walk(directory, name).flatten().any(|(path, file)| {
            let is_below_listed = path.parent().is_some_and(|parent| listed.contains(parent));
            let is_lacking = is_below_listed && !saved.contains(path.as_path());
            if file.metadata().is_dir() && (is_below_listed || self.may_be_listed(file.metadata())) {
                listed.insert(path);
            }
            is_lacking
        })
    }

    /// The first listing of a directory sets its access time, and with `relatime` a later one only after a change or a day.
    fn may_be_listed(self, directory: &Metadata) -> bool {
        let is_ever_listed = directory.accessed().ok() != directory.created().ok();
        !self.has_access_times || is_ever_listed && directory.atime() >= self.start_unix_s - DAY_S
    }

    /// Returns whether a process can have changed or read the file in the period, or moved the directory.
    pub(super) fn may_be_touched(self, file: &Metadata) -> bool {
        if file.is_dir() {
            // A change of its entries sets both times.
            self.has_changed(file) && (file.ctime(), file.ctime_nsec()) != fingerprint::modified(file)
        } else {
            self.has_changed(file) || self.may_be_read(file)
        }
    }

    fn contains(self, unix_s: i64) -> bool {
        (self.start_unix_s..=self.end_unix_s).contains(&unix_s)
    }

    pub(super) fn has_changed(self, file: &Metadata) -> bool {
        // A later chmod(2) or write leaves the birth time.
        let mut times = [file.ctime(), file.mtime()].into_iter().chain(birth_unix_s(file));
        file.ctime() >= self.start_unix_s && times.any(|time| self.contains(time))
    }

    /// With `relatime`, a read sets the access time only if that is a day old, or not after the last change. A change after the
    /// period hides any use in it.
    fn may_be_read(self, file: &Metadata) -> bool {
        if file.ctime() > self.end_unix_s {
            return birth_unix_s(file).is_none_or(|birth| birth <= self.end_unix_s);
        }
        !self.has_access_times || is_read_since(file, self.start_unix_s)
    }
}

/// Returns whether the access time of a file is one that a read since then could have left, given `relatime`.
#[must_use]
pub fn is_read_since(file: &Metadata, unix_s: i64) -> bool {
    is_read_since_change(file) && file.atime() >= unix_s - DAY_S
}

/// Returns whether a file at or below an entry may have been created, moved or written since then. Sockets do not count.
pub(super) fn has_changed_since(directory: &PathFd, name: &OsStr, unix_ms: u64) -> bool {
    let since_ms = unix_ms.saturating_sub(CLOCK_TICK_MS).cast_signed();
    let has_changed =
        |file: &Metadata| !file.file_type().is_socket() && fingerprint::changed_unix_ms(file) >= since_ms;
    let mut files = walk(directory, name).enumerate();
    files.any(|(count, found)| {
        count == LISTED_ENTRIES_MAX || found.is_ok_and(|(_, file)| has_changed(file.metadata()))
    })
}

fn is_read_since_change(file: &Metadata) -> bool {
    (file.atime(), file.atime_nsec()) > (file.ctime(), file.ctime_nsec())
}

fn birth_unix_s(file: &Metadata) -> Option<i64> {
    Some(file.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs().cast_signed())
}

/// Iterates over the names of this user's entries in a temporary directory, without those that restores create for themselves.
pub(super) fn entry_names(directory: &PathFd) -> impl Iterator<Item = OsString> + use<> {
    let names = own_names(directory).into_iter().flatten();
    names.filter(|name| !name.as_encoded_bytes().starts_with(JOURNAL_PREFIX.as_bytes()))
}

fn own_names(directory: &PathFd) -> io::Result<impl Iterator<Item = OsString> + use<>> {
    names_by_owner(directory, true)
}

/// Iterates over the names of other users' files in a directory.
pub(super) fn foreign_names(directory: &PathFd) -> impl Iterator<Item = OsString> + use<> {
    names_by_owner(directory, false).into_iter().flatten()
}

/// Returns whether another user has a file below an entry.
pub(super) fn has_foreign_files(top: &PathFd, name: &OsStr) -> bool {
    walk(top, name)
        .flatten()
        .any(|(_, file)| file.metadata().is_dir() && foreign_names(&file).next().is_some())
}

fn names_by_owner(directory: &PathFd, are_own: bool) -> io::Result<impl Iterator<Item = OsString> + use<>> {
    let user = rustix::process::geteuid().as_raw();
    let files = list(directory)?.filter(move |(_, found)| (found.stx_uid == user) == are_own);
    Ok(files.map(|(name, _)| name))
}

/// Iterates over the names and attributes of the files in a directory, without remote mounts.
pub(super) fn list(directory: &PathFd) -> io::Result<impl Iterator<Item = (OsString, Statx)> + use<>> {
    // This listing must not count as a use. Only the owner may ask for that.
    let unseen = if is_own(directory.metadata()) { OFlags::NOATIME } else { OFlags::empty() };
    let opened = directory.reopen(OFlags::RDONLY | OFlags::DIRECTORY | unseen)?;
    let entries = Dir::new(opened.try_clone()?)?.map_while(Result::ok);
    let names = entries.map(|entry| OsString::from_vec(entry.file_name().to_bytes().into()));
    Ok(names
        .filter(|name| name != "." && name != "..")
        .filter_map(move |name| local_attributes(&opened, &name).map(|found| (name, found))))
}

/// Iterates over root's directories in a temporary one that can hold this user's entries, with their relative paths.
pub(super) fn roots_directories(top: &PathFd) -> impl Iterator<Item = (PathBuf, PathFd)> {
    let is_roots = |found: &Metadata| found.is_dir() && found.uid() == 0 && !is_own(found);
    let names = top.entries().into_iter().flatten().flatten();
    let names = names.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    let names = names
        .filter(move |entry| local_attributes(top, &entry.file_name()).is_some_and(|it| it.stx_uid == 0));
    let shared = names.filter_map(move |entry| {
        let opened =
            top.open_beneath(entry.file_name().as_ref()).ok().filter(|it| is_roots(it.metadata()))?;
        Some((entry.file_name().into(), opened))
    });
    // libpam-tmpdir makes this the user's TMPDIR, in a directory that only root can list.
    let private = Path::new(PAM_TMPDIR_NAME).join(rustix::process::geteuid().as_raw().to_string());
    let open =
        |path: &Path| local_attributes(top, path.as_os_str()).and_then(|_| top.open_beneath(path).ok());
    let opened = open(PAM_TMPDIR_NAME.as_ref()).filter(|parent| is_roots(parent.metadata()));
    let opened = opened.and_then(|_| open(&private)).filter(|it| is_own(it.metadata()));
    opened.map(|opened| (private, opened)).into_iter().chain(shared)
}

/// Iterates over this user's files at and below an entry, parents first, with their paths relative to `top`. Each is opened
/// below its checked directory, so no link is followed, whatever other users rename meanwhile.
fn walk<'a>(
    top: &'a PathFd,
    name: &OsStr,
) -> impl Iterator<Item = io::Result<(PathBuf, Rc<PathFd>)>> + use<'a> {
    let mut remaining: Vec<(Option<Rc<PathFd>>, PathBuf)> = vec![(None, name.into())];
    std::iter::from_fn(move || {
        let (parent, relative) = remaining.pop()?;
        let visit = || {
            let name = relative.file_name().unwrap_or_default();
            let file = match parent.as_deref().unwrap_or(top).open_beneath(name.as_ref()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                Ok(file) if !is_own(file.metadata()) => return Ok(None),
                opened => Rc::new(opened?),
            };
            if file.metadata().is_dir() {
                remaining.extend(own_names(&file)?.map(|name| (Some(Rc::clone(&file)), relative.join(name))));
            }
            Ok(Some((relative, file)))
        };
        Some(visit())
    })
    .filter_map(Result::transpose)
}

/// The size and number of the files that may still be saved.
#[derive(Clone, Copy)]
pub(super) struct Budget {
    bytes: u64,
    items: usize,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget { bytes: SAVED_BYTES_MAX, items: SAVED_ITEMS_MAX }
    }
}

impl Budget {
    pub(super) fn take(&mut self, items: &[TemporaryItem]) {
        self.bytes = self.bytes.saturating_sub(bytes_of(items));
        self.items = self.items.saturating_sub(items.len());
    }

    pub(super) fn has_room_for(&self, items: &[TemporaryItem]) -> bool {
        bytes_of(items) <= self.bytes && items.len() <= self.items
    }

    pub(super) fn give_back(&mut self, items: &[TemporaryItem]) {
        self.bytes += bytes_of(items);
        self.items += items.len();
    }
}

fn bytes_of(items: &[TemporaryItem]) -> u64 {
    let attributes = items.iter().flat_map(|item| &item.attributes);
    let attribute_bytes: usize =
        attributes.map(|(name, value)| name.as_path().as_os_str().len() + value.len()).sum();
    (attribute_bytes + items.iter().map(|item| item.content.len()).sum::<usize>()) as u64
}

/// Reads an entry and all below it, except sockets, checkpoints, the files of other users, and those that neither are
/// wanted nor have a wanted directory above them. Fails if that exceeds the budget.
pub(super) fn read_items(
    place: (&Path, &PathFd),
    name: &OsStr,
    is_wanted: &dyn Fn(&PathFd) -> bool,
    budget: &mut Budget,
    linked: &mut LinkedFiles,
) -> io::Result<Vec<TemporaryItem>> {
    list_items(place, name, is_wanted, budget, linked, u64::MAX)
}

/// Returns whether [`read_items`] would succeed, without the cost of reading the files.
pub(super) fn can_read_items(
    place: (&Path, &PathFd),
    name: &OsStr,
    is_wanted: &dyn Fn(&PathFd) -> bool,
    mut budget: Budget,
) -> bool {
    list_items(place, name, is_wanted, &mut budget, &mut LinkedFiles::new(), 0).is_ok()
}

fn list_items(
    (path, directory): (&Path, &PathFd),
    name: &OsStr,
    is_wanted: &dyn Fn(&PathFd) -> bool,
    budget: &mut Budget,
    linked: &mut LinkedFiles,
    content_bytes_max: u64,
) -> io::Result<Vec<TemporaryItem>> {
    let (mut items, mut paths_by_inode, mut whole) = (Vec::new(), HashMap::new(), HashSet::new());
    for found in walk(directory, name) {
        let (relative, file) = found?;
        let (metadata, mut content) = (file.metadata(), Vec::new());
        let is_taken = is_wanted(&file) || relative.parent().is_some_and(|parent| whole.contains(parent));
        if metadata.is_dir() {
            whole.extend(is_taken.then(|| relative.clone()));
        } else if !is_taken {
            continue;
        }
        budget.items = budget.items.checked_sub(1).ok_or(io::ErrorKind::FileTooLarge)?;
        let first_path =
            paths_by_inode.entry((metadata.dev(), metadata.ino())).or_insert_with(|| relative.clone());
        let original = (metadata.is_file() && *first_path != relative).then(|| first_path.clone().into());
        match FileType::from_raw_mode(metadata.mode()) {
            FileType::RegularFile if original.is_some() => {}
            FileType::RegularFile => {
                let opened = file.reopen(OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOATIME)?;
                if file::has_magic(&opened) {
                    paths_by_inode.remove(&(metadata.dev(), metadata.ino()));
                    continue;
                }
                budget.bytes = budget.bytes.checked_sub(metadata.len()).ok_or(io::ErrorKind::FileTooLarge)?;
                opened.take(metadata.len().min(content_bytes_max)).read_to_end(&mut content)?;
            }
            FileType::Symlink => content = file.link_target()?.into_os_string().into_vec(),
            FileType::Directory | FileType::Fifo => {}
            _ => continue,
        }
        let modified = fingerprint::modified(metadata);
        if metadata.is_file() && metadata.nlink() > 1 && original.is_none() {
            linked.insert(path.join(&relative), (metadata.dev(), metadata.ino()));
        }
        items.push(TemporaryItem {
            twin: None,
            is_deleted: false,
            partial_inode: (!is_taken).then(|| metadata.ino()),
            attributes: read_attributes(&file, budget)?,
            path: relative.into(),
            mode: metadata.mode(),
            group: group_of(&file),
            modified,
            original,
            content,
        });
    }
    Ok(items)
}

/// Reads the extended attributes in the namespace `user`. The others are not the user's to set, or name other users.
fn read_attributes(file: &PathFd, budget: &mut Budget) -> io::Result<Vec<(SavedPath, Vec<u8>)>> {
    let path = file.proc_fd_path();
    let mut names = vec![0; listxattr_query(&path).unwrap_or(0)];
    let length = if names.is_empty() { 0 } else { listxattr(&path, &mut names)? };
    let read = |name: &[u8]| {
        let (name, mut value) = (OsString::from_vec(name.into()), vec![0; ATTRIBUTE_BYTES_MAX]);
        let length = getxattr(&path, &name, &mut value)?;
        let bytes = (name.len() + length) as u64;
        budget.bytes = budget.bytes.checked_sub(bytes).ok_or(io::ErrorKind::FileTooLarge)?;
        Ok((PathBuf::from(name).into(), value[..length].to_vec()))
    };
    names[..length].split(|byte| *byte == 0).filter(|name| name.starts_with(b"user.")).map(read).collect()
}

/// The device and inode of each file with several names that has been read, by its first absolute path in each entry.
pub(super) type LinkedFiles = BTreeMap<PathBuf, (u64, u64)>;

/// Lets each name of a file refer to the next one in another entry, so that either can be restored first.
pub(super) fn connect_twins(entries: &mut [TemporaryEntry], linked: LinkedFiles) {
    let groups = linked.into_iter().map(|(path, inode)| (inode, path)).into_group_map().into_values();
    let pairs =
        groups.filter(|paths| paths.len() > 1).flat_map(|paths| paths.into_iter().circular_tuple_windows());
    let twins: HashMap<PathBuf, PathBuf> = pairs.collect();
    for TemporaryEntry { path, items, .. } in entries {
        for item in items {
            item.twin =
                twins.get(&path.as_path().with_file_name(item.path.as_path())).cloned().map(Into::into);
        }
    }
}

/// Maximum size and number of the temporary files in one checkpoint.
pub(super) const SAVED_BYTES_MAX: u64 = 32 << 20;
const SAVED_ITEMS_MAX: usize = 10_000;

/// Maximum number of a user's entries in one temporary directory, and of the files whose times are inspected below one.
pub(super) const LISTED_ENTRIES_MAX: usize = 100_000;

/// `XATTR_SIZE_MAX` in the kernel.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

const DAY_S: i64 = 24 * 3600;

/// The most by which a file's times lag behind the clock.
const CLOCK_TICK_MS: u64 = 10;
