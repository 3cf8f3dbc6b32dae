//! Writes the [ledger](jobs::steps) of a job's steps, and lets them wait for each other's cores.
//!
//! No file stays open or locked, because that would keep the job from continuing by itself after a reboot.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use jobs::scratch::{self, task_directory};
use jobs::steps::{LEDGER_FILE, LINE_BYTES, REFUSAL_MODE_BIT, RUNNING_DIRECTORY, StepRecord};
use machine::clock::unix_ms;
use rustix::process::{Pid, test_kill_process};

use super::variable;
use crate::print_message;

/// The private directory of the job of this process.
#[derive(Debug)]
pub(super) struct Ledger(PathBuf);

/// A step that has its number and its cores.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) number: u32,
    pub(super) record: StepRecord,
    /// The ledger, and the file whose length is the number of the step's cores.
    place: Option<(Ledger, PathBuf)>,
}

impl Ledger {
    /// Returns `None` in a job that release 0.3.0 has started.
    pub(super) fn of_own_job() -> Option<Ledger> {
        Some(Ledger(task_directory(Path::new(&std::env::var_os(scratch::VARIABLE)?))?.to_owned()))
    }

    /// Makes the job fail, whatever its script exits with.
    pub(super) fn record_refusal(&self) -> io::Result<()> {
        fs::set_permissions(&self.0, Permissions::from_mode(0o700 | REFUSAL_MODE_BIT))
    }

    /// Returns the step's number if `needed` of the job's `total` cores are free, and then takes them.
    fn try_start(
        &self,
        record: &StepRecord,
        claim: &Path,
        needed: u64,
        total: u64,
    ) -> io::Result<Option<u32>> {
        let file = File::options().create(true).write(true).truncate(false).open(self.0.join(LEDGER_FILE))?;
        file.lock()?;
        if needed > 0 {
            if self.used_cores()? + needed > total {
                return Ok(None);
            }
            File::create(claim)?.set_len(needed)?;
        }
        let number = file.metadata()?.len() / LINE_BYTES as u64;
        file.write_all_at(&record.to_line(), number * LINE_BYTES as u64)?;
        u32::try_from(number).map(Some).map_err(io::Error::other)
    }

    fn used_cores(&self) -> io::Result<u64> {
        let directory = self.0.join(RUNNING_DIRECTORY);
        fs::create_dir_all(&directory)?;
        let is_alive = |entry: &fs::DirEntry| {
            let pid = entry.file_name().to_str().and_then(|name| Pid::from_raw(name.parse().ok()?));
            pid.is_some_and(|pid| pid != rustix::process::getpid() && test_kill_process(pid).is_ok())
        };
        Ok(fs::read_dir(directory)?
            .flatten()
            .filter(is_alive)
            .flat_map(|entry| entry.metadata())
            .map(|file| file.len())
            .sum())
    }
}

impl Entry {
    /// Waits until `needed` of the job's `total` cores are free, and adds the step. Without a ledger, as on a full disk, the step
    /// starts at once, and its number is this process's PID.
    pub(super) fn start(mut record: StepRecord, needed: u32, total: u32) -> Entry {
        let mut pause = POLL_INTERVAL_MIN;
        while let Some(ledger) = Ledger::of_own_job() {
            let claim = ledger.0.join(RUNNING_DIRECTORY).join(std::process::id().to_string());
            record.started_unix_ms = unix_ms();
            match ledger.try_start(&record, &claim, needed.into(), total.into()) {
                Ok(Some(number)) => return Entry { number, record, place: Some((ledger, claim)) },
                Ok(None) => {}
                Err(error) => {
                    print_message(
                        "srun",
                        &format!("warning: cannot record the step in {}: {error}", ledger.0.display()),
                    );
                    break;
                }
            }
            if pause == POLL_INTERVAL_MAX / 2 {
                let job = variable("SLURM_JOB_ID");
                print_message(
                    "srun",
                    &format!(
                        "Job {job} step creation temporarily disabled, retrying (Requested nodes are busy)"
                    ),
                );
            }
            sleep(pause);
            pause = POLL_INTERVAL_MAX.min(pause * 2);
        }
        Entry { number: std::process::id(), record, place: None }
    }

    /// Records the step's end, and frees its cores.
    pub(super) fn finish(&mut self) {
        let Some((ledger, claim)) = &self.place else { return };
        self.record.ended_unix_ms = unix_ms();
        // The step has run either way, and a claim ends with its process.
        let file = File::options().write(true).open(ledger.0.join(LEDGER_FILE));
        let _ = file.and_then(|file| {
            file.write_all_at(&self.record.to_line(), u64::from(self.number) * LINE_BYTES as u64)
        });
        let _ = fs::remove_file(claim);
    }
}

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(4);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(128);
