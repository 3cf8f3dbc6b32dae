//! Takes the temporary files of suspended tasks through a reboot.
//!
//! They are saved again before it deletes them, and created as early as possible after it, because any user can take a free name.

use std::cmp::Reverse;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use cluster::queue::TaskId;
use itertools::Itertools;

use crate::parent::suspend::helper_command;
use crate::quota::check_checkpoint_size;
use crate::record::TaskRecord;
pub use watcher::ChangeWatcher;

mod watcher;

/// Creates the files that a reboot has deleted for the tasks in the directory of records, and keeps cleaners from deleting them.
pub fn keep(records_dir: &Path) {
    for_each_user(list_suspended(records_dir, u64::MAX), keep_files_of, "cannot restore its temporary files");
}

/// Runs [`keep`] from now on. At the first start in a boot it waits for that, so that the files precede new jobs.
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

/// Marks the tasks in the directory of records that were suspended before this shutdown or have a change, and returns the thread that updates them.
#[must_use]
pub fn start_updates(records_dir: &Path, shutdown_unix_ms: u64) -> JoinHandle<()> {
    let mut suspended = list_suspended(records_dir, shutdown_unix_ms);
    // All are marked first, because the agent may exit before any is done.
    suspended.retain(|(_, record)| {
        record.begin_update().inspect_err(|error| warn(record, UPDATE_FAILURE, error)).is_ok()
    });
    thread::spawn(|| for_each_user(suspended, update, UPDATE_FAILURE))
}

/// Returns the tasks that were suspended before that time, or whose files have changed, with their users. The newest comes first,
/// because it decides the content of a file that several have.
fn list_suspended(records_dir: &Path, before_unix_ms: u64) -> Vec<(u32, TaskRecord)> {
    let describe = |(_, record): (TaskId, TaskRecord)| {
        let (uid, _) = record.checkpoint_usage()?;
        Some((record.suspended().ok()??.usage.ended_unix_ms, uid, record))
    };
    let all = TaskRecord::list(records_dir).into_iter().filter_map(describe);
    let earlier = all.filter(|(unix_ms, _, record)| *unix_ms < before_unix_ms || record.has_new_change());
    earlier.sorted_by_key(|(unix_ms, ..)| Reverse(*unix_ms)).map(|(_, uid, record)| (uid, record)).collect()
}

/// Gives each user a thread, because a user can stall the helper, as with a FUSE server.
fn for_each_user(tasks: Vec<(u32, TaskRecord)>, work: fn(&TaskRecord) -> io::Result<()>, failure: &str) {
    thread::scope(|scope| {
        for records in tasks.into_iter().into_group_map().into_values() {
            scope.spawn(move || {
                records
                    .iter()
                    .for_each(|record| work(record).unwrap_or_else(|error| warn(record, failure, &error)));
            });
        }
    });
}

fn warn(record: &TaskRecord, failure: &str, error: &io::Error) {
    tracing::warn!(%error, "{}: {failure}", record.dir().display());
}

/// The user's journal orders this with a resumption, so it needs no lock.
fn keep_files_of(record: &TaskRecord) -> io::Result<()> {
    reading_helper("keep", record)?.map_or(Ok(()), |mut helper| run(&mut helper))
}

/// Returns the command of a helper that reads a task's checkpoint and its update, unless the task has been resumed.
fn reading_helper(work: &str, record: &TaskRecord) -> io::Result<Option<Command>> {
    // A resumption removes the checkpoint before its update, so this order never finds the one without the other.
    let (launch, update) = (record.read_launch()?, record.open_update()?);
    let checkpoint = match record.open_checkpoint() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut helper = helper_command(work, &launch);
    helper.arg("--existed").arg(record.existed_list());
    helper.stdin(checkpoint).stdout(update.map_or_else(Stdio::null, Stdio::from));
    Ok(Some(helper))
}

fn run(helper: &mut Command) -> io::Result<()> {
    let ended = helper.stderr(Stdio::piped()).output()?;
    let failure = || format!("{}: {}", ended.status, String::from_utf8_lossy(&ended.stderr).trim());
    if ended.status.success() { Ok(()) } else { Err(io::Error::other(failure())) }
}

fn update(record: &TaskRecord) -> io::Result<()> {
    let Some(lock) = record.lock()? else { return Ok(()) };
    record.finish_update(&lock, |output| write_update(record, output))
}

fn write_update(record: &TaskRecord, output: &File) -> io::Result<()> {
    let (launch, checkpoint) = (record.read_launch()?, record.open_checkpoint()?);
    let checkpoint_bytes = checkpoint.metadata()?.len();
    run(helper_command("update", &launch)
        .arg("--existed")
        .arg(record.existed_list())
        .stdin(checkpoint)
        .stdout(output.try_clone()?))?;
    match output.metadata()?.len() {
        0 => Ok(()),
        bytes => check_checkpoint_size(record, launch.owner.uid, checkpoint_bytes + bytes),
    }
}

const UPDATE_FAILURE: &str = "cannot save its temporary files again";

/// Marks in the run directory that an agent has started in this boot.
const STARTED_FILE: &str = "temporary-files-kept";

/// `relatime` lets a read renew an access time once a day.
const KEEP_INTERVAL: Duration = Duration::from_secs(6 * 3600);

const FIRST_WAIT_MAX: Duration = Duration::from_secs(10);
