//! The files of a record that concern its suspension.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown, symlink};
use std::path::PathBuf;

use cluster::queue::{AttemptEnd, KeptTask, SuspendCause, UnusableCheckpoint};
use itertools::Itertools;
use machine::clock::unix_ms;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::{
    CheckpointKind, FinalStatus, LAUNCH_FILE, PendingRollback, RecordLock, STARTED_PROCESS_FILE,
    StartedProcess, TEMP_EXTENSION, TaskRecord,
};
use crate::if_exists;
use crate::usage::HomeUsage;

/// An attempt that is suspended. This is stored data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SuspendedAttempt {
    /// The number of the suspension in its attempt, from 1.
    pub number: u32,
    /// Why it was suspended.
    pub cause: SuspendCause,
    /// Why the last try to resume it has failed.
    pub resume_error: Option<String>,
    /// Set if that try has only lacked temporary files that the program may need. With it, the next try does without those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guesses_receipt: Option<String>,
    /// The part of its time limit that it has used.
    pub run_ms: u64,
    /// Whether it has got the signal that announces the time limit.
    pub is_warned: bool,
    /// Number of output bytes that could not be stored.
    pub dropped_bytes: u64,
    /// Its usage, from its start to the suspension.
    pub usage: HomeUsage,
    /// What only its frozen processes have.
    #[serde(default)]
    pub kept: KeptTask,
    /// Set if it was lost, and its checkpoint is the periodic one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<PendingRollback>,
}

/// Which suspensions keep the processes. Agents up to release 0.3.0 ask for none, and the processes are then killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Keeping {
    /// A program that cannot be saved keeps running.
    IfSaved,
    /// A program that cannot be saved loses only its memory, or is only stopped.
    Always,
    /// The program is only stopped, because its job cannot be saved.
    Unsaved,
}

impl SuspendedAttempt {
    pub(crate) fn is_saved(&self) -> bool {
        self.kept.unsaved_reason.is_none()
    }

    /// Returns the state after a failure to resume, which counts as another suspension.
    pub(crate) fn failed(self, reason: String, guesses_receipt: Option<String>) -> SuspendedAttempt {
        SuspendedAttempt { number: self.number + 1, resume_error: Some(reason), guesses_receipt, ..self }
    }

    /// Returns the status of this attempt if it ends without running again.
    pub(crate) fn ended(&self, end: AttemptEnd) -> FinalStatus {
        let usage = Some(HomeUsage { ended_unix_ms: unix_ms(), ..self.usage });
        FinalStatus { dropped_bytes: self.dropped_bytes, usage, ..FinalStatus::from_end(end) }
    }
}

impl TaskRecord {
    /// Asks the job's parent to suspend the program, unless an earlier request is unanswered.
    pub(crate) fn request_suspension(&self, cause: SuspendCause, keeping: Option<Keeping>) -> io::Result<()> {
        if self.suspend_request().is_some() {
            return Ok(());
        }
        self.write_json(KEEPING_FILE, &keeping)?;
        self.write_json(REQUEST_FILE, &cause)
    }

    pub(crate) fn requested_keeping(&self) -> Option<Keeping> {
        self.read_json(KEEPING_FILE).ok().flatten().flatten()
    }

    /// Returns whether the job's parent, or its helper, holds the checkpoint. In a suspended attempt, that means frozen
    /// processes.
    pub(crate) fn keeps_processes(&self) -> bool {
        let probe = |file: File| flock(&file, FlockOperation::NonBlockingLockShared);
        self.open_checkpoint().is_ok_and(|file| probe(file) == Err(Errno::WOULDBLOCK))
    }

    /// Returns the program of a suspended attempt whose processes are kept.
    #[must_use]
    pub fn kept_program(&self) -> Option<StartedProcess> {
        let is_kept = self.keeps_processes() && matches!(self.suspended(), Ok(Some(_)));
        is_kept.then(|| self.read_started_process().ok()?)?
    }

    /// Removes the checkpoint of an attempt that the queue has ended, unless a parent does that.
    pub fn remove_unused_checkpoint(&self) {
        if self.checkpoint_usage().is_some() && self.has_no_process() {
            self.remove_all_checkpoints();
        }
    }

    /// Asks the parent of kept processes to end the suspension with this number. It needs no free space.
    pub(crate) fn request_resumption(&self, number: u32) -> io::Result<()> {
        self.remove_if_exists(RESUME_FILE)?;
        symlink(number.to_string(), self.dir.join(RESUME_FILE))
    }

    pub(crate) fn is_resumption_requested(&self) -> bool {
        let requested =
            fs::read_link(self.dir.join(RESUME_FILE)).ok().and_then(|link| link.to_str()?.parse().ok());
        requested.is_some() && requested == self.suspended().ok().flatten().map(|suspended| suspended.number)
    }

    /// Tells the parent of kept processes whether the time limit runs on, and what it is.
    ///
    /// # Errors
    /// Fails if the record cannot be changed.
    pub fn set_time_rule(&self, counts: bool, limit_ms: Option<u64>) -> io::Result<()> {
        if !counts {
            return self.remove_if_exists(TIME_COUNTS_FILE);
        }
        self.change_time_limit(limit_ms)?;
        File::create(self.dir.join(TIME_COUNTS_FILE)).map(drop)
    }

    pub(crate) fn counts_suspended_time(&self) -> bool {
        self.dir.join(TIME_COUNTS_FILE).exists()
    }

    pub(crate) fn suspend_request(&self) -> Option<SuspendCause> {
        self.read_json(REQUEST_FILE).ok().flatten()
    }

    /// Turns the request into a refusal, which therefore needs no free space.
    pub(crate) fn refuse_suspension(&self, reason: &str) -> io::Result<()> {
        fs::rename(self.dir.join(REQUEST_FILE), self.dir.join(REFUSAL_FILE).with_extension(TEMP_EXTENSION))?;
        self.write_json(REFUSAL_FILE, &reason)
    }

    /// Returns why the job's parent has not suspended the program, until that is cleared.
    #[must_use]
    pub fn suspend_refusal(&self) -> Option<String> {
        self.read_json(REFUSAL_FILE).ok().flatten()
    }

    pub(crate) fn clear_refusal(&self) -> io::Result<()> {
        self.remove_if_exists(REFUSAL_FILE)
    }

    /// Creates an empty, locked checkpoint that counts towards the share of user `uid`, and reserves the space for the rest.
    pub(crate) fn create_checkpoint(&self, uid: u32) -> io::Result<File> {
        self.remove_checkpoint_files()?;
        // A resumption can then open it on a full disk.
        File::options().append(true).create(true).mode(0o600).open(self.recreated_list(uid))?;
        for name in [SUSPENDED_FILE, STARTED_PROCESS_FILE] {
            self.write_temporary(name, &())?;
        }
        self.create_locked(CHECKPOINT_FILE, uid)
    }

    fn create_locked(&self, name: &str, uid: u32) -> io::Result<File> {
        let file = self.create_owned(name, uid)?;
        flock(&file, FlockOperation::LockExclusive)?;
        Ok(file)
    }

    pub(super) fn create_owned(&self, name: &str, uid: u32) -> io::Result<File> {
        let file =
            File::options().read(true).write(true).create_new(true).mode(0o600).open(self.dir.join(name))?;
        fchown(&file, Some(uid), None).map(|()| file)
    }

    /// Creates the file that is to replace the checkpoint of kept processes.
    pub(crate) fn create_next_checkpoint(&self, uid: u32) -> io::Result<File> {
        self.remove_next_checkpoint()?;
        self.create_locked(NEXT_CHECKPOINT_FILE, uid)
    }

    /// Makes that file the checkpoint. Either survives a power cut, so the caller can sync the directory later.
    pub(crate) fn replace_checkpoint(&self) -> io::Result<()> {
        self.remove_updates()?;
        fs::rename(self.dir.join(NEXT_CHECKPOINT_FILE), self.checkpoint_path())
    }

    pub(crate) fn remove_next_checkpoint(&self) -> io::Result<()> {
        self.remove_if_exists(NEXT_CHECKPOINT_FILE)
    }

    /// Tells the parent of kept processes whether it may use its home's memory to renew the checkpoint.
    ///
    /// # Errors
    /// Fails if the record cannot be changed.
    pub fn allow_renewal(&self, is_allowed: bool) -> io::Result<()> {
        if is_allowed {
            File::create(self.dir.join(RENEW_FILE)).map(drop)
        } else {
            self.remove_if_exists(RENEW_FILE)
        }
    }

    pub(crate) fn is_renewal_allowed(&self) -> bool {
        self.dir.join(RENEW_FILE).exists()
    }

    pub(crate) fn set_unusable_checkpoint(&self, unusable: Option<&UnusableCheckpoint>) -> io::Result<()> {
        unusable.map_or_else(|| self.remove_if_exists(UNUSABLE_FILE), |it| self.write_json(UNUSABLE_FILE, it))
    }

    /// Returns why the checkpoint of kept processes could not be restored after a reboot.
    #[must_use]
    pub fn unusable_checkpoint(&self) -> Option<UnusableCheckpoint> {
        self.read_json(UNUSABLE_FILE).ok().flatten().filter(|_| self.keeps_processes())
    }

    pub(crate) fn open_checkpoint(&self) -> io::Result<File> {
        File::open(self.checkpoint_path())
    }

    pub(super) fn checkpoint_path(&self) -> PathBuf {
        self.dir.join(CHECKPOINT_FILE)
    }

    fn checkpoint_files(&self) -> impl Iterator<Item = fs::Metadata> {
        let paths = [self.checkpoint_path(), self.dir.join(NEXT_CHECKPOINT_FILE)].into_iter();
        paths.chain(self.periodic_paths()).flat_map(fs::metadata).unique_by(MetadataExt::ino)
    }

    /// Returns the user of the checkpoints and the space that they take without their code, if there is one.
    pub(crate) fn checkpoint_usage(&self) -> Option<(u32, u64)> {
        let files = self.checkpoint_files().map(|file| (file.uid(), file.blocks()));
        let (uid, blocks) = files.reduce(|(uid, sum), (_, blocks)| (uid, sum + blocks))?;
        Some((uid, (blocks + self.update_blocks()) * 512))
    }

    /// Returns a number that grows while a checkpoint is being written.
    #[must_use]
    pub fn written_checkpoint_bytes(&self) -> u64 {
        self.checkpoint_files().map(|file| file.len()).sum()
    }

    /// Removes the periodic checkpoint too.
    pub(crate) fn remove_all_checkpoints(&self) {
        if self.checkpoint_usage().is_some() {
            self.remove_checkpoint();
            if let Err(error) = self.remove_periodic_files() {
                tracing::warn!(%error, "{}: cannot remove the periodic checkpoint", self.dir.display());
            }
        }
    }

    pub(crate) fn remove_checkpoint(&self) {
        if let Err(error) = self.remove_checkpoint_files() {
            tracing::warn!(%error, "{}: cannot remove the checkpoint", self.dir.display());
        }
    }

    /// Makes all that a resumption needs survive a power cut, except the checkpoint's content.
    pub(crate) fn sync_launch(&self) -> io::Result<()> {
        self.sync_file(LAUNCH_FILE)
    }

    pub(crate) fn suspended(&self) -> io::Result<Option<SuspendedAttempt>> {
        self.read_json(SUSPENDED_FILE)
    }

    /// Records, durably, that the program cannot run before it is resumed.
    pub(crate) fn write_suspended(&self, _lock: &RecordLock, suspended: &SuspendedAttempt) -> io::Result<()> {
        self.remove_if_exists(REQUEST_FILE)?;
        self.write_json_durably(SUSPENDED_FILE, suspended)
    }

    pub(super) fn remove_suspended(&self) -> io::Result<()> {
        self.remove_if_exists(SUSPENDED_FILE)
    }

    /// Records, durably, that the checkpoint must never be restored again.
    pub(crate) fn clear_suspended(&self, _lock: &RecordLock) -> io::Result<()> {
        // The agent may have repeated its request just as the last one was answered.
        self.remove_if_exists(REQUEST_FILE)?;
        self.remove_if_exists(TIME_COUNTS_FILE)?;
        // The space is kept for a failure.
        fs::rename(
            self.dir.join(SUSPENDED_FILE),
            self.dir.join(SUSPENDED_FILE).with_extension(TEMP_EXTENSION),
        )?;
        File::open(&self.dir)?.sync_all()
    }

    fn remove_checkpoint_files(&self) -> io::Result<()> {
        let names = [CHECKPOINT_FILE, NEXT_CHECKPOINT_FILE, UNUSABLE_FILE, RENEW_FILE];
        names.into_iter().try_for_each(|name| self.remove_if_exists(name))?;
        self.remove_updates().and(self.remove_code(CheckpointKind::Suspension))
    }

    pub(super) fn remove_if_exists(&self, name: &str) -> io::Result<()> {
        if_exists(fs::remove_file(self.dir.join(name))).map(drop)
    }
}

const REQUEST_FILE: &str = "suspend";
const KEEPING_FILE: &str = "suspend-keeps";
const RESUME_FILE: &str = "resume";
const TIME_COUNTS_FILE: &str = "time-counts";
const REFUSAL_FILE: &str = "not-suspended";
const CHECKPOINT_FILE: &str = "checkpoint";
const NEXT_CHECKPOINT_FILE: &str = "checkpoint.next";
const UNUSABLE_FILE: &str = "checkpoint-unusable";
const RENEW_FILE: &str = "renew";
const SUSPENDED_FILE: &str = "suspended";

#[cfg(test)]
impl TaskRecord {
    pub(crate) fn suspended_for_test(records_dir: &std::path::Path, job: u64) -> TaskRecord {
        let record = TaskRecord { dir: records_dir.join(format!("{job}_0.0")) };
        fs::create_dir(&record.dir).unwrap();
        record.create_checkpoint(rustix::process::geteuid().as_raw()).unwrap();
        let suspended = SuspendedAttempt {
            number: 1,
            cause: SuspendCause::Request,
            resume_error: None,
            guesses_receipt: None,
            run_ms: 0,
            is_warned: false,
            dropped_bytes: 0,
            usage: HomeUsage::ending_now(0, Default::default()),
            kept: KeptTask::default(),
            rollback: None,
        };
        record.write_json(SUSPENDED_FILE, &suspended).unwrap();
        record
    }
}
