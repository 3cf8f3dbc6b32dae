//! Takes the temporary files of suspended tasks through a reboot.
//!
//! They are saved again before it deletes them, and created as early as possible after it, because any user can take a free name.
//! If a boot ends in any other way, a lock that has been released may come back, so the restore asks first.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use itertools::Itertools;
use parking_lot::{Condvar, Mutex};

use crate::parent::suspend::helper_command;
use crate::record::{Mark, TaskRecord};
use boot::{BootState, LastSaver};
pub use programs::terminate_running_tasks;

mod boot;
mod programs;
mod shutdown;

/// A suspended task that has a checkpoint.
#[derive(Clone, Debug)]
struct Suspended {
    record: TaskRecord,
    uid: u32,
    /// The number of the suspension in its attempt.
    number: u32,
    unix_ms: u64,
}

impl Suspended {
    fn of(record: TaskRecord) -> Option<Suspended> {
        let ((uid, _), suspended) = (record.checkpoint_usage()?, record.suspended().ok()??);
        let (number, unix_ms) = (suspended.number, suspended.usage.ended_unix_ms);
        suspended.is_saved().then_some(Suspended { record, uid, number, unix_ms })
    }
}

/// Prepares the tasks in the directory of records for an agent. None may be resumed before this.
pub fn prepare_for_agent(records_dir: &Path) {
    boot::begin(records_dir, BootState::take_new_directories);
}

/// Creates the files that a reboot has deleted, when no agent may be running. The caller must also run [`save_at_shutdown`] or
/// [`leave_last_save_to_agent`] in this boot.
pub fn create_at_boot(records_dir: &Path) {
    boot::begin(records_dir, |state, _| state.saver = LastSaver::Command);
    keep(records_dir);
}

/// Withdraws the promise of [`create_at_boot`].
pub fn leave_last_save_to_agent(records_dir: &Path) {
    boot::begin(records_dir, |state, _| state.saver = LastSaver::Agent);
}

/// Saves the files again at the end of a boot, after the agent has exited. Returns whether the save is final for all tasks.
#[must_use]
pub fn save_at_shutdown(records_dir: &Path) -> bool {
    shutdown::save_all(records_dir, &boot::begin(records_dir, |_, _| {}))
}

/// Saves the files again for an agent whose machine shuts down, unless [`save_at_shutdown`] will follow.
pub fn save_before_agent_exits(records_dir: &Path) {
    let boot = boot::begin(records_dir, |_, _| {});
    if boot.saver == LastSaver::Agent {
        shutdown::save_all(records_dir, &boot);
    }
}

/// Creates the files that a reboot has deleted, and keeps cleaners from deleting them.
fn keep(records_dir: &Path) {
    let tasks = list_suspended(records_dir);
    // An outdated task may have given up a name that another user's task has taken since, so it comes after the others.
    let rank = |task: &Suspended| (!task.record.has_mark(Mark::Outdated), task.unix_ms);
    let waiting: Mutex<HashMap<PathBuf, _>> =
        Mutex::new(tasks.iter().map(|task| (task.record.dir().to_owned(), rank(task))).collect());
    let (progress, deadline) = (Condvar::new(), Instant::now() + TURN_WAIT_MAX);
    for_each_user(tasks, |_, tasks| {
        // The user's journal orders this with a resumption, so it needs no lock.
        for task @ Suspended { record, .. } in tasks {
            let own @ (is_current, _) = rank(task);
            let is_early = |all: &mut HashMap<_, _>| !is_current && all.values().any(|other| *other > own);
            progress.wait_while_until(&mut waiting.lock(), is_early, deadline);
            let helper = record.open_update().and_then(|update| reading_helper("keep", record, update));
            match helper.and_then(run).and_then(|report| Ok(serde_json::from_slice::<bool>(&report)?)) {
                Ok(is_late) => set_marks(is_late.then_some(task), Mark::Outdated, true),
                Err(error) => warn(record, "cannot restore its temporary files", &error),
            }
            waiting.lock().remove(record.dir());
            progress.notify_all();
        }
    });
}

/// Creates the files that a reboot has deleted, and keeps cleaners away from now on. At the first start in a boot it waits for the
/// files, so that they precede new jobs.
pub async fn start_keeping(records_dir: PathBuf, run_dir: &Path) {
    let (done, first) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        let mut done = Some(done);
        loop {
            let (records_dir, done) = (records_dir.clone(), done.take());
            // The runtime would wait for a blocking task at its end.
            thread::spawn(move || {
                keep(&records_dir);
                drop(done);
            });
            tokio::time::sleep(KEEP_INTERVAL).await;
        }
    });
    if File::create_new(run_dir.join(STARTED_FILE)).is_ok() {
        let _: Result<Result<(), _>, _> = tokio::time::timeout(FIRST_WAIT_MAX, first).await;
    }
}

/// Sets or clears a mark, durably.
fn set_marks<'a>(tasks: impl IntoIterator<Item = &'a Suspended>, mark: Mark, is_set: bool) {
    let warn =
        |task: &Suspended, error| warn(&task.record, "cannot note the state of its temporary files", &error);
    let mut changed = Vec::new();
    for task in tasks {
        match task.record.set_mark(mark, is_set) {
            Ok(is_changed) => changed.extend(is_changed.then_some(task)),
            Err(error) => warn(task, error),
        }
    }
    // In this order, one commit of the file system's journal covers all.
    for task in changed {
        task.record
            .open_checkpoint()
            .and_then(|file| file.sync_all())
            .unwrap_or_else(|error| warn(task, error));
    }
}

/// The newest comes first, because it decides the content of a file that several have.
fn list_suspended(records_dir: &Path) -> Vec<Suspended> {
    let all = TaskRecord::list(records_dir).into_iter().filter_map(|(_, record)| Suspended::of(record));
    all.sorted_by_key(|task| Reverse(task.unix_ms)).collect()
}

/// Gives each user a thread, because a user can stall the helper, as with a FUSE server.
fn for_each_user(tasks: Vec<Suspended>, work: impl Fn(u32, &[Suspended]) + Sync) {
    let work = &work;
    thread::scope(|scope| {
        for (uid, tasks) in tasks.into_iter().into_group_map_by(|task| task.uid) {
            if let Err(error) = thread::Builder::new().spawn_scoped(scope, move || work(uid, &tasks)) {
                tracing::warn!(%error, "cannot attend to the temporary files of user {uid}");
            }
        }
    });
}

/// Logs an error, unless the task has only been resumed or removed.
fn warn(record: &TaskRecord, failure: &str, error: &io::Error) {
    if error.kind() != io::ErrorKind::NotFound {
        tracing::warn!(%error, "{}: {failure}", record.dir().display());
    }
}

/// Returns the command of a helper that reads a task's checkpoint and `update`. A resumption removes the checkpoint first, so if
/// `update` is missing because of one, this fails.
fn reading_helper(work: &str, record: &TaskRecord, update: Option<File>) -> io::Result<Command> {
    let mut helper = helper_command(work, &record.read_launch()?);
    helper.arg("--existed").arg(record.existed_list());
    helper.stdin(record.open_checkpoint()?).stdout(update.map_or_else(Stdio::null, Stdio::from));
    Ok(helper)
}

/// Returns the helper's standard error.
fn run(mut helper: Command) -> io::Result<Vec<u8>> {
    let ended = helper.stderr(Stdio::piped()).output()?;
    let failure = || format!("{}: {}", ended.status, String::from_utf8_lossy(&ended.stderr).trim());
    if ended.status.success() { Ok(ended.stderr) } else { Err(io::Error::other(failure())) }
}

/// Marks in the run directory that an agent has started in this boot.
const STARTED_FILE: &str = "temporary-files-kept";

/// `relatime` lets a read renew an access time once a day.
const KEEP_INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// How long the tasks of one user wait for those of others, in all.
const TURN_WAIT_MAX: Duration = Duration::from_secs(5);

const FIRST_WAIT_MAX: Duration = Duration::from_secs(10);
