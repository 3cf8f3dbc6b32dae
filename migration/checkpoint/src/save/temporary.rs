//! Saves the temporary files of a tree, because a reboot may delete them.
//!
//! Nothing records which files a program has created. So an entry of `/tmp` or `/dev/shm` counts as the tree's if the user
//! owns it, and either it has changed since the program's start, or its path occurs in the tree's memory or among its files.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use memchr::memmem::Finder;
use rustix::fs::FileType;

use crate::description::{TemporaryEntry, TemporaryItem};
use crate::ownership::{group_of, is_own};
use crate::restore::JOURNAL_PREFIX;
use crate::{file, fingerprint};

/// The entries that may be a tree's, and whether each has been seen.
#[derive(Debug)]
pub(super) struct Candidates(Vec<Directory>);

#[derive(Debug)]
struct Directory {
    prefix: Finder<'static>,
    /// Sorted by name.
    entries: Vec<(Vec<u8>, AtomicBool)>,
}

impl Candidates {
    /// Lists the entries of user `uid`.
    pub(super) fn list(uid: u32) -> Candidates {
        let list = |prefix: &'static str| {
            let entries = fs::read_dir(prefix).into_iter().flatten().flatten();
            // The entries of other users must not use up the limit.
            let own = entries.filter(|entry| entry.metadata().is_ok_and(|found| found.uid() == uid));
            let own = own.take(LISTED_ENTRIES_MAX);
            let own =
                own.filter(|entry| !entry.file_name().as_bytes().starts_with(JOURNAL_PREFIX.as_bytes()));
            let mut entries: Vec<_> =
                own.map(|entry| (entry.file_name().into_vec(), AtomicBool::new(false))).collect();
            entries.sort_by(|one, other| one.0.cmp(&other.0));
            (!entries.is_empty()).then(|| Directory { prefix: Finder::new(prefix), entries })
        };
        Candidates(PREFIXES.into_iter().filter_map(list).collect())
    }

    /// Marks the entries whose paths occur in `bytes`.
    pub(super) fn search(&self, bytes: &[u8]) {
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

    /// Reads the entries that have been seen, and then those that have changed since `since_unix_ms`, as far as the
    /// limits allow.
    pub(super) fn save(self, since_unix_ms: u64) -> Vec<TemporaryEntry> {
        let (mut seen, mut changed) = (Vec::new(), Vec::new());
        for Directory { prefix, entries } in self.0 {
            let directory = Path::new(std::ffi::OsStr::from_bytes(prefix.needle()));
            for (name, is_seen) in entries {
                let path = directory.join(std::ffi::OsString::from_vec(name));
                if is_seen.into_inner() {
                    seen.push((path, true));
                } else if has_changed_since(&path, since_unix_ms) {
                    changed.push((path, false));
                }
            }
        }
        let mut budget = Budget { bytes: SAVED_BYTES_MAX, items: SAVED_ITEMS_MAX };
        let read = |(path, is_named): (PathBuf, bool)| {
            let mut rest = budget;
            let items = match read_items(path.parent()?, path.file_name()?.into(), &mut rest) {
                Ok(items) if items.is_empty() => return None,
                Ok(items) => {
                    budget = rest;
                    items
                }
                Err(_) => Vec::new(),
            };
            Some(TemporaryEntry { path: path.into(), items, is_named })
        };
        seen.into_iter().chain(changed).filter_map(read).collect()
    }
}

/// Returns whether anything at or below `path` has been created or changed since that time.
fn has_changed_since(path: &Path, since_unix_ms: u64) -> bool {
    // The kernel stamps files with a coarse clock.
    let since_s = (since_unix_ms / 1000).saturating_sub(1).cast_signed();
    let mut remaining = vec![path.to_owned()];
    let mut visited = std::iter::from_fn(|| {
        let path = remaining.pop()?;
        let metadata = fs::symlink_metadata(&path).ok().filter(is_own);
        if metadata.as_ref().is_some_and(fs::Metadata::is_dir) {
            remaining.extend(
                fs::read_dir(path)
                    .into_iter()
                    .flatten()
                    .flatten()
                    .filter(|entry| entry.metadata().is_ok_and(|found| is_own(&found)))
                    .take(LISTED_ENTRIES_MAX)
                    .map(|entry| entry.path()),
            );
        }
        Some(metadata)
    });
    visited.by_ref().take(LISTED_ENTRIES_MAX).flatten().any(|metadata| metadata.ctime() >= since_s)
}

/// The size and number of the files that may still be saved.
#[derive(Clone, Copy)]
struct Budget {
    bytes: u64,
    items: usize,
}

/// Reads an entry and all below it, except sockets, checkpoints and the files of other users. Fails if that exceeds the budget.
fn read_items(directory: &Path, name: PathBuf, budget: &mut Budget) -> io::Result<Vec<TemporaryItem>> {
    let (mut items, mut remaining, mut paths_by_inode) = (Vec::new(), vec![name], HashMap::new());
    while let Some(relative) = remaining.pop() {
        let (path, mut content) = (directory.join(&relative), Vec::new());
        let metadata = match fs::symlink_metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        if !is_own(&metadata) {
            continue;
        }
        let first_path =
            paths_by_inode.entry((metadata.dev(), metadata.ino())).or_insert_with(|| relative.clone());
        let original = (metadata.is_file() && *first_path != relative).then(|| first_path.clone().into());
        match FileType::from_raw_mode(metadata.mode()) {
            FileType::RegularFile if original.is_some() => {}
            FileType::Directory => {
                for entry in fs::read_dir(&path)? {
                    let entry = entry?;
                    if entry.metadata().ok().is_none_or(|found| is_own(&found)) {
                        budget.items = budget.items.checked_sub(1).ok_or(io::ErrorKind::FileTooLarge)?;
                        remaining.push(relative.join(entry.file_name()));
                    }
                }
            }
            FileType::RegularFile => {
                let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
                let opened = File::options().read(true).custom_flags(flags).open(&path)?;
                if file::has_magic(&opened) {
                    paths_by_inode.remove(&(metadata.dev(), metadata.ino()));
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
        items.push(TemporaryItem {
            path: relative.into(),
            mode: metadata.mode(),
            group: group_of(&path, &metadata),
            modified,
            original,
            content,
        });
    }
    Ok(items)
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
    fn an_entry_is_saved_if_memory_names_it_or_it_has_changed() {
        let [named, other] = [(); 2].map(|()| tempfile::tempdir_in("/tmp").unwrap());
        fs::create_dir(named.path().join("sub")).unwrap();
        fs::write(named.path().join("sub/part"), "so far").unwrap();
        let candidates = Candidates::list(rustix::process::geteuid().as_raw());
        candidates.search(format!("sort -o {}/sub/result", named.path().display()).as_bytes());
        let [saved] = &candidates.save(u64::MAX / 2)[..] else { panic!("only {named:?} is named") };
        assert_eq!(saved.path.as_path(), named.path());
        assert_eq!(saved.items.last().unwrap().content, b"so far");
        assert!(has_changed_since(other.path(), 0) && !has_changed_since(other.path(), u64::MAX / 2));
    }

    #[test]
    #[ignore = "needs root"]
    fn the_files_of_other_users_are_not_saved() {
        let shared = tempfile::tempdir().unwrap();
        let foreign = File::create(shared.path().join("foreign")).unwrap();
        foreign.set_len(2 * SAVED_BYTES_MAX).unwrap();
        std::os::unix::fs::fchown(&foreign, Some(65534), None).unwrap();
        let (parent, name) = (shared.path().parent().unwrap(), shared.path().file_name().unwrap());
        let items = read_items(parent, name.into(), &mut Budget { bytes: 0, items: 0 }).unwrap();
        assert_eq!(items.len(), 1);
    }
}
