//! Takes the open outputs of a tree that has run on back to the instant of its checkpoint.
//!
//! Nothing records who has written to a file since then. So whatever is taken out of one is kept in a file beside it.

mod draft;
mod exclusion;
mod guard;
mod output;
mod writers;

use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use itertools::Itertools;
use machine::user_files::PathFd;
use tempfile::TempPath;

pub use self::guard::OpenGuard;
use self::output::{Output, Plan};
use super::files::{FileState, file_error};
use super::{RestoreError, locks};
use crate::description::{Description, FileKind, Object, OpenFile, SavedFile, Writes};
use crate::file::CheckpointFile;
use crate::fingerprint;
use crate::ownership::is_own;

/// A request to take a tree's outputs back.
#[derive(derive_more::Debug)]
pub struct Rollback<'a> {
    /// Returns whether other programs probably use an output too.
    #[debug(skip)]
    pub is_shared: &'a dyn Fn(&Path) -> bool,
    /// Returns whether an output is in the tree's own directory, where the tree could mistake a kept file for its work.
    #[debug(skip)]
    pub is_private: &'a dyn Fn(&Path) -> bool,
    /// Is called before the first change. Files that belong together can come apart if the caller is killed after that.
    #[debug(skip)]
    pub before_changes: &'a dyn Fn() -> io::Result<()>,
    /// Keeps other programs away from the outputs.
    pub guard: OpenGuard,
    /// A time after which the tree has not written.
    pub ended_at: SystemTime,
    /// Whether the user has agreed to take back the outputs that may hold another program's work.
    pub is_agreed: bool,
}

/// What has happened to a tree's files since its checkpoint.
struct Changes<'a> {
    outputs: Vec<Output<'a>>,
    journals: Vec<PathBuf>,
    /// The indices of the [logs](is_log) that have been rotated or rewritten.
    logs: Vec<usize>,
    /// The indices of the large outputs that differ only in their time. An earlier try may have cut them.
    touched: Vec<usize>,
    /// An output that cannot go back, because it has no copy.
    irreversible: Option<&'a Path>,
}

/// The copies for a rollback. Making them takes most of its time and room, and changes nothing.
struct Copies<'a> {
    outputs: Vec<Plan<'a>>,
    /// The unchanged databases whose journals go back, and the names for them. A journal is useless without its database.
    databases: Vec<(TempPath, PathBuf)>,
}

impl Rollback<'_> {
    /// Changes the outputs that it can. If it takes anything out, `on_kept` gets the extension of the files that have that,
    /// also before an error.
    /// [`Restorer::new`](super::Restorer::new) reports the other outputs.
    ///
    /// # Errors
    /// Fails before any change if the checkpoint is damaged, or another program may have used an output. It can be repeated
    /// after any error.
    pub fn apply(
        &self,
        checkpoint: &mut CheckpointFile,
        on_kept: impl FnOnce(&str),
    ) -> Result<(), RestoreError> {
        let tree = &checkpoint.description;
        if let Some(missing) = tree.directories().find(|directory| !directory.exists()) {
            return Err(file_error("enter", missing)(io::ErrorKind::NotFound.into()));
        }
        let changes = self.find_changes(tree);
        if let Some(path) = changes.irreversible {
            let why = "it has changed before its end, and the checkpoint has no copy of it; requeue the job";
            return Err(file_error("take back", path)(io::Error::other(why)));
        }
        let doubts = self.doubts(tree, &changes);
        if !doubts.is_empty() && !self.is_agreed {
            return Err(RestoreError::SharedOutputs(doubts));
        }
        locks::check_uncontested(tree)?;
        checkpoint.verify(|_| {})?;
        let extension = format!("cut-{}", machine::clock::unix_ms());
        let asides: Vec<(&Path, PathBuf)> =
            changes.paths().map(|path| (path, aside_path(path, &extension))).collect();
        let copies = self.copy(checkpoint, &changes, &extension)?;
        (self.before_changes)()?;
        let taken_back = self.take_back(checkpoint, copies, &changes.journals, &extension);
        for (_, aside) in asides.iter().filter(|(path, _)| taken_back.is_ok() && (self.is_private)(path)) {
            let _ = fs::remove_file(aside);
        }
        if asides.iter().any(|(_, aside)| aside.symlink_metadata().is_ok()) {
            on_kept(&extension);
        }
        taken_back?;
        let cut: Vec<usize> =
            changes.outputs.iter().map(|output| output.index).chain(changes.touched).collect();
        // Such a file is opened whatever it has.
        changes
            .logs
            .into_iter()
            .for_each(|index| checkpoint.description.files[index].kind = FileKind::Special);
        cut.into_iter().for_each(|index| accept_time(&mut checkpoint.description.files[index]));
        Ok(())
    }

    fn find_changes<'a>(&self, tree: &'a Description) -> Changes<'a> {
        let (mut outputs, mut logs, mut touched) = (Vec::new(), Vec::new(), Vec::new());
        let mut irreversible = None;
        for (index, saved) in tree.files.iter().enumerate() {
            let FileKind::Regular { writes, .. } = saved.kind else { continue };
            if writes == Writes::Never {
                continue;
            }
            let state = tree.state_of(saved);
            let has_changed = matches!(state, FileState::Changed);
            if has_changed && saved.copy.is_none() && differs_only_in_time(tree, saved) {
                touched.push(index);
                continue;
            }
            if has_changed && writes == Writes::AtEnd && saved.copy.is_none() {
                irreversible = Some(saved.path.as_path());
            }
            logs.extend((has_changed && is_log(tree, index)).then_some(index));
            outputs.extend(self.select(index, saved, state));
        }
        Changes { outputs, journals: later_journals(tree), logs, touched, irreversible }
    }

    fn doubts(&self, tree: &Description, changes: &Changes<'_>) -> Vec<String> {
        let outputs = changes.outputs.iter().filter_map(|output| self.doubt(output));
        // These come first, because a long list is cut off.
        let databases = changes.paths().filter_map(locks::database_of).unique().map(|path| {
            let path = path.display();
            format!("{path} is a database that others may have changed (first close all connections to it, on all machines)")
        });
        let journals = changes.journals.iter().map(|path| format!("{} is newer than it", path.display()));
        let rewritten = |index: &usize| {
            format!("{} has been rotated or rewritten, and would stay so", tree.files[*index].path)
        };
        let touched = |index: &usize| {
            format!("{} has been cut already or changed in place, and would stay so", tree.files[*index].path)
        };
        let unchanged = changes.logs.iter().map(rewritten).chain(changes.touched.iter().map(touched));
        databases.chain(outputs).chain(journals).chain(unchanged).collect()
    }

    fn select<'a>(&self, index: usize, saved: &'a SavedFile, state: FileState) -> Option<Output<'a>> {
        let FileKind::Regular { fingerprint, writes } = saved.kind else { return None };
        let (path, found) = (saved.path.as_path(), saved.path.as_path().symlink_metadata());
        let is_shared = || {
            saved.has_other_writer || (self.is_shared)(path) || found.as_ref().is_ok_and(is_open_to_others)
        };
        let is_in_place =
            || path.parent().is_some_and(|parent| parent.canonicalize().is_ok_and(|real| real == parent));
        if writes == Writes::Appended && is_shared() || !is_in_place() {
            return None;
        }
        let is_link = found.as_ref().is_ok_and(Metadata::is_symlink);
        let has_grown = match state {
            _ if is_link => false,
            FileState::Grown(_) => writes <= Writes::AtEnd,
            FileState::Changed => false,
            FileState::Unreadable(error) if error.kind() == io::ErrorKind::NotFound => false,
            FileState::Unchanged | FileState::Replaced(_) | FileState::Unreadable(_) => return None,
        };
        (has_grown || saved.copy.is_some()).then_some(Output { index, saved, fingerprint, has_grown })
    }

    /// Returns why the change of an output may not be the tree's.
    fn doubt(&self, Output { saved: SavedFile { path, .. }, .. }: &Output<'_>) -> Option<String> {
        let found = path.as_path().symlink_metadata().ok()?;
        let why = match () {
            () if found.modified().is_ok_and(|at| at > self.ended_at + CLOCK_MARGIN) => {
                "has changed since the job was lost"
            }
            () if !is_own(&found) => "belongs to another user",
            () if (self.is_shared)(path.as_path()) => "may be shared with other tasks",
            () => return None,
        };
        Some(format!("{path} {why}"))
    }

    fn copy<'a>(
        &self,
        checkpoint: &CheckpointFile,
        changes: &Changes<'a>,
        extension: &str,
    ) -> Result<Copies<'a>, RestoreError> {
        let plan = |output: &Output<'a>| {
            let aside = (aside_path(output.path(), extension), !(self.is_private)(output.path()));
            output.plan(checkpoint, aside, &self.guard).map_err(file_error("take back", output.path()))
        };
        let copy_database = |database: &Path| {
            let aside = aside_path(database, extension);
            let copy = PathFd::locate(database).and_then(|found| draft::of_later_content(&found, 0, &aside));
            Ok::<_, RestoreError>((copy.map_err(file_error("create", &aside))?, aside))
        };
        let databases = changes.paths().filter_map(locks::database_of).unique();
        let unchanged = databases.filter(|path| !changes.paths().contains(path) && !(self.is_private)(path));
        Ok(Copies {
            outputs: changes.outputs.iter().map(plan).try_collect()?,
            databases: unchanged.map(copy_database).try_collect()?,
        })
    }

    fn take_back(
        &self,
        checkpoint: &CheckpointFile,
        Copies { outputs, databases }: Copies<'_>,
        journals: &[PathBuf],
        extension: &str,
    ) -> Result<(), RestoreError> {
        // Files may belong together, so none changes if it is known that another cannot.
        for plan in &outputs {
            plan.exclude_others(&checkpoint.description, &self.guard)
                .map_err(file_error("take back", plan.path()))?;
        }
        for (copy, aside) in databases {
            copy.persist_noclobber(&aside).map_err(io::Error::from).map_err(file_error("create", &aside))?;
        }
        // Their databases may be unrecognisable after a failure.
        let names = |journal| (aside_path(journal, extension), locks::database_of(journal));
        let journals: Vec<_> = journals.iter().map(|journal| (journal, names(journal.as_path()))).collect();
        for (journal, (aside, _)) in &journals {
            fs::rename(journal, aside).map_err(file_error("rename", journal))?;
        }
        let cut = outputs.into_iter().try_for_each(|plan| {
            let path = plan.path();
            plan.carry_out(checkpoint, &self.guard).map_err(file_error("take back", path))
        });
        // A failure must not leave an unchanged database without its journal.
        for (journal, (aside, database)) in journals.iter().filter(|_| cut.is_err()) {
            if database.is_some_and(|database| !aside_path(database, extension).exists()) {
                fs::rename(aside, journal).map_err(file_error("rename", journal))?;
            }
        }
        cut
    }
}

impl Changes<'_> {
    /// Iterates over the files that go back.
    fn paths(&self) -> impl Iterator<Item = &Path> {
        self.outputs
            .iter()
            .map(|output| output.saved.path.as_path())
            .chain(self.journals.iter().map(PathBuf::as_path))
    }
}

/// Expects the present modification time of a file. A large one is compared by it, and a cut cannot always set it back.
fn accept_time(file: &mut SavedFile) {
    if let (FileKind::Regular { fingerprint, .. }, Ok(found)) =
        (&mut file.kind, file.path.as_path().metadata())
    {
        fingerprint.modified = fingerprint::modified(&found);
    }
}

fn differs_only_in_time(tree: &Description, saved: &SavedFile) -> bool {
    let mut file = saved.clone();
    accept_time(&mut file);
    matches!(tree.state_of(&file), FileState::Unchanged)
}

fn is_open_to_others(file: &Metadata) -> bool {
    !is_own(file) || file.mode() & libc::S_IWOTH != 0
}

/// Returns the journals that SQLite has created since the checkpoint. It would apply their pages to the older database.
fn later_journals(tree: &Description) -> Vec<PathBuf> {
    let outputs = tree.files.iter().filter(|file| file.is_output()).map(|file| file.path.as_path());
    let databases = outputs.filter(|path| locks::database_of(path) == Some(path));
    let journals = databases.flat_map(|path| {
        locks::DATABASE_SUFFIXES
            .map(|suffix| PathBuf::from(OsString::from_iter([path.as_os_str(), suffix.as_ref()])))
    });
    let is_saved = |path: &PathBuf| tree.files.iter().any(|file| file.path.as_path() == path);
    journals.filter(|path| !is_saved(path) && path.metadata().is_ok_and(|found| found.len() > 0)).collect()
}

/// Returns whether the tree only appends to a file, and cannot read it. It could go on with any other content.
fn is_log(tree: &Description, index: usize) -> bool {
    let saved = &tree.files[index];
    let reads = |open: &OpenFile| {
        matches!(open.object, Object::File { file, .. } if file == index)
            && open.flags & libc::O_ACCMODE != libc::O_WRONLY
    };
    let mut mappings = tree.processes.iter().filter_map(|one| one.running()).flat_map(|one| &one.mappings);
    matches!(saved.kind, FileKind::Regular { writes: Writes::Appended, .. })
        && saved.path.as_path().is_file()
        && !tree.open_files.iter().any(reads)
        && !mappings.any(|mapping| mapping.file == index)
}

/// Returns the name for the later content of a file. SQLite finds the journal of such a copy.
fn aside_path(path: &Path, extension: &str) -> PathBuf {
    let base = locks::database_of(path).unwrap_or(path);
    let mut name = base.with_added_extension(extension).into_os_string();
    name.push(OsStr::from_bytes(&path.as_os_str().as_bytes()[base.as_os_str().len()..]));
    name.into()
}

/// A file server has another clock, and gets a client's last writes late.
const CLOCK_MARGIN: Duration = Duration::from_secs(3);
