//! Saves the temporary files of a tree, because a reboot may delete them.
//!
//! The agent [records](TemporaryUse) which of the user's entries in `/tmp` and `/dev/shm` a tree has used. A tree can also name an
//! entry that it has yet to use. Only where the record has a gap is the use inferred.
//!
//! | the entry | is saved | must fit | must keep its name |
//! |---|---|---|---|
//! | has its whole path in the tree's memory | whole | yes | yes |
//! | has changed since the start, and matches a [pattern](Mention) | whole | yes | yes |
//! | is recorded as used | whole, or its changes | yes | yes |
//! | has a gap, and has changed by no more than the tree has written | whole, or its changes | yes | if the tree names the directory |
//! | has a gap, has changed, and the tree names the directory | whole, or its changes | no | no |

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use itertools::Itertools;
use machine::pid::LocalPid;
use machine::procfs;
use machine::runs::{FileId, TemporaryUse};
use machine::user_files::PathFd;
use rustix::fs::{FileType, OFlags};

use crate::description::{Description, Object, Process, TemporaryEntry, TemporaryItem};
use crate::ownership::{group_of, is_own};
use crate::restore::JOURNAL_PREFIX;
use crate::{START_UNCERTAINTY_MS, TEMPORARY_DIRECTORIES, file, fingerprint};
use mentions::{Mention, Mentions, Source};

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

/// Why an entry counts as the tree's. A later variant is stronger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    DirectoryNamed,
    Written,
    WrittenToNamedDirectory,
    Recorded,
    Mentioned(Mention),
}

impl Evidence {
    /// `is_used` is the agent's record, and `changed_bytes` is set if the entry has changed since the tree's start.
    fn of(
        mention: Mention,
        is_used: Option<bool>,
        changed_bytes: Option<u64>,
        history: History,
        is_directory_named: bool,
    ) -> Option<Evidence> {
        if mention == Mention::Path || mention > Mention::None && changed_bytes.is_some() {
            return Some(Evidence::Mentioned(mention));
        }
        if let Some(is_used) = is_used {
            return is_used.then_some(Evidence::Recorded);
        }
        match (history.may_have_created(changed_bytes?), is_directory_named) {
            (true, true) => Some(Evidence::WrittenToNamedDirectory),
            (true, false) => Some(Evidence::Written),
            (false, _) => is_directory_named.then_some(Evidence::DirectoryNamed),
        }
    }
}

/// The counters that show whether a tree can have created a file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct History {
    /// The bytes that it has passed to write(2) and its kin, including its children that have ended, and a page for each fault
    /// of those children, which may have written through a mapping.
    written_bytes: u64,
    has_had_children: bool,
}

impl History {
    pub(super) fn of(pids: &[LocalPid], started_unix_ms: u64) -> History {
        let written = |pid: &LocalPid| {
            procfs::parse_status(&procfs::read_text(format!("/proc/{pid}/io")).ok()?, "wchar")?
                .parse::<u64>()
                .ok()
        };
        let age =
            pids.first().and_then(|program| procfs::process_age(procfs::start_ticks(program.get()).ok()?));
        // The counters of a restored tree have started again.
        let run_time = Duration::from_millis(machine::clock::unix_ms().saturating_sub(started_unix_ms));
        if age.is_none_or(|age| run_time > age + Duration::from_millis(START_UNCERTAINTY_MS)) {
            return History { written_bytes: u64::MAX, has_had_children: true };
        }
        let faults: u64 = pids.iter().flat_map(|pid| procfs::stat_field(*pid, CHILD_FAULTS_FIELD)).sum();
        let written = pids.iter().map(|pid| written(pid).unwrap_or(u64::MAX));
        History {
            written_bytes: written
                .fold(faults.saturating_mul(rustix::param::page_size() as u64), u64::saturating_add),
            has_had_children: faults > 0,
        }
    }

    /// An empty file needs no write, and a process that has created one itself still has its name.
    fn may_have_created(self, bytes: u64) -> bool {
        if bytes == 0 { self.has_had_children } else { bytes <= self.written_bytes }
    }
}

impl<'a> Candidates<'a> {
    /// Lists this user's entries in the temporary directories below `root`.
    pub(super) fn list(root: &'a PathFd) -> Candidates<'a> {
        let list = |path: &'static str| {
            let function = (path == "/dev/shm").then_some("shm_open");
            let opened = root.open_in_root(path.as_ref()).ok()?;
            let names = own_names(&opened).ok()?.map(OsString::into_vec);
            let names: Vec<_> = names.filter(|name| !name.starts_with(JOURNAL_PREFIX.as_bytes())).collect();
            (!names.is_empty()).then(|| Directory {
                path: path.as_ref(),
                opened,
                mentions: Mentions::new(path, function, names),
            })
        };
        Candidates { root, directories: TEMPORARY_DIRECTORIES.into_iter().filter_map(list).collect() }
    }

    /// Notes the entries that a block of the tree's memory mentions.
    pub(super) fn search(&self, bytes: &[u8]) {
        self.directories.iter().for_each(|directory| directory.mentions.search(bytes, Source::Memory));
    }

    /// Reads the entries that the tree has used, as far as the limits allow.
    pub(super) fn save(
        &self,
        tree: &Description,
        ask_agent: impl FnOnce() -> TemporaryUse,
        history: History,
    ) -> Vec<TemporaryEntry> {
        if self.directories.is_empty() {
            return Vec::new();
        }
        let TemporaryUse { used, unused } = ask_agent();
        // A file with two names counts as used if one of them is.
        let recorded = unused.into_iter().map(|id| (id, false)).chain(used.into_iter().map(|id| (id, true)));
        let recorded: HashMap<FileId, bool> = recorded.collect();
        tree.used_paths().for_each(|path| self.search(path.as_os_str().as_bytes()));
        let mut chosen = Vec::new();
        for directory @ Directory { opened, mentions, .. } in &self.directories {
            let size = |name| size_if_changed(opened, OsStr::from_bytes(name), tree.origin.started_unix_ms);
            let unclear = mentions.iter().filter(|(_, mention)| *mention < Mention::Path);
            let changed: HashMap<&[u8], u64> =
                unclear.filter_map(|(name, _)| Some((name, size(name)?))).collect();
            if !changed.is_empty() {
                self.code_of(tree).for_each(|(code, source)| mentions.search(&code, source));
            }
            for (name, mention) in mentions.iter() {
                let (size, name) = (changed.get(name).copied(), OsStr::from_bytes(name));
                let id =
                    opened.open_beneath(name.as_ref()).ok().and_then(|it| FileId::of_link(it.proc_fd_path()));
                let is_used = id.and_then(|id| recorded.get(&id).copied());
                let evidence = Evidence::of(mention, is_used, size, history, mentions.is_directory_named());
                chosen.extend(evidence.map(|evidence| (evidence, size, directory, name)));
            }
        }
        chosen.sort_by_key(|(evidence, size, ..)| (Reverse(*evidence), *size));
        let mut budget = Budget { bytes: SAVED_BYTES_MAX, items: SAVED_ITEMS_MAX };
        let read = |(evidence, size, directory, name): (Evidence, Option<u64>, &Directory, &OsStr)| {
            let changed_since = size.map(|_| tree.origin.started_unix_ms);
            directory.read_entry(name, evidence, changed_since, &mut budget)
        };
        chosen.into_iter().filter_map(read).collect()
    }

    /// Iterates over the contents of the tree's executables and open scripts, whose constants are not in its saved memory.
    fn code_of(&self, tree: &Description) -> impl Iterator<Item = (Vec<u8>, Source)> {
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
            opened.take(CODE_BYTES_MAX).read_to_end(&mut code).ok()?;
            Some((code, if start.is_empty() { Source::Executable } else { Source::Script }))
        })
    }
}

impl Directory {
    /// Reads an entry. `changed_since` is the tree's start, if the entry has changed since then.
    fn read_entry(
        &self,
        name: &OsStr,
        evidence: Evidence,
        changed_since: Option<u64>,
        budget: &mut Budget,
    ) -> Option<TemporaryEntry> {
        let read = |since_unix_ms| {
            let mut rest = *budget;
            read_items(&self.opened, name, since_unix_ms, &mut rest).map(|items| (items, rest))
        };
        let whole = read(0);
        let partial_since = changed_since.filter(|_| whole.is_err() && evidence <= Evidence::Recorded);
        let items = match partial_since.map_or(whole, read) {
            Ok((items, rest)) if !items.is_empty() => {
                *budget = rest;
                items
            }
            Err(_) if evidence > Evidence::DirectoryNamed => Vec::new(),
            _ => return None,
        };
        Some(TemporaryEntry {
            path: self.path.join(name).into(),
            is_named: evidence >= Evidence::Recorded,
            is_optional: evidence < Evidence::WrittenToNamedDirectory && !items.is_empty(),
            is_partial: partial_since.is_some(),
            items,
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

/// Returns the size of the files at and below an entry that have changed since that time, if anything there has.
fn size_if_changed(directory: &PathFd, name: &OsStr, since_unix_ms: u64) -> Option<u64> {
    let files =
        walk(directory, name).take(LISTED_ENTRIES_MAX).flatten().map(|(_, file)| file.metadata().clone());
    let changed = files.filter(|file| has_changed_since(file, since_unix_ms));
    changed.map(|file| if file.is_file() { file.len() } else { 0 }).reduce(u64::saturating_add)
}

fn has_changed_since(file: &Metadata, unix_ms: u64) -> bool {
    // The kernel stamps files with a coarse clock.
    file.ctime() >= (unix_ms / 1000).saturating_sub(1).cast_signed()
}

/// The size and number of the files that may still be saved.
#[derive(Clone, Copy)]
struct Budget {
    bytes: u64,
    items: usize,
}

/// Reads an entry and all below it, except sockets, checkpoints, the files of other users and those older than that time. Fails if that exceeds the budget.
fn read_items(
    directory: &PathFd,
    name: &OsStr,
    since_unix_ms: u64,
    budget: &mut Budget,
) -> io::Result<Vec<TemporaryItem>> {
    let (mut items, mut paths_by_inode) = (Vec::new(), HashMap::new());
    for found in walk(directory, name) {
        let (relative, file) = found?;
        let (metadata, mut content) = (file.metadata(), Vec::new());
        if !metadata.is_dir() && !has_changed_since(metadata, since_unix_ms) {
            continue;
        }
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

/// `cminflt` in `/proc/PID/stat`, which counts only the children that have been reaped.
const CHILD_FAULTS_FIELD: usize = 11;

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
            let saved = candidates.save(&tree, TemporaryUse::default, History::default());
            assert_eq!(saved.iter().map(|entry| entry.path.as_path()).collect::<Vec<_>>(), expected);
            assert_eq!(saved[0].items.last().unwrap().content, b"so far");
        }
    }

    #[test]
    fn a_large_file_is_required_unless_the_record_or_the_counters_exclude_it() {
        let large = tempfile::NamedTempFile::new_in("/tmp").unwrap();
        large.as_file().set_len(2 * SAVED_BYTES_MAX).unwrap();
        let (root, id) =
            (PathFd::open_trusted("/".as_ref()).unwrap(), FileId::of_link(large.path()).unwrap());
        let mut candidates = Candidates::list(&root);
        candidates.directories.truncate(1);
        let name = large.path().file_name().unwrap().as_bytes().to_vec();
        candidates.directories[0].mentions = Mentions::new("/tmp", None, vec![name]);
        for (used, unused, written_bytes, is_required) in [
            (vec![id], vec![], 0, true),
            (vec![], vec![id], u64::MAX, false),
            (vec![], vec![], u64::MAX, true),
            (vec![], vec![], SAVED_BYTES_MAX, false),
        ] {
            let history = History { written_bytes, has_had_children: true };
            let saved = candidates.save(&Description::default(), || TemporaryUse { used, unused }, history);
            let required: Vec<bool> = saved.iter().map(|it| it.items.is_empty() && !it.is_optional).collect();
            assert_eq!(required, Vec::from_iter(is_required.then_some(true)), "{written_bytes}");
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
            read_items(&PathFd::open_trusted(parent).unwrap(), name, 0, &mut Budget { bytes: 0, items: 1 })
                .unwrap();
        assert_eq!(items.len(), 1);
    }
}
