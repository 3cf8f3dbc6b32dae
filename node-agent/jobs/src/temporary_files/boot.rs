//! Closes the last boot for the suspended tasks, before any of their files is created in this one.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::SystemTime;

use checkpoint::TEMPORARY_DIRECTORIES;
use checkpoint::description::Boot;
use checkpoint::file::overwrite;
use machine::procfs;
use serde::{Deserialize, Serialize};

use super::{Suspended, list_suspended, set_marks};
use crate::record::Mark;

/// The program that saves the temporary files for the last time in a boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LastSaver {
    /// The agent, at its shutdown.
    Agent,
    /// `homing save-temporary-files`, which runs after the other services have stopped.
    Command,
}

/// The content of the file that names the boot.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BootState {
    boot: Boot,
    pub(super) saver: LastSaver,
    /// The temporary directories in which the files of suspended tasks are.
    #[serde(default)]
    directories: Vec<Option<DirectoryId>>,
}

/// The device, inode and birth time. A new tmpfs can get the numbers of an old one.
type DirectoryId = (u64, u64, Option<SystemTime>);

impl BootState {
    /// Otherwise all files would seem to have been deleted.
    pub(super) fn has_same_directories(&self) -> bool {
        self.directories == temporary_directories()
    }

    /// Accepts the directories that have been mounted since the boot began. They hide the files of the tasks.
    pub(super) fn take_new_directories(&mut self, tasks: &[Suspended]) {
        if !self.has_same_directories() {
            set_marks(tasks, Mark::Outdated, true);
            self.directories = temporary_directories();
        }
    }
}

fn temporary_directories() -> Vec<Option<DirectoryId>> {
    let identify =
        |path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino(), found.created().ok()));
    TEMPORARY_DIRECTORIES.map(identify).into()
}

/// Decides which tasks the last boot has left outdated, unless that has been done in this one. Programs may run from now on, so no
/// saved state is final any more. Returns this boot's state after `change`.
pub(super) fn begin(records_dir: &Path, change: impl FnOnce(&mut BootState, &[Suspended])) -> BootState {
    let (path, boot) = (records_dir.join(BOOT_FILE), Boot::current());
    let opened = open_locked(&path);
    let last = opened.as_ref().ok().and_then(|(_, bytes)| serde_json::from_slice::<BootState>(bytes).ok());
    let (tasks, is_known) = (list_suspended(records_dir), last.is_some());
    let mut state = last.filter(|last| last.boot.is_same(&boot)).unwrap_or_else(|| {
        mark_outdated(tasks.iter().filter(|task| is_known || !is_from_this_boot(task)).collect());
        BootState { boot, saver: LastSaver::Agent, directories: temporary_directories() }
    });
    change(&mut state, &tasks);
    // This writes in place, which needs no free space. The lock is kept until the marks are cleared.
    let written = opened.and_then(|(file, _)| overwrite(&file, &serde_json::to_vec(&state)?).map(|()| file));
    set_marks(&tasks, Mark::Final, false);
    if let Err(error) = written {
        tracing::warn!(%error, "cannot write {}, so suspended jobs may be held", path.display());
    }
    state
}

/// The agent and the unit for temporary files can start at the same time.
fn open_locked(path: &Path) -> io::Result<(File, Vec<u8>)> {
    let mut file =
        File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.lock()?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map(|_| (file, bytes))
}

fn mark_outdated(tasks: Vec<&Suspended>) {
    let is_outdated =
        |task: &&&Suspended| task.record.promote_update().is_err() || !task.record.has_mark(Mark::Final);
    // The old files of one task come back for all of its user's tasks.
    let users: HashSet<u32> = tasks.iter().filter(is_outdated).map(|task| task.uid).collect();
    for uid in &users {
        tracing::warn!(
            "the last boot has ended without a final save of the temporary files of user {uid}'s suspended jobs"
        );
    }
    set_marks(tasks.into_iter().filter(|task| users.contains(&task.uid)), Mark::Outdated, true);
}

/// Stands in for the file of the boot, which release 0.3.0 does not write. A container keeps its boot ID when it reboots.
fn is_from_this_boot(task: &Suspended) -> bool {
    let started = task.record.read_started_process().ok().flatten();
    started.is_some_and(|started| started.boot_id == procfs::boot_id())
        && Boot::start_unix_ms().is_some_and(|start| start < task.unix_ms)
}

const BOOT_FILE: &str = "boot";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::TaskRecord;

    fn reboot(records_dir: &Path) {
        fs::write(records_dir.join(BOOT_FILE), r#"{"boot":{"id":"another"},"saver":"Command"}"#).unwrap();
    }

    #[test]
    fn a_boot_that_ends_without_a_final_save_of_one_task_outdates_its_users_tasks() {
        // The number of final tasks, whether an agent starts after that save, and the result.
        for (saved, is_restarted, is_outdated) in
            [(2, false, false), (2, true, true), (1, false, true), (0, false, true)]
        {
            let dir = tempfile::tempdir().unwrap();
            begin(dir.path(), |_, _| {});
            let records = [1, 2].map(|job| TaskRecord::suspended_for_test(dir.path(), job));
            let are_outdated_at_start = || {
                begin(dir.path(), |_, _| {});
                records.each_ref().map(|record| record.has_mark(Mark::Outdated))
            };
            assert_eq!(are_outdated_at_start(), [false; 2]);
            records[..saved].iter().for_each(|record| assert!(record.set_mark(Mark::Final, true).unwrap()));
            if is_restarted {
                assert_eq!(are_outdated_at_start(), [false; 2]);
            }
            reboot(dir.path());
            assert_eq!(are_outdated_at_start(), [is_outdated; 2], "{saved} {is_restarted}");
            reboot(dir.path());
            assert_eq!(are_outdated_at_start(), [true; 2]);
        }
    }

    #[test]
    fn a_new_mount_outdates_the_tasks_whose_files_it_hides() {
        let dir = tempfile::tempdir().unwrap();
        begin(dir.path(), |_, _| {});
        let record = TaskRecord::suspended_for_test(dir.path(), 1);
        begin(dir.path(), BootState::take_new_directories);
        assert!(!begin(dir.path(), |state, _| state.directories[0] = None).has_same_directories());
        assert!(!record.has_mark(Mark::Outdated));
        assert!(begin(dir.path(), BootState::take_new_directories).has_same_directories());
        assert!(record.has_mark(Mark::Outdated));
    }

    #[test]
    fn the_last_saver_is_kept_for_one_boot() {
        let dir = tempfile::tempdir().unwrap();
        let savers = [None, Some(LastSaver::Command), None]
            .map(|saver| begin(dir.path(), |state, _| state.saver = saver.unwrap_or(state.saver)).saver);
        assert_eq!(savers, [LastSaver::Agent, LastSaver::Command, LastSaver::Command]);
        reboot(dir.path());
        assert_eq!(begin(dir.path(), |_, _| {}).saver, LastSaver::Agent);
    }
}
