//! The on-disk record of one attempt: what to start, what was started and how it ended. It is the source of truth for a
//! restarted agent.
//!
//! A record is a root-only directory `TASK.ATTEMPT` in the node's `jobs` directory, with these files:
//!
//! | file | written by | contents |
//! |---|---|---|
//! | `launch` | the agent, before it [claims the task](super::step) | what to start, and the boot in which the record was created |
//! | `lock` | | only its holder may start the program or declare that it will never start |
//! | `program` | the parent, before the program's first instruction | the program's PID |
//! | `away` | the agent, if the task [starts at a guest](super::away) | nothing |
//! | `stored-script` | the parent, if the [stored script](super::script) runs | nothing |
//! | `unwanted` | the agent, before it kills the program | a request to kill all processes; empty, or the result to record |
//! | `time-limit` | the agent, if the job is changed | the new time limit |
//! | `suspend` | the agent | a request to suspend the program, with its cause |
//! | `suspend-keeps` | the agent, before that request | whether the processes are kept, and whether they must be saved |
//! | `resume` | the agent | the number of the suspension that the parent of kept processes is to end |
//! | `time-counts` | the agent | nothing; the time limit runs on during the suspension |
//! | `not-suspended` | the parent | why it has refused that request |
//! | `checkpoint` | the parent | the saved program, or only its memory; it is locked while the processes are kept, and its mode holds marks |
//! | `periodic` | the parent | which of `periodic-first` and `periodic-second` is the latest periodic checkpoint, and the attempt's state then |
//! | `periodic-failure` | the parent | why the latest one has failed; `periodic-failure-unreported` marks that as news |
//! | `code`, `periodic-code` | the parent's helper | links to the copies of each checkpoint's code |
//! | `missing` | the parent | the path for which the attempt [waits](super::boot) |
//! | `temporary-files` | the agent, after a reboot | the checkpoint's [temporary files](super::temporary_files) at the end of the last boot |
//! | `temporary-files.latest` | a shutdown | their state in this boot, written as `.next` |
//! | `temporary-files.existed` | the agent, after a reboot | the entries that it has created or found, so that they are not created twice |
//! | `suspended` | the parent, while the program does not run | the times and usage so far |
//! | `status` | the parent; the agent for a dead parent | the result |
//! | `stdout.N`, `stderr.N` | the parent | [output](super::output) |
//! | `stdout.turns`, `stderr.turns` | the parent | the [order](super::output) of the two streams |
//! | `stdout.first`, `stderr.first` | the agent, for the [quota](super::quota) | offset of the first valid output |
//!
//! Beside the records, `code-UID` has the code of all checkpoints of a user, `last-boot` names the boot of the last agent,
//! `recreated-UID` lists the deleted temporary files that have come back for a user's tasks, and `boot`
//! names the boot to which the files `temporary-files.latest` belong, and what writes them.
//!
//! Space for `program` and `status` is reserved before anything is started, so that a full disk cannot lose either.
//!
//! A sync takes longer than a short task runs, so only the output and the status of a long attempt are synced, when it
//! ends. The death of a process loses no write. A power cut may lose or truncate any other file, so an attempt without a
//! status counts as lost in a later boot.
//!
//! Once the queue has the result of an attempt that left neither output nor processes, an empty file
//! `TASK.ATTEMPT.empty` replaces its record.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::queue::{AttemptEnd, OsBytes, TaskId};
use machine::procfs;
use machine::units::to_usize;
use rustix::fs::FlockOperation;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use transport::wire::stored;

use crate::if_exists;
use crate::launch::Launch;
use crate::step::RecordPhase;
use crate::tree;
use crate::usage::HomeUsage;

mod code;
mod periodic;
mod started;
mod steps;
mod suspension;
mod updates;

pub(crate) use code::{CheckpointKind, sweep_code_stores};
pub(crate) use periodic::{AttemptProgress, HEARTBEAT_INTERVAL};
pub use periodic::{PendingRollback, PeriodicCheckpoint};
pub use started::StartedProcess;
pub use suspension::{Keeping, SuspendedAttempt};
pub(crate) use updates::Mark;

/// A task record: the directory at a task's home that holds the state and output of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskRecord {
    dir: PathBuf,
}

/// The final status of an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinalStatus {
    /// The exit code, signal or other result.
    pub end: AttemptEnd,
    /// Number of output bytes that could not be stored.
    pub dropped_bytes: u64,
    /// Whether descendants of the program were still running when it ended.
    #[serde(default)]
    pub has_leftovers: bool,
    /// Whether the attempt has left neither output nor processes, so that the record holds only this status.
    #[serde(default)]
    pub leaves_nothing: bool,
    /// The resource usage that the job's parent has measured. Releases up to 162d9ef omit it.
    #[serde(default)]
    pub usage: Option<HomeUsage>,
}

impl FinalStatus {
    /// Returns the status of an attempt that dropped no output and left no process.
    pub(crate) fn from_end(end: AttemptEnd) -> FinalStatus {
        FinalStatus { end, dropped_bytes: 0, has_leftovers: false, leaves_nothing: false, usage: None }
    }
}

/// The state of an attempt according to its task record.
#[derive(Debug)]
pub enum RecordState {
    /// The attempt has no task record on this node's disk.
    Absent,
    /// The attempt has ended.
    Ended(FinalStatus),
    /// The job's parent process is alive and supervises this program. `None` means that it is still starting it.
    ParentAlive(Option<StartedProcess>),
    /// No parent process supervises the attempt, and none can start while this lock is held. Includes the program's
    /// identity if one was started.
    NoParent(Option<StartedProcess>, RecordLock),
    /// The attempt is saved in a checkpoint, or its processes are kept frozen, or both. Only the holder of this lock can have it resumed.
    Suspended(SuspendedAttempt, RecordLock),
    /// The attempt was prefetched and has not been started. Only the holder of this lock can have it started.
    Prefetched(RecordLock),
    /// The record is from an earlier boot, and may have lost the fact that the program was started.
    Interrupted(RecordLock),
}

impl RecordState {
    /// Returns the state without the process identity and the lock, as input for [`crate::step::next_action`].
    /// `reported_suspensions` is the number that the queue knows of.
    #[must_use]
    pub fn phase(&self, reported_suspensions: u32) -> RecordPhase {
        match self {
            RecordState::Suspended(suspended, _) => {
                RecordPhase::Suspended { is_reported: suspended.number <= reported_suspensions }
            }
            RecordState::Absent => RecordPhase::Missing,
            RecordState::Ended(status) => RecordPhase::Ended(status.end.clone()),
            RecordState::ParentAlive(None) => RecordPhase::Starting,
            RecordState::ParentAlive(Some(_)) => RecordPhase::Running,
            RecordState::NoParent(None, _) => RecordPhase::NotStarted,
            RecordState::Prefetched(_) => RecordPhase::Prefetched,
            RecordState::NoParent(Some(_), _) | RecordState::Interrupted(_) => RecordPhase::ParentDied,
        }
    }
}

/// The lock of a task record. Only its holder may start the program or declare that it will never start.
#[derive(Debug)]
pub struct RecordLock(File);

impl RecordLock {
    /// Returns the locked file. If it is sent to another process, the lock stays held all the way.
    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    /// Takes over a lock that another process has sent.
    pub(crate) fn from_passed_fd(fd: OwnedFd) -> RecordLock {
        RecordLock(fd.into())
    }
}

impl TaskRecord {
    /// Returns the record of an attempt, which may not exist on disk.
    #[must_use]
    pub fn for_attempt(jobs: &Path, task: TaskId, attempt: u32) -> TaskRecord {
        TaskRecord { dir: jobs.join(format!("{task}.{attempt}")) }
    }

    /// Returns the task record that is stored in `dir`.
    pub(crate) fn from_dir(dir: PathBuf) -> TaskRecord {
        TaskRecord { dir }
    }

    /// Returns the directory that holds the attempt's state and output.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the attempt number, or `None` for an incompletely written record.
    #[must_use]
    pub fn attempt(&self) -> Option<u32> {
        self.dir.extension()?.to_str()?.parse().ok()
    }

    /// Returns whether this is the empty file that has replaced a record.
    pub(crate) fn is_empty_marker(&self) -> bool {
        self.dir.extension().is_some_and(|extension| extension == EMPTY_MARKER_EXTENSION)
    }

    /// Returns whether the record was removed because the attempt had no output.
    #[must_use]
    pub fn was_empty(&self) -> bool {
        self.dir.with_added_extension(EMPTY_MARKER_EXTENSION).exists()
    }

    /// Replaces the record of an attempt that [leaves nothing](FinalStatus::leaves_nothing) with an empty file. The
    /// queue must have committed the result.
    ///
    /// # Errors
    /// Fails if the files cannot be renamed or removed.
    pub(crate) fn replace_with_empty_marker(&self) -> io::Result<()> {
        fs::rename(self.dir.join(LOCK_FILE), self.dir.with_added_extension(EMPTY_MARKER_EXTENSION))?;
        // A second parent that comes late must not find the directory without `program` and `status`.
        let old = self.dir.with_added_extension(REMOVED_EXTENSION);
        fs::rename(&self.dir, &old)?;
        remove_dir_if_exists(&old)
    }

    /// Lists the task records in the node's `jobs` directory and the empty files that replace them, each with its task.
    #[must_use]
    pub fn list(jobs: &Path) -> Vec<(TaskId, TaskRecord)> {
        let entries = fs::read_dir(jobs).into_iter().flatten().flatten();
        let records = entries.filter_map(|entry| {
            let name = entry.file_name();
            let (task, _) = name.to_str()?.split_once('.')?;
            Some((task.parse().ok()?, TaskRecord::from_dir(entry.path())))
        });
        records.collect()
    }

    /// Creates the record atomically, unless it exists. A record from another cluster's job with the same number is
    /// replaced. So is one from an earlier boot: the caller must know that the attempt was not claimed in that boot.
    /// A record that was never started is also replaced if it was prefetched and this one is not, or the job has changed.
    ///
    /// # Errors
    /// Fails if the record cannot be written.
    pub(crate) fn create(&self, launch: &Launch) -> io::Result<()> {
        match self.read_launch() {
            Ok(existing)
                if existing.submitted_unix_ms == launch.submitted_unix_ms && is_reliable(&existing) =>
            {
                let is_given_back = existing.is_prefetched
                    && !launch.is_prefetched
                    && matches!(self.inspect()?, RecordState::Prefetched(_));
                let is_outdated = (&existing.setting, existing.time_limit_ms)
                    != (&launch.setting, launch.time_limit_ms)
                    && matches!(self.inspect()?, RecordState::NoParent(None, _) | RecordState::Prefetched(_));
                if !is_given_back && !is_outdated {
                    return Ok(());
                }
            }
            // After an I/O error the record may exist and its program may be running, so do not replace it.
            Err(error) if is_read_failure(&error) => return Err(error),
            _ => {}
        }
        let new = self.dir.with_extension(format!("{}.new", launch.attempt));
        remove_dir_if_exists(&new)?;
        let build = || {
            DirBuilder::new().mode(0o700).create(&new)?;
            let bytes = launch.encode()?;
            write_new_file(&new.join(LAUNCH_FILE), &bytes)?;
            write_new_file(&new.join(LOCK_FILE), &[])?;
            for name in [STARTED_PROCESS_FILE, STATUS_FILE] {
                write_new_file(&new.join(name).with_extension(TEMP_EXTENSION), &[b' '; PREALLOCATED_BYTES])?;
            }
            if self.dir.try_exists()? {
                self.remove()?;
            }
            fs::rename(&new, &self.dir)
        };
        build().inspect_err(|_| {
            // Any remains are removed by the next try, or when the job is purged.
            let _ = remove_dir_if_exists(&new);
        })
    }

    /// Removes the task record from disk, including the attempt's output.
    ///
    /// # Errors
    /// Fails if the files cannot be removed.
    pub fn remove(&self) -> io::Result<()> {
        if self.is_empty_marker() {
            return fs::remove_file(&self.dir);
        }
        // Nothing else has its name.
        self.discard_task_directory();
        // Rename first, so that no reader mistakes partly removed output for the complete output.
        let old = self.dir.with_added_extension(REMOVED_EXTENSION);
        remove_dir_if_exists(&old)?;
        // If that fails, as on a full disk, the record is removed in place.
        remove_dir_if_exists(if fs::rename(&self.dir, &old).is_ok() { &old } else { &self.dir })
    }

    /// Determines the state of the attempt.
    ///
    /// # Errors
    /// Fails if the record cannot be read.
    pub fn inspect(&self) -> io::Result<RecordState> {
        // A read error must not be mistaken for a missing record.
        if !self.dir.try_exists()? {
            return Ok(RecordState::Absent);
        }
        if let Some(status) = self.status()? {
            return Ok(RecordState::Ended(status));
        }
        let Some(lock) = self.lock()? else {
            // The parent records a resumed program before it withdraws the suspension.
            let started = if self.suspended()?.is_none() { self.read_started_process()? } else { None };
            return Ok(RecordState::ParentAlive(started));
        };
        // The parent may have exited since the first check.
        if let Some(status) = self.status()? {
            return Ok(RecordState::Ended(status));
        }
        if let Some(suspended) = self.suspended()?.filter(|it| it.is_saved() || self.keeps_processes()) {
            return Ok(RecordState::Suspended(suspended, lock));
        }
        if let Some(started) = self.read_started_process()? {
            return Ok(RecordState::NoParent(Some(started), lock));
        }
        match self.read_launch() {
            Ok(launch) if is_reliable(&launch) && launch.is_prefetched => Ok(RecordState::Prefetched(lock)),
            Ok(launch) if is_reliable(&launch) => Ok(RecordState::NoParent(None, lock)),
            Err(error) if is_read_failure(&error) => Err(error),
            _ => Ok(RecordState::Interrupted(lock)),
        }
    }

    /// Takes the record's lock without blocking. Returns `None` if another process holds it.
    ///
    /// # Errors
    /// Fails if the lock file cannot be opened or locked.
    pub(crate) fn lock(&self) -> io::Result<Option<RecordLock>> {
        let path = self.dir.join(LOCK_FILE);
        let file = match File::open(&path) {
            // A power cut may have lost the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                File::options().create(true).append(true).open(&path)?
            }
            file => file?,
        };
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(RecordLock(file))),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether no process of the attempt is running. Descendants that outlive the program still write output, and
    /// `cancel` finds them through the record.
    pub(crate) fn has_no_process(&self) -> bool {
        let has_leftovers = || {
            self.status().ok().flatten().is_some_and(|status| status.has_leftovers)
                && matches!(self.read_started_process(), Ok(Some(started)) if tree::has_processes(&started))
        };
        let has_parent = matches!(self.lock(), Ok(None));
        !has_parent && !self.keeps_processes() && !has_leftovers()
    }

    /// Reads the record's `launch` file, which describes the program to start.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub(crate) fn read_launch(&self) -> io::Result<Launch> {
        stored::decode(&fs::read(self.dir.join(LAUNCH_FILE))?).map_err(io::Error::other)
    }

    /// Changes the environment in the `launch` file, for a program that has not been started.
    ///
    /// # Errors
    /// Fails if the file cannot be read or replaced.
    pub(crate) fn change_environment(
        &self,
        change: impl FnOnce(&mut Vec<(OsBytes, OsBytes)>),
    ) -> io::Result<()> {
        let mut launch = self.read_launch()?;
        change(&mut launch.setting.env);
        let bytes = launch.encode()?;
        let new = self.dir.join(LAUNCH_FILE).with_extension(TEMP_EXTENSION);
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        fs::rename(&new, self.dir.join(LAUNCH_FILE))
    }

    /// Reads the identity of the started process, if there is one.
    ///
    /// # Errors
    /// Fails if the file is unreadable.
    pub fn read_started_process(&self) -> io::Result<Option<StartedProcess>> {
        self.read_json(STARTED_PROCESS_FILE)
    }

    /// Reads the final status, if the attempt has ended.
    ///
    /// # Errors
    /// Fails if the file is unreadable.
    pub fn status(&self) -> io::Result<Option<FinalStatus>> {
        self.read_json(STATUS_FILE)
    }

    /// Records the process that is about to execute the program.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn write_started(&self, _lock: &RecordLock, started: &StartedProcess) -> io::Result<()> {
        self.write_json(STARTED_PROCESS_FILE, started)
    }

    /// Records that the attempt's memory is reserved at a guest, so that its program must not start here.
    pub(crate) fn mark_start_away(&self) -> io::Result<()> {
        if self.starts_away()? { Ok(()) } else { write_new_file(&self.dir.join(AWAY_FILE), &[]) }
    }

    pub(crate) fn starts_away(&self) -> io::Result<bool> {
        self.dir.join(AWAY_FILE).try_exists()
    }

    pub(crate) fn open_launch(&self) -> io::Result<File> {
        File::open(self.dir.join(LAUNCH_FILE))
    }

    /// Records that the attempt runs the stored script instead of its file.
    pub(crate) fn mark_stored_script_used(&self) -> io::Result<()> {
        write_new_file(&self.dir.join(STORED_SCRIPT_FILE), &[])
    }

    /// Returns whether the attempt runs the stored script instead of its file.
    pub(crate) fn is_stored_script_used(&self) -> io::Result<bool> {
        self.dir.join(STORED_SCRIPT_FILE).try_exists()
    }

    /// Makes the record of the started process survive a power cut.
    ///
    /// # Errors
    /// Fails if the disk cannot be written.
    pub(crate) fn sync_started(&self) -> io::Result<()> {
        self.sync_file(STARTED_PROCESS_FILE)
    }

    /// Makes the final status survive a power cut.
    ///
    /// # Errors
    /// Fails if the disk cannot be written.
    pub(crate) fn sync_status(&self) -> io::Result<()> {
        self.sync_file(STATUS_FILE)
    }

    /// Syncs a file, and the directory entries that lead to it.
    fn sync_file(&self, name: &str) -> io::Result<()> {
        [name, ".", ".."].into_iter().try_for_each(|name| File::open(self.dir.join(name))?.sync_all())
    }

    /// Records the final status.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn write_status(&self, _lock: &RecordLock, status: &FinalStatus) -> io::Result<()> {
        self.write_json(STATUS_FILE, status)?;
        self.remove_all_checkpoints();
        Ok(())
    }

    /// Records the path for which the attempt waits, or that it waits for none.
    pub(crate) fn set_missing_path(&self, path: Option<&str>) -> io::Result<()> {
        path.map_or_else(|| self.remove_if_exists(MISSING_FILE), |path| self.write_json(MISSING_FILE, &path))
    }

    /// Returns that path, and how long ago it was looked for.
    pub(crate) fn missing_path(&self) -> Option<(String, Duration)> {
        let written_at = fs::metadata(self.dir.join(MISSING_FILE)).ok()?.modified().ok()?;
        Some((self.read_json(MISSING_FILE).ok()??, written_at.elapsed().unwrap_or(Duration::MAX)))
    }

    /// Notifies the job's parent process that the program and all its descendants are being terminated.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn request_stop(&self) -> io::Result<()> {
        File::options().create(true).append(true).open(self.dir.join(STOP_REQUEST_FILE)).map(drop)
    }

    /// Like [`TaskRecord::request_stop`], and makes the parent record `end` instead of the program's status.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn request_stop_with_result(&self, end: &AttemptEnd) -> io::Result<()> {
        self.write_json(STOP_REQUEST_FILE, end)
    }

    /// Returns the attempt result that the agent passed to [`TaskRecord::request_stop_with_result`], if any.
    pub(crate) fn requested_attempt_end(&self) -> Option<AttemptEnd> {
        self.read_json(STOP_REQUEST_FILE).ok().flatten()
    }

    /// Replaces the time limit in the `launch` file, which the job's parent may have read already.
    pub(crate) fn change_time_limit(&self, limit_ms: Option<u64>) -> io::Result<()> {
        self.write_json(TIME_LIMIT_FILE, &limit_ms)
    }

    /// Returns the time limit, which may be none, if it has been changed.
    pub(crate) fn new_time_limit_ms(&self) -> Option<Option<u64>> {
        self.read_json(TIME_LIMIT_FILE).ok().flatten()
    }

    /// Returns whether termination of the attempt was requested.
    pub(crate) fn is_stop_requested(&self) -> bool {
        self.dir.join(STOP_REQUEST_FILE).exists()
    }

    /// Reads a file. One that a power cut has left incomplete counts as absent.
    fn read_json<T: DeserializeOwned>(&self, name: &str) -> io::Result<Option<T>> {
        Ok(if_exists(fs::read(self.dir.join(name)))?.and_then(|text| serde_json::from_slice(&text).ok()))
    }

    /// Writes `value` into the preallocated temporary file and renames that to `name`, so that the file is either
    /// complete or absent, even if this process dies.
    fn write_json<T: Serialize>(&self, name: &str, value: &T) -> io::Result<()> {
        fs::rename(self.write_temporary(name, value)?, self.dir.join(name))
    }

    /// Like [`TaskRecord::write_json`], so that the new content survives a power cut.
    fn write_json_durably<T: Serialize>(&self, name: &str, value: &T) -> io::Result<()> {
        let new = self.write_temporary(name, value)?;
        File::open(&new)?.sync_all()?;
        fs::rename(new, self.dir.join(name))?;
        self.sync_file(name)
    }

    /// Writes the temporary file of `name`, and returns its path.
    fn write_temporary<T: Serialize>(&self, name: &str, value: &T) -> io::Result<PathBuf> {
        let mut text = serde_json::to_vec(value)?;
        let new = self.dir.join(name).with_extension(TEMP_EXTENSION);
        let mut file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&new)?;
        // The file may have held a longer text.
        text.resize(text.len().max(PREALLOCATED_BYTES).max(to_usize(file.metadata()?.len())), b' ');
        file.write_all(&text).map(|()| new)
    }
}

fn write_new_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(bytes)
}

/// Returns whether the record with this `launch` file is certain to show a start of its program.
fn is_reliable(launch: &Launch) -> bool {
    launch.boot_id.as_ref().is_none_or(|boot_id| *boot_id == procfs::boot_id())
}

/// Returns whether an error leaves the content of a file unknown, unlike a file that is missing or corrupt.
fn is_read_failure(error: &io::Error) -> bool {
    error.raw_os_error().is_some() && error.kind() != io::ErrorKind::NotFound
}

fn remove_dir_if_exists(dir: &Path) -> io::Result<()> {
    if_exists(fs::remove_dir_all(dir)).map(drop)
}

const LAUNCH_FILE: &str = "launch";

const LOCK_FILE: &str = "lock";

const STARTED_PROCESS_FILE: &str = "program";

const STORED_SCRIPT_FILE: &str = "stored-script";

const AWAY_FILE: &str = "away";

const MISSING_FILE: &str = "missing";

const STATUS_FILE: &str = "status";

const STOP_REQUEST_FILE: &str = "unwanted";

const TIME_LIMIT_FILE: &str = "time-limit";

const TEMP_EXTENSION: &str = "new";

const REMOVED_EXTENSION: &str = "old";

const EMPTY_MARKER_EXTENSION: &str = "empty";

/// Disk space allocated in advance for a record's `program` and `status` files, more than a status with the longest
/// reason needs.
const PREALLOCATED_BYTES: usize = 8192;

#[cfg(test)]
mod released;
#[cfg(test)]
mod tests;
