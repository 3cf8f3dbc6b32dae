//! Saves the temporary files of a tree, because a reboot may delete them.
//!
//! Nothing records which files a program has used. So an entry of `/tmp` or `/dev/shm` counts as the tree's if the user owns
//! it, and the tree [mentions](Mention) it. Unless the tree has its whole path, it must also have changed since the start.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use itertools::Itertools;
use machine::user_files::PathFd;
use rustix::fs::{FileType, OFlags};

use super::SaveError;
use crate::description::{Description, Object, Process, TemporaryEntry, TemporaryItem};
use crate::ownership::{group_of, is_own};
use crate::restore::JOURNAL_PREFIX;
use crate::{file, fingerprint};
use mentions::{Mention, Mentions};

mod mentions;

/// The entries that may be a tree's.
#[derive(Debug)]
pub(super) struct Candidates<'a> {
    root: &'a PathFd,
    directories: Vec<Directory>,
}

#[derive(Debug)]
struct Directory {
    path: &'static Path,
    opened: PathFd,
    mentions: Mentions,
}

/// A search in one block of a tree's memory.
pub(super) type Search<'a> = &'a (dyn Fn(&[u8]) + Sync);

impl<'a> Candidates<'a> {
    /// Lists this user's entries in the temporary directories below `root`.
    pub(super) fn list(root: &'a PathFd) -> Candidates<'a> {
        let list = |(path, is_implied): (&'static str, bool)| {
            let opened = root.open_in_root(path.as_ref()).ok()?;
            let names = own_names(&opened).ok()?.map(OsString::into_vec);
            let names: Vec<_> = names.filter(|name| !name.starts_with(JOURNAL_PREFIX.as_bytes())).collect();
            (!names.is_empty()).then(|| Directory {
                path: path.as_ref(),
                opened,
                mentions: Mentions::new(path, names, is_implied),
            })
        };
        Candidates { root, directories: DIRECTORIES.into_iter().filter_map(list).collect() }
    }

    /// Notes the entries that a block of the tree's memory mentions.
    pub(super) fn search(&self, bytes: &[u8]) {
        self.directories.iter().for_each(|directory| directory.mentions.search(bytes, Mention::Path));
    }

    /// Reads the entries that the tree has used, as far as the limits allow. `search_memory` goes through its memory again.
    pub(super) fn save(
        &self,
        tree: &Description,
        search_memory: impl Fn(Search<'_>) -> Result<(), SaveError>,
    ) -> Result<Vec<TemporaryEntry>, SaveError> {
        tree.used_paths().for_each(|path| self.search(path.as_os_str().as_bytes()));
        let mut used = Vec::new();
        for directory @ Directory { opened, mentions, .. } in &self.directories {
            let has_changed =
                |name| has_changed_since(opened, OsStr::from_bytes(name), tree.origin.started_unix_ms);
            let unclear = mentions.iter().filter(|(_, mention)| *mention < Mention::Path);
            let changed: Vec<&[u8]> =
                unclear.map(|(name, _)| name).filter(|name| has_changed(name)).collect();
            if !changed.is_empty() {
                self.code_of(tree).for_each(|code| mentions.search(&code, Mention::Pattern));
            }
            if let Some(search) = mentions.name_search(&changed) {
                self.code_of(tree).for_each(|code| search(&code));
                search_memory(&search)?;
            }
            let is_used = |&(name, mention): &(&[u8], Mention)| {
                mention == Mention::Path || mention > Mention::None && changed.binary_search(&name).is_ok()
            };
            used.extend(
                mentions
                    .iter()
                    .filter(is_used)
                    .map(|(name, mention)| (directory, OsStr::from_bytes(name), mention)),
            );
        }
        used.sort_by_key(|(.., mention)| std::cmp::Reverse(*mention));
        let mut budget = Budget { bytes: SAVED_BYTES_MAX, items: SAVED_ITEMS_MAX };
        let read = |(directory, name, mention): (&Directory, &OsStr, Mention)| {
            let (mut rest, path) = (budget, directory.path.join(name));
            let items = match read_items(&directory.opened, name, &mut rest) {
                Ok(items) if items.is_empty() => return None,
                Ok(items) => {
                    budget = rest;
                    items
                }
                Err(_) => Vec::new(),
            };
            Some(TemporaryEntry { path: path.into(), items, is_named: mention > Mention::Pattern })
        };
        Ok(used.into_iter().filter_map(read).collect())
    }

    /// Iterates over the contents of the tree's executables and open scripts, whose constants are not in its saved memory.
    fn code_of(&self, tree: &Description) -> impl Iterator<Item = Vec<u8>> {
        let executables =
            tree.processes.iter().filter_map(Process::running).map(|process| (process.executable, &b""[..]));
        let scripts = tree.open_files.iter().filter_map(|open| match open.object {
            Object::File { file, .. } => Some((file, &b"#!"[..])),
            _ => None,
        });
        executables.chain(scripts).unique().filter_map(|(index, start)| {
            let file = self.root.open_in_root(tree.files[index].path.as_path()).ok();
            let file =
                file.filter(|file| file.metadata().is_file() && file.metadata().len() >= start.len() as u64)?;
            let (opened, mut code) =
                (file.reopen(OFlags::RDONLY | OFlags::NONBLOCK).ok()?, vec![0; start.len()]);
            (&opened).read_exact(&mut code).ok().filter(|()| code == start)?;
            opened.take(CODE_BYTES_MAX).read_to_end(&mut code).ok().map(|_| code)
        })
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

/// The temporary directories, and whether a program uses each without its path, as shm_open(3) does.
const DIRECTORIES: [(&str, bool); 2] = [("/tmp", false), ("/dev/shm", true)];

/// Maximum size and number of the temporary files in one checkpoint.
const SAVED_BYTES_MAX: u64 = 32 << 20;
const SAVED_ITEMS_MAX: usize = 10_000;

const LISTED_ENTRIES_MAX: usize = 100_000;

/// How much of an executable or a script is searched.
const CODE_BYTES_MAX: u64 = 64 << 20;

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    #[test]
    fn an_entry_is_saved_if_memory_has_its_path_or_a_pattern_and_it_has_changed() {
        let [named, matching, _unrelated] = [(); 3].map(|()| tempfile::tempdir_in("/tmp").unwrap());
        fs::create_dir(named.path().join("sub")).unwrap();
        fs::write(named.path().join("sub/part"), "so far").unwrap();
        let (root, mut tree) = (PathFd::open_trusted("/".as_ref()).unwrap(), Description::default());
        let (candidates, mut pattern) = (Candidates::list(&root), matching.path().display().to_string());
        pattern.pop();
        candidates.search(format!("sort -o {}/sub/result {pattern}?", named.path().display()).as_bytes());
        for (started_unix_ms, expected) in
            [(0, &[named.path(), matching.path()][..]), (u64::MAX / 2, &[named.path()])]
        {
            tree.origin.started_unix_ms = started_unix_ms;
            let saved = candidates.save(&tree, |_| Ok(())).unwrap();
            assert_eq!(saved.iter().map(|entry| entry.path.as_path()).collect::<Vec<_>>(), expected);
            assert_eq!(saved[0].items.last().unwrap().content, b"so far");
        }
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
