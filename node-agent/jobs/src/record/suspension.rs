//! The files of a record that concern its suspension.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use checkpoint::description::Boot;
use cluster::queue::{AttemptEnd, SuspendCause};
use machine::clock::unix_ms;
use serde::{Deserialize, Serialize};

use super::{FinalStatus, LAUNCH_FILE, RecordLock, STARTED_PROCESS_FILE, TEMP_EXTENSION, TaskRecord};
use crate::usage::HomeUsage;

/// An attempt that is saved in its record's checkpoint. This is stored data.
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
}

/// A change of a suspended attempt's temporary files. This is stored data.
#[derive(Debug, Serialize, Deserialize)]
struct Change {
    /// The [number](SuspendedAttempt::number) of the suspension, which may have ended while its files were compared.
    suspension: u32,
    boot: Boot,
}

impl SuspendedAttempt {
    /// Returns the status of this attempt if it ends without running again.
    pub(crate) fn ended(&self, end: AttemptEnd) -> FinalStatus {
        let usage = Some(HomeUsage { ended_unix_ms: unix_ms(), ..self.usage });
        FinalStatus { dropped_bytes: self.dropped_bytes, usage, ..FinalStatus::from_end(end) }
    }
}

impl TaskRecord {
    /// Asks the job's parent to suspend the program, unless an earlier request is unanswered.
    pub(crate) fn request_suspension(&self, cause: SuspendCause) -> io::Result<()> {
        if self.suspend_request().is_some() { Ok(()) } else { self.write_json(REQUEST_FILE, &cause) }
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

    /// Creates an empty checkpoint that counts towards the share of user `uid`, and reserves the space for the rest.
    pub(crate) fn create_checkpoint(&self, uid: u32) -> io::Result<File> {
        self.remove_checkpoint_files()?;
        // A resumption can then open it on a full disk.
        File::options().append(true).create(true).mode(0o600).open(self.recreated_list(uid))?;
        for name in [SUSPENDED_FILE, STARTED_PROCESS_FILE] {
            self.write_temporary(name, &())?;
        }
        let file =
            File::options().write(true).create_new(true).mode(0o600).open(self.dir.join(CHECKPOINT_FILE))?;
        fchown(&file, Some(uid), None)?;
        Ok(file)
    }

    pub(crate) fn open_checkpoint(&self) -> io::Result<File> {
        File::open(self.dir.join(CHECKPOINT_FILE))
    }

    /// Opens the later state of the checkpoint's temporary files, if there is one.
    pub(crate) fn open_update(&self) -> io::Result<Option<File>> {
        match File::open(self.dir.join(UPDATE_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Returns the path of the list of temporary entries that have existed in this boot.
    pub(crate) fn existed_list(&self) -> PathBuf {
        self.dir.join(EXISTED_FILE)
    }

    /// Returns the path of the list of deleted temporary files that have come back for any task of a user.
    pub(crate) fn recreated_list(&self, uid: u32) -> PathBuf {
        self.dir.with_file_name(format!("recreated-{uid}"))
    }

    /// Records, durably, that the temporary files of that suspension are no longer as they were saved.
    pub(crate) fn note_change(&self, suspension: u32) -> io::Result<()> {
        // A change from an earlier boot is lost for good.
        if self.noted_change().is_some() {
            return Ok(());
        }
        let noted = self.write_json(CHANGE_FILE, &Change { suspension, boot: Boot::current() });
        noted.and_then(|()| self.sync_file(CHANGE_FILE)).or_else(|_| {
            self.note_missed_update()?;
            self.sync_file(CHECKPOINT_FILE)
        })
    }

    /// Returns whether a boot has ended between a change of the temporary files and their next update.
    pub(crate) fn has_lost_a_change(&self) -> bool {
        self.noted_change().is_some_and(|boot| !boot.is_same(&Boot::current()))
    }

    /// Returns whether a change in this boot waits for the next update.
    pub(crate) fn has_new_change(&self) -> bool {
        self.noted_change().is_some_and(|boot| boot.is_same(&Boot::current()))
    }

    /// Returns the boot of the first change in the present suspension that no update has saved.
    fn noted_change(&self) -> Option<Boot> {
        let Change { suspension, boot } = self.read_json(CHANGE_FILE).ok()??;
        (self.suspended().ok()??.number == suspension).then_some(boot)
    }

    fn note_missed_update(&self) -> io::Result<()> {
        fs::set_permissions(self.dir.join(CHECKPOINT_FILE), Permissions::from_mode(MISSED_UPDATE_MODE))
    }

    /// Records that an update is due, which needs no free space.
    pub(crate) fn begin_update(&self) -> io::Result<()> {
        // A refresh that is under way must not replace this update.
        let _ = self.remove_if_exists(REFRESH_FILE);
        let new = self.dir.join(NEW_UPDATE_FILE);
        let create = || File::options().write(true).create(true).truncate(true).mode(0o600).open(&new);
        // What an unfinished one has missed is gone by now.
        let (was_unfinished, created) = (new.exists(), create());
        if was_unfinished || created.is_err() {
            self.note_missed_update()?;
        }
        created.map(drop)
    }

    pub(crate) fn has_unfinished_update(&self) -> bool {
        let checkpoint = fs::metadata(self.dir.join(CHECKPOINT_FILE));
        self.dir.join(NEW_UPDATE_FILE).exists()
            || checkpoint.is_ok_and(|file| file.mode() & 0o777 == MISSED_UPDATE_MODE)
    }

    /// Lets `change` work on a copy of the last update, which then durably replaces it unless it is empty.
    pub(crate) fn finish_update(
        &self,
        _lock: &RecordLock,
        change: impl FnOnce(&File) -> io::Result<()>,
    ) -> io::Result<()> {
        let new = self.dir.join(NEW_UPDATE_FILE);
        self.replace_update(File::options().read(true).write(true).open(&new)?, &new, change)
    }

    /// Like [`TaskRecord::finish_update`], but without the lock, which a resumption may need. The end of that suspension and a
    /// shutdown both remove the new file, so that it replaces nothing.
    pub(crate) fn refresh_update(
        &self,
        suspension: u32,
        change: impl FnOnce(&File) -> io::Result<()>,
    ) -> io::Result<()> {
        let new = self.dir.join(REFRESH_FILE);
        self.remove_if_exists(REFRESH_FILE)?;
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&new)?;
        let replaced = match self.suspended()? {
            Some(suspended) if suspended.number == suspension => self.replace_update(file, &new, change),
            _ => Err(io::ErrorKind::NotFound.into()),
        };
        replaced.and(self.remove_if_exists(REFRESH_FILE))
    }

    fn replace_update(
        &self,
        mut file: File,
        new: &Path,
        change: impl FnOnce(&File) -> io::Result<()>,
    ) -> io::Result<()> {
        let copied = self.open_update()?.map_or(Ok(0), |mut last| io::copy(&mut last, &mut file));
        copied.and_then(|_| change(&file)).or_else(|error| file.set_len(0).and(Err(error)))?;
        if file.metadata()?.len() == 0 {
            fs::remove_file(new)?;
        } else {
            file.sync_all()?;
            fs::rename(new, self.dir.join(UPDATE_FILE))?;
            self.sync_file(UPDATE_FILE)?;
        }
        if self.has_lost_a_change() { Ok(()) } else { self.remove_if_exists(CHANGE_FILE) }
    }

    /// Returns the user of the checkpoint and the space that it takes, if there is one.
    pub(crate) fn checkpoint_usage(&self) -> Option<(u32, u64)> {
        let file = fs::metadata(self.dir.join(CHECKPOINT_FILE)).ok()?;
        let update_blocks = fs::metadata(self.dir.join(UPDATE_FILE)).map_or(0, |update| update.blocks());
        Some((file.uid(), (file.blocks() + update_blocks) * 512))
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

    /// Records, durably, that the checkpoint is all that exists of the program.
    pub(crate) fn write_suspended(&self, _lock: &RecordLock, suspended: &SuspendedAttempt) -> io::Result<()> {
        self.remove_if_exists(REQUEST_FILE)?;
        let new = self.write_temporary(SUSPENDED_FILE, suspended)?;
        File::open(&new)?.sync_all()?;
        fs::rename(new, self.dir.join(SUSPENDED_FILE))?;
        self.sync_file(SUSPENDED_FILE)
    }

    /// Records, durably, that the checkpoint must never be restored again.
    pub(crate) fn clear_suspended(&self, _lock: &RecordLock) -> io::Result<()> {
        // The space is kept for a failure.
        fs::rename(
            self.dir.join(SUSPENDED_FILE),
            self.dir.join(SUSPENDED_FILE).with_extension(TEMP_EXTENSION),
        )?;
        File::open(&self.dir)?.sync_all()
    }

    fn remove_checkpoint_files(&self) -> io::Result<()> {
        [CHECKPOINT_FILE, REFRESH_FILE, UPDATE_FILE, NEW_UPDATE_FILE, EXISTED_FILE, CHANGE_FILE]
            .into_iter()
            .try_for_each(|name| self.remove_if_exists(name))
    }

    fn remove_if_exists(&self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

const REQUEST_FILE: &str = "suspend";
const REFUSAL_FILE: &str = "not-suspended";
const CHECKPOINT_FILE: &str = "checkpoint";
const UPDATE_FILE: &str = "temporary-files";
const NEW_UPDATE_FILE: &str = "temporary-files.due";
const EXISTED_FILE: &str = "temporary-files.existed";
const REFRESH_FILE: &str = "temporary-files.refresh";
const CHANGE_FILE: &str = "temporary-files.changed";
const SUSPENDED_FILE: &str = "suspended";

/// The mode of a checkpoint that has missed an update. Unlike another file, this mark needs no free inode.
const MISSED_UPDATE_MODE: u32 = 0o400;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refresh_replaces_nothing_after_a_resumption_or_a_shutdown() {
        let interruptions: [fn(&TaskRecord); 3] =
            [|_| {}, TaskRecord::remove_checkpoint, |record| record.begin_update().unwrap()];
        let are_replaced = interruptions.map(|interrupt| {
            let dir = tempfile::tempdir().unwrap();
            let record = suspended_record(dir.path());
            record.note_change(1).unwrap();
            let refreshed = record.refresh_update(1, |file| {
                interrupt(&record);
                file.set_len(1)
            });
            assert_eq!(refreshed.is_ok(), record.open_update().unwrap().is_some());
            (refreshed.is_ok(), record.noted_change().is_some())
        });
        assert_eq!(are_replaced, [(true, false), (false, false), (false, true)]);
    }

    fn suspended_record(records_dir: &Path) -> TaskRecord {
        let record = TaskRecord { dir: records_dir.join("1_0.0") };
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
        };
        record.write_json(SUSPENDED_FILE, &suspended).unwrap();
        record
    }

    #[test]
    fn an_update_that_cannot_begin_or_is_begun_twice_stays_unfinished() {
        for (is_blocked, begin_count, expected) in [(false, 1, false), (false, 2, true), (true, 1, true)] {
            let dir = tempfile::tempdir().unwrap();
            let record = suspended_record(dir.path());
            let new = record.dir.join(NEW_UPDATE_FILE);
            if is_blocked {
                std::os::unix::fs::symlink("missing/file", &new).unwrap();
            }
            (0..begin_count).for_each(|_| assert_eq!(record.begin_update().is_err(), is_blocked));
            fs::remove_file(new).unwrap();
            assert_eq!(record.has_unfinished_update(), expected);
        }
    }
}
