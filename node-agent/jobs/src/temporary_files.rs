//! Takes the temporary files of suspended tasks through a reboot.
//!
//! They are saved again before it deletes them, and created as early as possible after it, because any user can take a free name.

use std::cmp::Reverse;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use itertools::Itertools;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::parent::suspend::helper_command;
use crate::quota::check_checkpoint_size;
use crate::record::{Mark, TaskRecord};
pub use watcher::ChangeWatcher;

mod boot;
mod watcher;

/// A task whose checkpoint is all that exists of its program.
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
        Some(Suspended { record, uid, number: suspended.number, unix_ms: suspended.usage.ended_unix_ms })
    }
}

/// Creates the files that a reboot has deleted for the tasks in the directory of records, when no agent may be running.
pub fn create_at_boot(records_dir: &Path) {
    boot::begin(records_dir);
    mark_unwatched(records_dir);
    keep(records_dir);
}

/// Creates the files that a reboot has deleted, and keeps cleaners from deleting them.
fn keep(records_dir: &Path) {
    for_each_user(list_suspended(records_dir), |_, tasks| {
        // The user's journal orders this with a resumption, so it needs no lock.
        for Suspended { record, .. } in tasks {
            let helper = record.open_update().and_then(|update| reading_helper("keep", record, update));
            if let Err(error) = helper.and_then(run)
                && error.kind() != io::ErrorKind::NotFound
            {
                warn(record, "cannot restore its temporary files", &error);
            }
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

/// Makes a reboot hold the saved tasks, unless an agent compares their files before it.
fn mark_unwatched(records_dir: &Path) {
    let records = TaskRecord::list(records_dir).into_iter().map(|(_, record)| record);
    let saved: Vec<TaskRecord> = records.filter(|record| record.checkpoint_usage().is_some()).collect();
    let for_each = |work: fn(&TaskRecord) -> io::Result<()>| {
        for record in &saved {
            let failure = "cannot note that its temporary files are not watched";
            work(record).unwrap_or_else(|error| warn(record, failure, &error));
        }
    };
    // In this order, one commit of the file system's journal covers all.
    for_each(|record| record.set_mark(Mark::Behind, true).map(drop));
    for_each(|record| record.open_checkpoint()?.sync_all());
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

fn warn(record: &TaskRecord, failure: &str, error: &io::Error) {
    tracing::warn!(%error, "{}: {failure}", record.dir().display());
}

/// Returns the command of a helper that reads a task's checkpoint and `update`. A resumption removes the checkpoint first, so if
/// `update` is missing because of one, this fails.
fn reading_helper(work: &str, record: &TaskRecord, update: Option<File>) -> io::Result<Command> {
    let mut helper = helper_command(work, &record.read_launch()?);
    helper.arg("--existed").arg(record.existed_list());
    helper.stdin(record.open_checkpoint()?).stdout(update.map_or_else(Stdio::null, Stdio::from));
    Ok(helper)
}

fn run(mut helper: Command) -> io::Result<()> {
    let ended = helper.stderr(Stdio::piped()).output()?;
    let failure = || format!("{}: {}", ended.status, String::from_utf8_lossy(&ended.stderr).trim());
    if ended.status.success() { Ok(()) } else { Err(io::Error::other(failure())) }
}

fn save_again(Suspended { record, uid, number, .. }: &Suspended) -> io::Result<()> {
    // On the disk, an update beyond its user's share would take the space of others until it is refused.
    let mut output = File::from(memfd_create("update", MemfdFlags::CLOEXEC)?);
    record.open_update()?.map_or(Ok(0), |mut earlier| io::copy(&mut earlier, &mut output))?;
    run(reading_helper("update", record, Some(output.try_clone()?))?)?;
    record.store_update(*number, output, |bytes| check_checkpoint_size(record, *uid, bytes))
}

/// Marks in the run directory that an agent has started in this boot.
const STARTED_FILE: &str = "temporary-files-kept";

/// `relatime` lets a read renew an access time once a day.
const KEEP_INTERVAL: Duration = Duration::from_secs(6 * 3600);

const FIRST_WAIT_MAX: Duration = Duration::from_secs(10);
