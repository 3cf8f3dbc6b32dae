//! Saves the temporary files of a tree, because a reboot may delete them.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io::{ErrorKind, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use itertools::Itertools;
use machine::runs::{EntryUse, FileId, TemporaryUse};
use machine::user_files::PathFd;
use rustix::fs::OFlags;

use crate::TEMPORARY_DIRECTORIES;
use crate::description::{
    Description, ForeignEntry, Guess, Object, Omission, Process, SavedPath, TemporaryEntry,
};
use crate::mounts::ReachableMounts;
use crate::restore::{EarlierRestores, earlier_restores};
use evidence::Evidence;
pub(super) use evidence::History;
pub use files::is_read_since;
use files::{
    Activity, Budget, LISTED_ENTRIES_MAX, LinkedFiles, Period, connect_twins, entry_names, has_foreign_files,
    read_items, roots_directories,
};
use foreign::NamedPaths;
use mentions::{Mention, Mentions, Source};

mod evidence;
mod files;
mod foreign;
pub(super) mod later;
mod mentions;
pub(super) mod update;
pub(super) mod writers;

/// The entries that may be a tree's.
#[derive(Debug)]
pub(super) struct Candidates<'a> {
    root: &'a PathFd,
    directories: Vec<Directory>,
    named: NamedPaths,
}

#[derive(Debug)]
struct Directory {
    path: PathBuf,
    opened: PathFd,
    mentions: Mentions,
    /// Whether the user has more entries there than are inspected.
    has_more: bool,
}

impl<'a> Candidates<'a> {
    /// Lists this user's entries in the temporary directories below `root`.
    pub(super) fn list(root: &'a PathFd) -> Candidates<'a> {
        let mut directories = Vec::new();
        for path in TEMPORARY_DIRECTORIES.map(PathBuf::from) {
            let Ok(top) = root.open_in_root(&path) else { continue };
            let below =
                roots_directories(&top).filter_map(|(name, opened)| Directory::list(path.join(name), opened));
            directories.extend(below.take(NESTED_DIRECTORIES_MAX));
            directories.extend(Directory::list(path, top));
        }
        Candidates { root, directories, named: NamedPaths::default() }
    }

    /// Notes the entries that a block of the tree's memory mentions.
    pub(super) fn search(&self, bytes: &[u8]) {
        self.directories.iter().for_each(|directory| directory.mentions.search(bytes, Source::Memory));
        self.named.search(bytes);
    }

    /// Adds to its description the entries that the tree needs.
    pub(super) fn describe(&self, tree: &mut Description, recorded: &TemporaryUse, history: History) {
        let earlier = earlier_restores(self.root, &tree.origin);
        tree.temporary = self.save(tree, recorded, history, &earlier);
        let is_decided = |path: &Path| {
            self.directories.iter().any(|directory| path.parent() == Some(&directory.path))
                || tree.temporary.iter().any(|entry| path.starts_with(entry.path.as_path()))
        };
        let mounts = ReachableMounts::below(&TEMPORARY_DIRECTORIES.map(Path::new));
        let mut unrecorded = later::on_mounts(&mounts.local);
        unrecorded.retain(|entry| !is_decided(entry.path.as_path()));
        tree.temporary.extend(unrecorded);
        tree.foreign_temporary = foreign::find(self.root, recorded, &self.named, &earlier.guesses);
        tree.foreign_temporary
            .extend(mounts.remote.into_iter().map(|path| (path.into(), ForeignEntry::RemoteMount)));
    }

    /// Reads the entries that the tree has used, as far as the limits allow.
    fn save(
        &self,
        tree: &Description,
        recorded: &TemporaryUse,
        history: History,
        earlier: &EarlierRestores,
    ) -> Vec<TemporaryEntry> {
        let recorded = recorded.iter().copied().into_group_map();
        tree.used_paths().for_each(|path| self.search(path.as_os_str().as_bytes()));
        let mut chosen = Vec::new();
        for directory @ Directory { opened, mentions, .. } in &self.directories {
            let life = Period::since(tree.origin.started_unix_ms, opened);
            let unclear = mentions.iter().filter(|(_, mention)| *mention < Mention::Path);
            let activities: HashMap<&[u8], Activity> =
                unclear.map(|(name, _)| (name, life.activity(opened, OsStr::from_bytes(name)))).collect();
            if activities
                .values()
                .any(|activity| activity.is_read || activity.smallest_change_bytes.is_some())
            {
                self.code_of(tree).for_each(|(code, source)| mentions.search(&code, source));
            }
            for (name, mention) in mentions.iter() {
                let in_life = activities.get(name).copied().unwrap_or_default();
                let name = OsStr::from_bytes(name);
                let id =
                    opened.open_beneath(name.as_ref()).ok().and_then(|it| FileId::of_link(it.proc_fd_path()));
                let path = SavedPath::from(directory.path.join(name));
                let mut uses =
                    id.and_then(|id| recorded.get(&id)).cloned().unwrap_or(vec![EntryUse::UNKNOWN]);
                // The files of other suspended jobs are created at boot, before the record begins.
                for its_use in uses.iter_mut().filter(|_| !earlier.arrival.entries.contains(&path)) {
                    its_use.gap =
                        its_use.gap.filter(|(_, end_unix_ms)| *end_unix_ms >= earlier.arrival.unix_ms);
                }
                let weigh = |its_use: &EntryUse| {
                    let in_gap =
                        its_use.gap.map(|gap| life.within(gap).activity(opened, name)).unwrap_or_default();
                    let is_named = mentions.is_directory_named();
                    Evidence::of((mention, in_life), (*its_use, in_gap), history, is_named)
                };
                let Some(evidence) = uses.iter().filter_map(weigh).max() else { continue };
                let gaps: Vec<Period> =
                    uses.iter().filter_map(|it| it.gap).map(|gap| life.within(gap)).collect();
                let touched = match evidence.guess() {
                    _ if uses[0].lacks_opened_files => None,
                    Some(_) if !gaps.is_empty() && !uses[0].has_unknown_reader => Some(gaps),
                    _ => Some(vec![life]),
                };
                // The agent takes a restore's accesses for the tree's.
                let is_restored_guess = evidence == Evidence::Recorded && earlier.guesses.contains(&path);
                let weight = if is_restored_guess { Evidence::Guessed(Guess::Likely) } else { evidence };
                // Another task of an array has entries that match the same pattern.
                let is_only_matched =
                    evidence.needs_all_files() && mention < Mention::Path && !uses[0].is_used;
                chosen.push((
                    (
                        weight.guess().is_some(),
                        is_only_matched,
                        Reverse(weight),
                        in_life.smallest_change_bytes,
                    ),
                    evidence,
                    directory,
                    name,
                    touched,
                ));
            }
        }
        chosen.sort_by_key(|(rank, ..)| *rank);
        let (mut budget, mut linked, mut saved) = (Budget::default(), LinkedFiles::new(), Vec::new());
        for ((_, is_only_matched, Reverse(weight), _), evidence, directory, name, periods) in chosen {
            // The record also lists the files that have been opened below an entry.
            let is_touched = |file: &PathFd| {
                periods
                    .as_ref()
                    .is_none_or(|all| all.iter().any(|period| period.may_be_touched(file.metadata())))
                    || FileId::of_link(file.proc_fd_path())
                        .and_then(|id| recorded.get(&id))
                        .is_some_and(|uses| uses[0].is_used && file.metadata().is_file())
            };
            let Some(mut entry) = directory.read_entry(name, evidence, &is_touched, &mut budget, &mut linked)
            else {
                continue;
            };
            let life = Period::since(tree.origin.started_unix_ms, &directory.opened);
            entry.lacks_listed_files = is_incomplete(&entry, &directory.opened, name, life);
            saved.push(if is_only_matched && entry.items.is_empty() {
                TemporaryEntry { guess: Some(Guess::Likely), is_named: false, ..entry }
            } else {
                TemporaryEntry { guess: weight.guess(), ..entry }
            });
        }
        saved.extend(self.directories.iter().filter(|directory| directory.has_more).map(Directory::rest));
        connect_twins(&mut saved, linked);
        saved
    }

    /// Iterates over the contents of the tree's executables and open scripts, whose constants are not in its saved memory.
    fn code_of(&self, tree: &Description) -> impl Iterator<Item = (Vec<u8>, Source)> {
        let executables =
            tree.processes.iter().filter_map(Process::running).map(|process| process.executable);
        let executables =
            executables.unique().filter_map(|index| self.read_code(tree.files[index].path.as_path(), b""));
        executables
            .map(|code| (code, Source::Executable))
            .chain(self.scripts_of(tree).map(|code| (code, Source::Script)))
    }

    fn scripts_of(&self, tree: &Description) -> impl Iterator<Item = Vec<u8>> {
        let open = tree.open_files.iter().filter_map(|open| match open.object {
            Object::File { file, .. } => Some(tree.files[file].path.as_path()),
            _ => None,
        });
        // A shell's argument needs no `#!`.
        let words = tree.origin.command.split(' ').next_tuple();
        let name = words
            .filter(|(shell, _)| shell.ends_with("sh"))
            .and_then(|(_, script)| Path::new(script).file_name());
        open.unique()
            .filter_map(move |path| self.read_code(path, if path.file_name() == name { b"" } else { b"#!" }))
    }

    /// Returns the content of a regular file, if it has this start.
    fn read_code(&self, path: &Path, start: &[u8]) -> Option<Vec<u8>> {
        let file = self.root.open_in_root(path).ok();
        let file =
            file.filter(|file| file.metadata().is_file() && file.metadata().len() >= start.len() as u64)?;
        let (opened, mut code) = (file.reopen(OFlags::RDONLY | OFlags::NONBLOCK).ok()?, vec![0; start.len()]);
        (&opened).read_exact(&mut code).ok().filter(|()| code == start)?;
        opened.take(CODE_BYTES_MAX).read_to_end(&mut code).ok()?;
        Some(code)
    }
}

/// Returns whether a restore must ask before the tree continues with only the saved items of an entry.
fn is_incomplete(entry: &TemporaryEntry, directory: &PathFd, name: &OsStr, life: Period) -> bool {
    !entry.items.is_empty()
        && entry.guess != Some(Guess::Unlikely)
        && (entry.is_partial && life.lacks_listed_files(directory, name, &entry.items)
            || entry.guess != Some(Guess::Possible) && has_foreign_files(directory, name))
}

impl Directory {
    /// Returns `None` if the user has no entry there.
    fn list(path: PathBuf, opened: PathFd) -> Option<Directory> {
        let mut all = entry_names(&opened).map(OsString::into_vec);
        let names: Vec<_> = all.by_ref().take(LISTED_ENTRIES_MAX).collect();
        let function = (path.as_os_str() == "/dev/shm").then_some("shm_open");
        (!names.is_empty()).then(|| Directory {
            mentions: Mentions::new(path.as_os_str(), function, names),
            path,
            opened,
            has_more: all.next().is_some(),
        })
    }

    /// Reads an entry, or else the files in it that the tree may have touched. It has no items if that fails too.
    fn read_entry(
        &self,
        name: &OsStr,
        evidence: Evidence,
        is_touched: &dyn Fn(&PathFd) -> bool,
        budget: &mut Budget,
        linked: &mut LinkedFiles,
    ) -> Option<TemporaryEntry> {
        let mut read = |is_wanted: &dyn Fn(&PathFd) -> bool| {
            let mut rest = *budget;
            read_items((&self.path, &self.opened), name, is_wanted, &mut rest, linked)
                .inspect(|_| *budget = rest)
        };
        let (read, is_partial) = match read(&|_| true) {
            Ok(items) if items.is_empty() => return None,
            Err(_) if evidence == Evidence::Recorded => {
                // A lock file or a marker can be in use without being read.
                let with_small = read(&|file| {
                    is_touched(file) || file.metadata().is_file() && file.metadata().len() <= MARKER_BYTES_MAX
                });
                (with_small.or_else(|_| read(is_touched)), true)
            }
            Err(_) if !evidence.needs_all_files() => (read(is_touched), true),
            whole => (whole, false),
        };
        let omission = match &read {
            Err(error) if error.kind() != ErrorKind::FileTooLarge => Omission::Unreadable,
            _ => Omission::TooLarge,
        };
        let items = read.unwrap_or_default();
        (!items.is_empty() || evidence != Evidence::Guessed(Guess::Unlikely)).then(|| TemporaryEntry {
            path: self.path.join(name).into(),
            is_named: evidence.guess().is_none(),
            guess: evidence.guess(),
            is_partial,
            lacks_listed_files: false,
            omission,
            items,
        })
    }

    /// Returns an entry that stands for those which have not been inspected.
    fn rest(&self) -> TemporaryEntry {
        TemporaryEntry::guessed(self.path.join("*"))
    }
}

const MARKER_BYTES_MAX: u64 = 4096;

/// Maximum number of root's directories in a temporary one that are searched. Each takes a pass over the tree's memory.
const NESTED_DIRECTORIES_MAX: usize = 16;

/// How much of an executable or a script is searched.
const CODE_BYTES_MAX: u64 = 64 << 20;

#[cfg(test)]
mod tests {
    use std::fs::{self, File, FileTimes};
    use std::time::{Duration, SystemTime};

    use super::files::SAVED_BYTES_MAX;
    use super::*;

    #[test]
    fn an_entry_is_saved_if_memory_has_its_path_or_a_pattern_and_it_has_changed() {
        // Below the real root, this would read the files of other tests.
        let directory = tempfile::tempdir().unwrap();
        for path in ["tmp/named/sub", "tmp/matching.1", "tmp/unrelated"] {
            fs::create_dir_all(directory.path().join(path)).unwrap();
        }
        fs::write(directory.path().join("tmp/named/sub/part"), "so far").unwrap();
        let (root, mut tree) = (PathFd::open_trusted(directory.path()).unwrap(), Description::default());
        let (candidates, both) = (Candidates::list(&root), ["/tmp/named", "/tmp/matching.1"].map(Path::new));
        candidates.search(b"sort -o /tmp/named/sub/result /tmp/matching.?");
        for (started_unix_ms, expected) in [(0, &both[..]), (u64::MAX / 2, &both[..1])] {
            tree.origin.started_unix_ms = started_unix_ms;
            let mut saved = candidates.save(
                &tree,
                &TemporaryUse::default(),
                History::default(),
                &EarlierRestores::default(),
            );
            saved.retain(|entry| entry.guess.is_none());
            assert_eq!(saved.iter().map(|entry| entry.path.as_path()).collect::<Vec<_>>(), expected);
            assert_eq!(saved[0].items.last().unwrap().content, b"so far");
        }
    }

    #[test]
    fn an_entry_that_only_matches_a_pattern_yields_to_a_used_one_and_is_then_a_guess() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("tmp")).unwrap();
        let recorded = [("tmp/task-2", UNUSED), ("tmp/own", USED)].map(|(path, its_use)| {
            File::create(directory.path().join(path)).unwrap().set_len(SAVED_BYTES_MAX).unwrap();
            (FileId::of_link(directory.path().join(path)).unwrap(), its_use)
        });
        let root = PathFd::open_trusted(directory.path()).unwrap();
        let candidates = Candidates::list(&root);
        candidates.search(b"cd /tmp/task-$n");
        let saved = candidates.save(
            &Description::default(),
            &recorded.into(),
            History::default(),
            &EarlierRestores::default(),
        );
        let saved: Vec<_> =
            saved.iter().map(|entry| (entry.path.to_string(), entry.items.len(), entry.guess)).collect();
        assert_eq!(saved, [("/tmp/own".into(), 1, None), ("/tmp/task-2".into(), 0, Some(Guess::Likely))]);
    }

    const UNUSED: EntryUse = EntryUse { gap: None, ..EntryUse::UNKNOWN };
    const USED: EntryUse = EntryUse { is_used: true, ..UNUSED };

    /// Saves one entry of `/dev/shm` for a tree that has started at that time.
    fn save_alone(
        path: &Path,
        its_use: EntryUse,
        started_unix_ms: u64,
        has_had_children: bool,
    ) -> Option<TemporaryEntry> {
        let (root, mut tree) = (PathFd::open_trusted("/".as_ref()).unwrap(), Description::default());
        tree.origin.started_unix_ms = started_unix_ms;
        let mentions =
            Mentions::new("/dev/shm".as_ref(), None, vec![path.file_name().unwrap().as_bytes().to_vec()]);
        let directory = Directory {
            path: "/dev/shm".into(),
            opened: root.open_in_root("/dev/shm".as_ref()).unwrap(),
            mentions,
            has_more: false,
        };
        let recorded = vec![(FileId::of_link(path).unwrap(), its_use)];
        let history = History { written_bytes: 100, has_had_children };
        let candidates =
            Candidates { root: &root, directories: vec![directory], named: NamedPaths::default() };
        candidates.save(&tree, &recorded, history, &EarlierRestores::default()).pop()
    }

    #[test]
    fn a_large_file_is_listed_unless_the_record_rules_out_its_use() {
        let large = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
        large.as_file().set_len(2 * SAVED_BYTES_MAX).unwrap();
        for (its_use, has_had_children, expected) in [
            (USED, false, Some(None)),
            (UNUSED, true, None),
            (EntryUse { has_unknown_reader: true, ..UNUSED }, true, Some(Some(Guess::Possible))),
            (EntryUse { is_watched_late: true, ..UNUSED }, true, None),
            (EntryUse::UNKNOWN, true, Some(Some(Guess::Possible))),
            (EntryUse { gap: Some((0, 1)), ..UNUSED }, true, None),
            (EntryUse::UNKNOWN, false, Some(Some(Guess::Possible))),
        ] {
            let saved = save_alone(large.path(), its_use, 0, has_had_children);
            assert!(saved.iter().all(|entry| entry.items.is_empty()));
            assert_eq!(saved.map(|entry| entry.guess), expected, "{its_use:?} {has_had_children}");
        }
    }

    #[test]
    fn a_listed_directory_is_not_saved_in_part_without_notice() {
        let data = tempfile::tempdir_in("/dev/shm").unwrap();
        fs::create_dir(data.path().join("later")).unwrap();
        File::create(data.path().join("later/input")).unwrap().set_len(2 * SAVED_BYTES_MAX).unwrap();
        let started_unix_ms = machine::clock::unix_ms() + 60_000;
        let is_lacking = || save_alone(data.path(), USED, started_unix_ms, true).unwrap().lacks_listed_files;
        assert!(!is_lacking());
        let listed = FileTimes::new().set_accessed(SystemTime::now() + Duration::from_secs(60));
        File::open(data.path()).unwrap().set_times(listed).unwrap();
        assert!(is_lacking());
    }

    #[test]
    fn a_directory_that_may_have_been_listed_in_a_gap_is_saved() {
        let old = tempfile::tempdir_in("/dev/shm").unwrap();
        fs::write(old.path().join("part"), "").unwrap();
        let started_unix_ms = machine::clock::unix_ms() + 60_000;
        let saved_items = || {
            save_alone(old.path(), EntryUse::UNKNOWN, started_unix_ms, true).map(|entry| entry.items.len())
        };
        // The first checkpoint's own listing must not count.
        assert_eq!([saved_items(), saved_items()], [None; 2]);
        let listed = FileTimes::new().set_accessed(SystemTime::now() + Duration::from_secs(1));
        File::open(old.path()).unwrap().set_times(listed).unwrap();
        assert_eq!(saved_items(), Some(2));
    }

    #[test]
    fn of_a_large_old_directory_the_files_that_have_been_read_are_saved() {
        let old = tempfile::tempdir_in("/dev/shm").unwrap();
        let [input, image] = ["input", "image"].map(|name| File::create(old.path().join(name)).unwrap());
        image.set_len(2 * SAVED_BYTES_MAX).unwrap();
        let later = Duration::from_secs(60);
        let started_unix_ms = machine::clock::unix_ms() + u64::try_from(later.as_millis()).unwrap();
        let saved_items =
            |its_use| save_alone(old.path(), its_use, started_unix_ms, true).map(|entry| entry.items.len());
        assert_eq!([USED, EntryUse::UNKNOWN].map(saved_items), [Some(2), None]);
        assert_eq!(saved_items(EntryUse { lacks_opened_files: true, ..USED }), Some(0));
        let read = FileTimes::new().set_accessed(SystemTime::now() + later);
        input.set_times(read).unwrap();
        assert_eq!([USED, EntryUse::UNKNOWN].map(saved_items), [Some(2), Some(2)]);
        image.set_times(read).unwrap();
        assert_eq!([USED, EntryUse::UNKNOWN].map(saved_items), [Some(0), Some(0)]);
        let later_gap = Some((started_unix_ms + 10_000, started_unix_ms + 20_000));
        // With `relatime`, a second read leaves no trace.
        assert_eq!(saved_items(EntryUse { gap: later_gap, ..UNUSED }), Some(0));
        assert_eq!(saved_items(EntryUse { has_unknown_reader: true, ..UNUSED }), Some(0));
    }

    #[test]
    fn in_a_gap_a_tree_without_children_has_probably_made_a_file_that_it_can_have_written() {
        let file = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
        let guess = |bytes| {
            file.as_file().set_len(bytes).unwrap();
            save_alone(file.path(), EntryUse::UNKNOWN, 0, false).unwrap().guess.unwrap()
        };
        assert_eq!([0, 100, 101].map(guess), [Guess::Possible, Guess::Likely, Guess::Possible]);
    }

    #[test]
    fn a_change_in_a_gap_counts_after_a_later_chmod() {
        let file = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
        file.as_file().set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(100)).unwrap();
        let is_saved = |gap| {
            save_alone(file.path(), EntryUse { gap: Some(gap), ..EntryUse::default() }, 0, true).is_some()
        };
        assert_eq!([(90_000, 110_000), (110_000, 120_000)].map(is_saved), [true, false]);
    }

    #[test]
    fn a_moved_directory_is_saved_with_its_files() {
        let work = tempfile::tempdir_in("/dev/shm").unwrap();
        fs::create_dir(work.path().join("batch")).unwrap();
        for name in ["batch/part", "other"] {
            fs::write(work.path().join(name), name).unwrap();
        }
        // Like a rename, this leaves a change time that differs from the modification time.
        File::open(work.path().join("batch")).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let (parent, name) = (work.path().parent().unwrap(), work.path().file_name().unwrap());
        let (opened, mut budget) = (PathFd::open_trusted(parent).unwrap(), Budget::default());
        let period = Period::since(0, &opened);
        let is_moved = |file: &PathFd| file.metadata().is_dir() && period.may_be_touched(file.metadata());
        let items =
            read_items((parent, &opened), name, &is_moved, &mut budget, &mut LinkedFiles::new()).unwrap();
        assert_eq!(items.into_iter().flat_map(|item| item.content).collect::<Vec<_>>(), b"batch/part");
    }

    #[test]
    fn the_users_extended_attributes_are_saved() {
        // Before Linux 6.6, tmpfs has none.
        let file = tempfile::NamedTempFile::new_in("/var/tmp").unwrap();
        rustix::fs::fsetxattr(&file, "user.step", b"9", rustix::fs::XattrFlags::empty()).unwrap();
        let (parent, name) = (file.path().parent().unwrap(), file.path().file_name().unwrap());
        let (opened, mut budget) = (PathFd::open_trusted(parent).unwrap(), Budget::default());
        let items =
            read_items((parent, &opened), name, &|_| true, &mut budget, &mut LinkedFiles::new()).unwrap();
        assert_eq!(items[0].attributes, [(PathBuf::from("user.step").into(), b"9".to_vec())]);
    }

    #[test]
    #[ignore = "needs root"]
    fn another_users_file_makes_a_used_directory_incomplete_and_not_a_guessed_one() {
        let shared = tempfile::tempdir_in("/dev/shm").unwrap();
        std::os::unix::fs::fchown(File::create(shared.path().join("foreign")).unwrap(), Some(65534), None)
            .unwrap();
        let is_lacking = |its_use| save_alone(shared.path(), its_use, 0, true).unwrap().lacks_listed_files;
        assert_eq!([USED, EntryUse::UNKNOWN].map(is_lacking), [true, false]);
    }

    #[test]
    #[ignore = "needs root"]
    fn the_files_of_other_users_are_not_saved() {
        let shared = tempfile::tempdir().unwrap();
        let foreign = File::create(shared.path().join("foreign")).unwrap();
        foreign.set_len(2 * SAVED_BYTES_MAX).unwrap();
        std::os::unix::fs::fchown(&foreign, Some(65534), None).unwrap();
        let (parent, name) = (shared.path().parent().unwrap(), shared.path().file_name().unwrap());
        let (opened, mut budget) = (PathFd::open_trusted(parent).unwrap(), Budget::default());
        let items =
            read_items((parent, &opened), name, &|_| true, &mut budget, &mut LinkedFiles::new()).unwrap();
        assert_eq!(items.len(), 1);
    }
}
