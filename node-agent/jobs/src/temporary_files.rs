//! Brings the temporary files of suspended tasks up to date before a reboot deletes them.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::thread::{self, JoinHandle};

use cluster::queue::TaskId;

use crate::parent::suspend::helper_command;
use crate::quota::check_checkpoint_size;
use crate::record::TaskRecord;

/// Marks the tasks in the directory of records that were suspended before this shutdown, and returns the thread that updates them.
#[must_use]
pub fn start_updates(records_dir: &Path, shutdown_unix_ms: u64) -> JoinHandle<()> {
    let mut by_user: HashMap<u32, Vec<TaskRecord>> = HashMap::new();
    let describe = |(_, record): (TaskId, TaskRecord)| {
        let (uid, _) = record.checkpoint_usage()?;
        Some((record.suspended().ok()??.usage.ended_unix_ms, uid, record))
    };
    let mut suspended: Vec<_> = TaskRecord::list(records_dir).into_iter().filter_map(describe).collect();
    // The update of a task from an earlier boot creates files, which those of this boot have never had.
    suspended.sort_by_key(|(unix_ms, ..)| Reverse(*unix_ms));
    // All are marked first, because the agent may exit before any is done.
    for (_, uid, record) in suspended.into_iter().filter(|(unix_ms, ..)| *unix_ms < shutdown_unix_ms) {
        match record.begin_update() {
            Ok(()) => by_user.entry(uid).or_default().push(record),
            Err(error) => warn(&record, &error),
        }
    }
    // A user can stall the helper, as with a FUSE server.
    thread::spawn(|| {
        thread::scope(|scope| {
            by_user.into_values().for_each(|records| _ = scope.spawn(move || update_each(&records)))
        });
    })
}

fn update_each(records: &[TaskRecord]) {
    records.iter().for_each(|record| update(record).unwrap_or_else(|error| warn(record, &error)));
}

fn warn(record: &TaskRecord, error: &io::Error) {
    tracing::warn!(%error, "{}: cannot save its temporary files again", record.dir().display());
}

fn update(record: &TaskRecord) -> io::Result<()> {
    let Some(lock) = record.lock()? else { return Ok(()) };
    let (launch, checkpoint) = (record.read_launch()?, record.open_checkpoint()?);
    let checkpoint_bytes = checkpoint.metadata()?.len();
    record.finish_update(&lock, |output: &File| {
        let mut command = helper_command("update", &launch);
        let ended = command.stdin(checkpoint).stdout(output.try_clone()?).stderr(Stdio::piped()).output()?;
        if !ended.status.success() {
            return Err(io::Error::other(format!(
                "{}: {}",
                ended.status,
                String::from_utf8_lossy(&ended.stderr).trim()
            )));
        }
        match output.metadata()?.len() {
            0 => Ok(()),
            bytes => check_checkpoint_size(record, launch.owner.uid, checkpoint_bytes + bytes),
        }
    })
}
