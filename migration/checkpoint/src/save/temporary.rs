//! Saves the temporary files of a tree, because a reboot may delete them.
//!
//! Nothing records which files a program has created. So an entry of `/tmp` or `/dev/shm` counts as the tree's if the user
//! owns it, and either it has changed since the program's start, or its path occurs in the tree's memory or among its files.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};

use machine::user_files::PathFd;
use memchr::memmem::Finder;
use rustix::fs::{FileType, OFlags};

use crate::description::{TemporaryEntry, TemporaryItem};
use crate::ownership::{group_of, is_own};
use crate::restore::JOURNAL_PREFIX;
use crate::{file, fingerprint};

/// The entries that may be a tree's, and whether each has been seen.
#[derive(Debug)]
pub(super) struct Candidates(Vec<Directory>);

#[derive(Debug)]
struct Directory {
    opened: PathFd,
    prefix: Finder<'static>,
    /// Sorted by name.
    entries: Vec<(Vec<u8>, AtomicBool)>,
}

impl Candidates {
    /// Lists this user's entries in the temporary directories below `root`.
    pub(super) fn list(root: &PathFd) -> Candidates {
        let list = |prefix: &'static str| {
            let opened = root.open_in_root(prefix.as_ref()).ok()?;
            let own = own_names(&opened)
                .ok()?
                .filter(|name| !name.as_bytes().starts_with(JOURNAL_PREFIX.as_bytes()));
            let mut entries: Vec<_> = own.map(|name| (name.into_vec(), AtomicBool::new(false))).collect();
            entries.sort_by(|one, other| one.0.cmp(&other.0));
            (!entries.is_empty()).then(|| Directory { opened, prefix: Finder::new(prefix), entries })
        };
        Candidates(PREFIXES.into_iter().filter_map(list).collect())
    }

    /// Marks the entries whose paths occur in `bytes`.
    pub(super) fn search(&self, bytes: &[u8]) {
        for Directory { prefix, entries, .. } in &self.0 {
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
        for directory in &self.0 {
            for (name, is_seen) in &directory.entries {
                let name = OsStr::from_bytes(name);
                if is_seen.load(Ordering::Relaxed) {
                    seen.push((directory, name, true));
                } else if has_changed_since(&directory.opened, name, since_unix_ms) {
                    changed.push((directory, name, false));
                }
            }
        }
        let mut budget = Budget { bytes: SAVED_BYTES_MAX, items: SAVED_ITEMS_MAX };
        let read = |(directory, name, is_named): (&Directory, &OsStr, bool)| {
            let (mut rest, path) =
                (budget, Path::new(OsStr::from_bytes(directory.prefix.needle())).join(name));
            let items = match read_items(&directory.opened, name, &mut rest) {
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

/// Iterates over the names of this user's files in a directory. Those of other users must not use up the limit.
fn own_names(directory: &PathFd) -> io::Result<impl Iterator<Item = OsString> + use<>> {
    let own =
        directory.entries()?.flatten().filter(|entry| entry.metadata().is_ok_and(|found| is_own(&found)));
    Ok(own.take(LISTED_ENTRIES_MAX).map(|entry| entry.file_name()))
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

/// Returns whether anything at or below an entry has been created or changed since that time.
fn has_changed_since(directory: &PathFd, name: &OsStr, since_unix_ms: u64) -> bool {
    // The kernel stamps files with a coarse clock.
    let since_s = (since_unix_ms / 1000).saturating_sub(1).cast_signed();
    walk(directory, name)
        .take(LISTED_ENTRIES_MAX)
        .flatten()
        .any(|(_, file)| file.metadata().ctime() >= since_s)
}

/// The size and number of the files that may still be saved.
#[derive(Clone, Copy)]
struct Budget {
    bytes: u64,
    items: usize,
}

/// Reads an entry and all below it, except sockets, checkpoints and the files of other users. Fails if that exceeds the budget.
fn read_items(directory: &PathFd, name: &OsStr, budget: &mut Budget) -> io::Result<Vec<TemporaryItem>> {
    let (mut items, mut paths_by_inode) = (Vec::new(), HashMap::new());
    for found in walk(directory, name) {
        let (relative, file) = found?;
        let (metadata, mut content) = (file.metadata(), Vec::new());
        budget.items = budget.items.checked_sub(1).ok_or(io::ErrorKind::FileTooLarge)?;
        let first_path =
            paths_by_inode.entry((metadata.dev(), metadata.ino())).or_insert_with(|| relative.clone());
        let original = (metadata.is_file() && *first_path != relative).then(|| first_path.clone().into());
        match FileType::from_raw_mode(metadata.mode()) {
            FileType::RegularFile if original.is_some() => {}
            FileType::RegularFile => {
                let opened = file.reopen(OFlags::RDONLY | OFlags::NONBLOCK)?;
                if file::has_magic(&opened) {
                    paths_by_inode.remove(&(metadata.dev(), metadata.ino()));
                    continue;
                }
                budget.bytes = budget.bytes.checked_sub(metadata.len()).ok_or(io::ErrorKind::FileTooLarge)?;
                opened.take(metadata.len()).read_to_end(&mut content)?;
            }
            FileType::Symlink => content = file.link_target()?.into_os_string().into_vec(),
            FileType::Directory | FileType::Fifo => {}
            _ => continue,
        }
        let modified = fingerprint::modified(metadata);
        items.push(TemporaryItem {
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
    use std::fs::{self, File};

    use super::*;

    #[test]
    fn an_entry_is_saved_if_memory_names_it_or_it_has_changed() {
        let [named, other] = [(); 2].map(|()| tempfile::tempdir_in("/tmp").unwrap());
        fs::create_dir(named.path().join("sub")).unwrap();
        fs::write(named.path().join("sub/part"), "so far").unwrap();
        let candidates = Candidates::list(&PathFd::open_trusted("/".as_ref()).unwrap());
        candidates.search(format!("sort -o {}/sub/result", named.path().display()).as_bytes());
        let [saved] = &candidates.save(u64::MAX / 2)[..] else { panic!("only {named:?} is named") };
        assert_eq!(saved.path.as_path(), named.path());
        assert_eq!(saved.items.last().unwrap().content, b"so far");
        let (top, name) = (PathFd::open_trusted("/tmp".as_ref()).unwrap(), other.path().file_name().unwrap());
        assert!(has_changed_since(&top, name, 0) && !has_changed_since(&top, name, u64::MAX / 2));
    }

    #[test]
    #[ignore = "needs root"]
    fn the_files_of_other_users_are_not_saved() {
        let shared = tempfile::tempdir().unwrap();
        let foreign = File::create(shared.path().join("foreign")).unwrap();
        foreign.set_len(2 * SAVED_BYTES_MAX).unwrap();
        std::os::unix::fs::fchown(&foreign, Some(65534), None).unwrap();
        let (parent, name) = (shared.path().parent().unwrap(), shared.path().file_name().unwrap());
        let items =
            read_items(&PathFd::open_trusted(parent).unwrap(), name, &mut Budget { bytes: 0, items: 1 })
                .unwrap();
        assert_eq!(items.len(), 1);
    }
}
