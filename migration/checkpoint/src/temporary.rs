//! Saves the temporary files of a tree, and creates them again if a reboot has deleted them.
//!
//! A program needs more of them than it has open. So an entry of `/tmp` or `/dev/shm` counts as the tree's if the user
//! owns it, and its path occurs in the tree's memory or among its files.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use memchr::memmem::Finder;
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, RenameFlags, Timespec, Timestamps, mknodat, renameat_with, utimensat,
};

use crate::description::{TemporaryEntry, TemporaryItem};
use crate::{file, fingerprint};

/// The entries that may be a tree's, and whether each has been seen.
#[derive(Debug)]
pub(crate) struct Candidates(Vec<Directory>);

#[derive(Debug)]
struct Directory {
    prefix: Finder<'static>,
    /// Sorted by name.
    entries: Vec<(Vec<u8>, AtomicBool)>,
}

impl Candidates {
    /// Lists the entries of user `uid`.
    pub(crate) fn list(uid: u32) -> Candidates {
        let list = |prefix: &'static str| {
            let entries = fs::read_dir(prefix).into_iter().flatten().flatten().take(LISTED_ENTRIES_MAX);
            let own = entries.filter(|entry| entry.metadata().is_ok_and(|found| found.uid() == uid));
            let mut entries: Vec<_> =
                own.map(|entry| (entry.file_name().into_vec(), AtomicBool::new(false))).collect();
            entries.sort_by(|one, other| one.0.cmp(&other.0));
            (!entries.is_empty()).then(|| Directory { prefix: Finder::new(prefix), entries })
        };
        Candidates(PREFIXES.into_iter().filter_map(list).collect())
    }

    /// Marks the entries whose paths occur in `bytes`.
    pub(crate) fn search(&self, bytes: &[u8]) {
        for Directory { prefix, entries } in &self.0 {
            for found in prefix.find_iter(bytes) {
                let rest = &bytes[found + prefix.needle().len()..];
                let rest = &rest[..rest.len().min(NAME_BYTES_MAX)];
                // Not every string ends with a NUL, so this takes the longest name with which the text starts.
                let before = &entries[..entries.partition_point(|(name, _)| name.as_slice() <= rest)];
                let mut nearest = before.iter().rev().take(NEIGHBOURS_MAX);
                if let Some((_, is_seen)) = nearest.find(|(name, _)| rest.starts_with(name)) {
                    is_seen.store(true, Ordering::Relaxed);
                }
            }
        }
    }

    /// Reads the entries that have been seen, as far as the limits allow.
    pub(crate) fn save(self) -> Vec<TemporaryEntry> {
        let (mut saved, mut budget) = (Vec::new(), Budget { bytes: SAVED_BYTES_MAX, items: SAVED_ITEMS_MAX });
        for Directory { prefix, entries } in self.0 {
            let directory = Path::new(std::ffi::OsStr::from_bytes(prefix.needle()));
            for (name, _) in entries.into_iter().filter(|(_, is_seen)| is_seen.load(Ordering::Relaxed)) {
                let (name, mut rest) = (PathBuf::from(std::ffi::OsString::from_vec(name)), budget);
                let items = match read_items(directory, name.clone(), &mut rest) {
                    Ok(items) if items.is_empty() => continue,
                    Ok(items) => {
                        budget = rest;
                        items
                    }
                    Err(_) => Vec::new(),
                };
                saved.push(TemporaryEntry { path: directory.join(name).into(), items });
            }
        }
        saved
    }
}

/// What may still be saved.
#[derive(Clone, Copy)]
struct Budget {
    bytes: u64,
    items: usize,
}

/// Reads an entry and all below it, except sockets and checkpoints. Fails if that exceeds the budget.
fn read_items(directory: &Path, name: PathBuf, budget: &mut Budget) -> io::Result<Vec<TemporaryItem>> {
    let (mut items, mut remaining) = (Vec::new(), vec![name]);
    while let Some(relative) = remaining.pop() {
        let (path, mut content) = (directory.join(&relative), Vec::new());
        let metadata = match fs::symlink_metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        match FileType::from_raw_mode(metadata.mode()) {
            FileType::Directory => {
                for entry in fs::read_dir(&path)? {
                    budget.items = budget.items.checked_sub(1).ok_or(io::ErrorKind::FileTooLarge)?;
                    remaining.push(relative.join(entry?.file_name()));
                }
            }
            FileType::RegularFile => {
                let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
                let opened = File::options().read(true).custom_flags(flags).open(&path)?;
                if file::has_magic(&opened) {
                    continue;
                }
                budget.bytes = budget.bytes.checked_sub(metadata.len()).ok_or(io::ErrorKind::FileTooLarge)?;
                opened.take(metadata.len()).read_to_end(&mut content)?;
            }
            FileType::Symlink => content = fs::read_link(&path)?.into_os_string().into_vec(),
            FileType::Fifo => {}
            _ => continue,
        }
        let modified = fingerprint::modified(&metadata);
        items.push(TemporaryItem { path: relative.into(), mode: metadata.mode(), modified, content });
    }
    Ok(items)
}

impl TemporaryEntry {
    /// Creates the entry atomically, unless it exists. Fails if another user has taken its name.
    pub(crate) fn create_if_missing(&self) -> io::Result<()> {
        let path = self.path.as_path();
        match fs::symlink_metadata(path) {
            Ok(found) if found.uid() == rustix::process::geteuid().as_raw() => return Ok(()),
            Ok(_) => return Err(io::Error::other("it now belongs to another user")),
            Err(_) if self.items.is_empty() => {
                return Err(io::Error::other("it is gone, and was too large to be saved"));
            }
            Err(_) => {}
        }
        let (directory, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidData)?;
        let staging = tempfile::Builder::new().prefix(".homing-").tempdir_in(directory)?;
        self.items.iter().try_for_each(|item| item.create(staging.path()))?;
        // Children first, because creating them changes the time of their directory and needs its permission.
        self.items.iter().rev().try_for_each(|item| item.restore_attributes(staging.path()))?;
        match renameat_with(CWD, staging.path().join(name), CWD, path, RenameFlags::NOREPLACE) {
            // Another restore has been faster.
            Err(rustix::io::Errno::EXIST) => self.create_if_missing(),
            renamed => Ok(renamed?),
        }
    }
}

impl TemporaryItem {
    fn create(&self, directory: &Path) -> io::Result<()> {
        if !self.path.as_path().components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let path = directory.join(self.path.as_path());
        match FileType::from_raw_mode(self.mode) {
            FileType::Directory => DirBuilder::new().mode(0o700).create(path),
            FileType::Symlink => symlink(std::ffi::OsStr::from_bytes(&self.content), path),
            FileType::Fifo => Ok(mknodat(CWD, path, FileType::Fifo, Mode::RUSR, 0)?),
            _ => {
                File::options().write(true).create_new(true).mode(0o600).open(path)?.write_all(&self.content)
            }
        }
    }

    fn restore_attributes(&self, directory: &Path) -> io::Result<()> {
        let path = directory.join(self.path.as_path());
        if FileType::from_raw_mode(self.mode) != FileType::Symlink {
            fs::set_permissions(&path, Permissions::from_mode(self.mode & 0o1777))?;
        }
        let time = Timespec { tv_sec: self.modified.0, tv_nsec: self.modified.1 };
        let times = Timestamps { last_access: time, last_modification: time };
        Ok(utimensat(CWD, &path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

const PREFIXES: [&str; 2] = ["/tmp/", "/dev/shm/"];

/// Maximum size and number of the temporary files in one checkpoint.
const SAVED_BYTES_MAX: u64 = 32 << 20;
const SAVED_ITEMS_MAX: usize = 10_000;

const LISTED_ENTRIES_MAX: usize = 100_000;
const NAME_BYTES_MAX: usize = 255;

/// How many names that sort before a text are tried as its start.
const NEIGHBOURS_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_that_memory_names_is_created_again() {
        let [named, other] = [(); 2].map(|()| tempfile::tempdir_in("/tmp").unwrap());
        fs::create_dir(named.path().join("sub")).unwrap();
        fs::write(named.path().join("sub/part"), "so far").unwrap();
        symlink("sub/part", named.path().join("link")).unwrap();
        let modified = || fs::metadata(named.path().join("sub/part")).unwrap().modified().unwrap();
        let before = modified();
        let candidates = Candidates::list(rustix::process::geteuid().as_raw());
        candidates.search(format!("sort -o {}/sub/result", named.path().display()).as_bytes());
        let saved = candidates.save();
        assert_eq!(
            saved.iter().map(|entry| entry.path.as_path()).collect::<Vec<_>>(),
            [named.path()],
            "{other:?}"
        );

        fs::write(named.path().join("sub/part"), "newer").unwrap();
        saved[0].create_if_missing().unwrap();
        assert_eq!(fs::read_to_string(named.path().join("link")).unwrap(), "newer");
        fs::remove_dir_all(named.path()).unwrap();
        saved[0].create_if_missing().unwrap();
        assert_eq!(
            (fs::read_to_string(named.path().join("link")).unwrap(), modified()),
            ("so far".into(), before)
        );
    }
}
