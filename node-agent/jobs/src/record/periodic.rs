//! The files of a record that hold its periodic checkpoint.
//!
//! Two files take turns, and `periodic` names the one that is complete. After a loss, that becomes the checkpoint of a
//! suspension, so the attempt continues like any suspended one.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use checkpoint::description::Boot;
use cluster::queue::{AttemptEnd, KeptTask, SuspendCause};
use machine::clock::unix_ms;
use serde::{Deserialize, Serialize};

use super::{CheckpointKind, FinalStatus, RecordLock, SuspendedAttempt, TaskRecord};
use crate::usage::HomeUsage;

/// The state of an attempt at its latest periodic checkpoint. This is stored data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeriodicCheckpoint {
    /// Which of the two files it is.
    pub(crate) is_second_file: bool,
    /// The part of the time limit that had been used.
    pub(crate) run_ms: u64,
    pub(crate) dropped_bytes: u64,
    pub(crate) output_lengths: [u64; 2],
    /// The usage from the attempt's start to the checkpoint.
    pub usage: HomeUsage,
    /// How often the attempt has gone back to it.
    pub(crate) rollback_count: u32,
}

/// What a suspension must undo before the attempt continues from its periodic checkpoint. This is stored data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRollback {
    /// Why the attempt was lost.
    pub reason: String,
    /// When the checkpoint was taken.
    pub saved_unix_ms: u64,
    /// A time at which the processes were gone.
    pub(crate) gone_unix_ms: u64,
    pub(crate) output_lengths: [u64; 2],
}

/// How far an attempt has got.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AttemptProgress {
    pub(crate) suspensions: u32,
    pub(crate) run_ms: u64,
}

impl TaskRecord {
    /// Returns the latest periodic checkpoint, if the attempt would continue from it after a loss.
    #[must_use]
    pub fn periodic_checkpoint(&self) -> Option<PeriodicCheckpoint> {
        self.last_periodic().filter(|saved| saved.rollback_count < ROLLBACKS_MAX)
    }

    fn last_periodic(&self) -> Option<PeriodicCheckpoint> {
        self.read_json(PERIODIC_FILE).ok().flatten()
    }

    /// Creates the file of the next checkpoint. Also returns whether that is the second one.
    pub(crate) fn create_next_periodic(&self, uid: u32) -> io::Result<(File, bool)> {
        let is_second = self.remove_next_periodic()?;
        Ok((self.create_owned(CONTENT_FILES[usize::from(is_second)], uid)?, is_second))
    }

    /// Removes the file that is not the latest checkpoint, and returns whether that is the second one.
    pub(crate) fn remove_next_periodic(&self) -> io::Result<bool> {
        let last: Option<PeriodicCheckpoint> = self.read_json(PERIODIC_FILE)?;
        let is_second = last.is_some_and(|last| !last.is_second_file);
        self.remove_if_exists(CONTENT_FILES[usize::from(is_second)]).map(|()| is_second)
    }

    /// Durably makes a complete file the latest checkpoint.
    pub(crate) fn write_periodic(&self, saved: &PeriodicCheckpoint) -> io::Result<()> {
        self.write_json_durably(PERIODIC_FILE, saved)
    }

    /// Records the end of an attempt. One that is lost is suspended at its periodic checkpoint instead, if it has one.
    pub(crate) fn write_end(
        &self,
        lock: &RecordLock,
        status: &FinalStatus,
        progress: AttemptProgress,
    ) -> io::Result<()> {
        let (AttemptEnd::Lost { reason }, Some(saved), false) =
            (&status.end, self.periodic_checkpoint(), self.is_stop_requested())
        else {
            return self.write_status(lock, status);
        };
        // Until the end of this, the record must not claim that the checkpoint is another one.
        self.remove_suspended()?;
        self.remove_checkpoint();
        fs::hard_link(
            self.dir.join(CONTENT_FILES[usize::from(saved.is_second_file)]),
            self.checkpoint_path(),
        )?;
        let PeriodicCheckpoint { usage, output_lengths, dropped_bytes, .. } = saved;
        let suspended = SuspendedAttempt {
            number: progress.suspensions + 1,
            cause: SuspendCause::Loss,
            resume_error: None,
            guesses_receipt: None,
            run_ms: progress.run_ms.max(saved.run_ms),
            // The program has forgotten any signal.
            is_warned: false,
            dropped_bytes,
            usage: status.usage.unwrap_or(usage),
            kept: KeptTask::default(),
            rollback: Some(PendingRollback {
                reason: reason.clone(),
                saved_unix_ms: usage.ended_unix_ms,
                gone_unix_ms: self.last_possible_write_unix_ms(),
                output_lengths,
            }),
        };
        self.write_suspended(lock, &suspended)?;
        // On a full disk the count stays, which only allows one more try.
        let _ =
            self.write_periodic(&PeriodicCheckpoint { rollback_count: saved.rollback_count + 1, ..saved });
        Ok(())
    }

    /// Durably records that the attempt still runs.
    pub(crate) fn write_heartbeat(&self) -> io::Result<()> {
        self.write_json_durably(HEARTBEAT_FILE, &(Boot::current(), unix_ms()))
    }

    /// Returns a time after which the lost processes have not run. A power cut is only noticed after the boot.
    fn last_possible_write_unix_ms(&self) -> u64 {
        match self.read_json::<(Boot, u64)>(HEARTBEAT_FILE) {
            Ok(Some((boot, at_unix_ms))) if !boot.is_same(&Boot::current()) => {
                at_unix_ms + 2 * HEARTBEAT_INTERVAL.as_secs() * 1000
            }
            _ => unix_ms(),
        }
    }

    /// Records why the latest try has failed, or that it has not. Only the first failure in a row is reported.
    pub(crate) fn set_periodic_failure(&self, reason: Option<&str>) -> io::Result<()> {
        let Some(reason) = reason else { return self.remove_if_exists(FAILURE_FILE) };
        if self.periodic_failure().is_none() {
            File::create(self.dir.join(UNREPORTED_FILE))?;
        }
        self.write_json(FAILURE_FILE, &reason)
    }

    /// Returns why the latest periodic checkpoint has failed, if it has.
    #[must_use]
    pub fn periodic_failure(&self) -> Option<String> {
        self.read_json(FAILURE_FILE).ok().flatten()
    }

    /// Like [`TaskRecord::periodic_failure`], but only once.
    pub(crate) fn take_unreported_failure(&self) -> Option<String> {
        self.periodic_failure().filter(|_| fs::remove_file(self.dir.join(UNREPORTED_FILE)).is_ok())
    }

    pub(super) fn periodic_paths(&self) -> [PathBuf; 2] {
        CONTENT_FILES.map(|name| self.dir.join(name))
    }

    pub(super) fn remove_periodic_files(&self) -> io::Result<()> {
        [PERIODIC_FILE].into_iter().chain(CONTENT_FILES).try_for_each(|name| self.remove_if_exists(name))?;
        self.remove_code(CheckpointKind::Periodic)
    }
}

/// How often an attempt goes back to one checkpoint. A program that always causes its own loss must end.
const ROLLBACKS_MAX: u32 = 5;

pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

const HEARTBEAT_FILE: &str = "heartbeat";
const PERIODIC_FILE: &str = "periodic";
const CONTENT_FILES: [&str; 2] = ["periodic-first", "periodic-second"];
const FAILURE_FILE: &str = "periodic-failure";
const UNREPORTED_FILE: &str = "periodic-failure-unreported";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::RecordState;

    #[test]
    fn a_loss_suspends_an_attempt_at_its_last_complete_checkpoint_a_few_times() {
        let dir = tempfile::tempdir().unwrap();
        let (record, uid) =
            (TaskRecord::suspended_for_test(dir.path(), 1), rustix::process::geteuid().as_raw());
        let save = |bytes: u64| {
            let (file, is_second_file) = record.create_next_periodic(uid).unwrap();
            file.set_len(bytes).unwrap();
            let usage = HomeUsage::ending_now(0, Default::default());
            PeriodicCheckpoint {
                is_second_file,
                run_ms: 0,
                dropped_bytes: 0,
                output_lengths: [0; 2],
                usage,
                rollback_count: 0,
            }
        };
        for bytes in [1, 2] {
            record.write_periodic(&save(bytes)).unwrap();
        }
        save(3);
        let lost = FinalStatus::from_end(AttemptEnd::Lost { reason: String::new() });
        for suspensions in 0..=ROLLBACKS_MAX {
            let progress = AttemptProgress { suspensions, run_ms: 0 };
            record.write_end(&record.lock().unwrap().unwrap(), &lost, progress).unwrap();
            let number = record.suspended().unwrap().map(|suspended| suspended.number);
            let bytes = record.open_checkpoint().ok().map(|file| file.metadata().unwrap().len());
            assert_eq!(number.zip(bytes), (suspensions < ROLLBACKS_MAX).then_some((suspensions + 1, 2)));
        }
        assert!(matches!(record.inspect().unwrap(), RecordState::Ended(_)));
        assert_eq!(record.checkpoint_usage(), None);
    }
}
