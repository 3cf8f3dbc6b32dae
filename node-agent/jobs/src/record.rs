//! The on-disk record of one attempt: what to start, what was started and how it ended. It is the source of truth for a
//! restarted agent.
//!
//! A record is a root-only directory `TASK.ATTEMPT` in the node's `jobs` directory, with these files:
//!
//! | file | written by | contents |
//! |---|---|---|
//! | `launch` | the agent, before it [claims the task](super::step) | what to start |
//! | `lock` | | only its holder may start the program or declare that it will never start |
//! | `program` | the parent, before the program's first instruction | the program's PID |
//! | `unwanted` | the agent, before it kills the program | a request to kill all processes; empty, or the result to record |
//! | `status` | the parent; the agent for a dead parent | the result |
//! | `stdout.N`, `stderr.N` | the parent | [output](super::output) |
//! | `stdout.first`, `stderr.first` | the agent, for the [quota](super::quota) | offset of the first valid output |
//!
//! Space for `program` and `status` is reserved before anything is started, so that a full disk cannot lose either.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use cluster::queue::{End, TaskId};
use rustix::fs::FlockOperation;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use transport::wire;

use crate::launch::Launch;
use crate::step::Recorded;

mod started;

pub use started::Started;

/// The on-disk record directory of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    dir: PathBuf,
}

/// The final status of an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The exit code, signal or other result.
    pub end: End,
    /// Number of output bytes that could not be stored.
    pub dropped_bytes: u64,
    /// Whether descendants of the program were still running when it ended.
    #[serde(default)]
    pub has_leftovers: bool,
}

impl Status {
    /// Returns the status of an attempt that dropped no output and left no process.
    #[must_use]
    pub fn plain(end: End) -> Status {
        Status { end, dropped_bytes: 0, has_leftovers: false }
    }
}

/// The state of an attempt according to its record.
#[derive(Debug)]
pub enum Look {
    /// The record does not exist.
    Absent,
    /// The attempt has ended.
    Ended(Status),
    /// The parent is alive. `None` means that it is still starting the program.
    Alive(Option<Started>),
    /// There is no parent, and none can start while this lock is held.
    Alone(Option<Started>, Lock),
}

impl Look {
    /// Returns the state without the attached data, as input for the decision table.
    #[must_use]
    pub fn seen(&self) -> Recorded {
        match self {
            Look::Absent => Recorded::Nothing,
            Look::Ended(status) => Recorded::Over(status.end.clone()),
            Look::Alive(None) => Recorded::Begins,
            Look::Alive(Some(_)) => Recorded::Runs,
            Look::Alone(None, _) => Recorded::Prepared,
            Look::Alone(Some(_), _) => Recorded::Orphan,
        }
    }
}

/// The record's lock. Only its holder may start the program or declare that it will never start.
#[derive(Debug)]
pub struct Lock(#[expect(dead_code, reason = "the file is held only for its lock")] File);

impl Record {
    /// Returns the record of an attempt, which may not exist on disk.
    #[must_use]
    pub fn of(jobs: &Path, task: TaskId, attempt: u32) -> Record {
        Record { dir: jobs.join(format!("{task}.{attempt}")) }
    }

    /// Returns the record in this directory.
    #[must_use]
    pub fn at(dir: PathBuf) -> Record {
        Record { dir }
    }

    /// Returns the record's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the attempt number, or `None` for an incompletely written record.
    #[must_use]
    pub fn attempt(&self) -> Option<u32> {
        self.dir.extension()?.to_str()?.parse().ok()
    }

    /// Lists all records of a node, with their tasks.
    #[must_use]
    pub fn all(jobs: &Path) -> Vec<(TaskId, Record)> {
        let entries = fs::read_dir(jobs).into_iter().flatten().flatten();
        let records = entries.filter_map(|entry| {
            let name = entry.file_name();
            let (task, _) = name.to_str()?.split_once('.')?;
            Some((task.parse().ok()?, Record::at(entry.path())))
        });
        records.collect()
    }

    /// Creates the record atomically, unless it exists. A record from another cluster's job with the same number is
    /// replaced.
    ///
    /// # Errors
    /// Fails if the record cannot be written.
    pub fn create(&self, launch: &Launch) -> io::Result<()> {
        match self.launch() {
            Ok(known) if known.submitted_unix_ms == launch.submitted_unix_ms => return Ok(()),
            // After an I/O error the record may exist and its program may be running, so do not replace it.
            Err(error) if error.raw_os_error().is_some() && error.kind() != io::ErrorKind::NotFound => {
                return Err(error);
            }
            _ => {}
        }
        let new = self.dir.with_extension(format!("{}.new", launch.attempt));
        remove(&new)?;
        let made = || {
            DirBuilder::new().mode(0o700).create(&new)?;
            let mut bytes = Vec::new();
            wire::encode(launch, &mut bytes).map_err(io::Error::other)?;
            write(&new.join(LAUNCH), &bytes)?;
            write(&new.join(LOCK), &[])?;
            write(&new.join(PROGRAM).with_extension(NEW), &[b' '; RESERVED_BYTES])?;
            write(&new.join(STATUS).with_extension(NEW), &[b' '; RESERVED_BYTES])?;
            sync(&new)?;
            self.remove()?;
            fs::rename(&new, &self.dir)?;
            sync(self.dir.parent().unwrap_or(Path::new("/")))
        };
        made().inspect_err(|_| {
            // Any remains are removed by the next try, or when the job is purged.
            let _ = remove(&new);
        })
    }

    /// Removes the record, including the output.
    ///
    /// # Errors
    /// Fails if the files cannot be removed.
    pub fn remove(&self) -> io::Result<()> {
        // Rename first, so that no reader mistakes partly removed output for the complete output.
        let old = self.dir.with_added_extension("old");
        remove(&old)?;
        // If that fails, as on a full disk, the record is removed in place.
        remove(if fs::rename(&self.dir, &old).is_ok() { &old } else { &self.dir })
    }

    /// Determines the state of the attempt.
    ///
    /// # Errors
    /// Fails if the record cannot be read.
    pub fn look(&self) -> io::Result<Look> {
        // A read error must not be mistaken for a missing record.
        if !self.dir.try_exists()? {
            return Ok(Look::Absent);
        }
        if let Some(status) = self.read(STATUS)? {
            return Ok(Look::Ended(status));
        }
        match self.lock()? {
            None => Ok(Look::Alive(self.started()?)),
            // The parent may have exited since the first check.
            Some(lock) => match self.read(STATUS)? {
                Some(status) => Ok(Look::Ended(status)),
                None => Ok(Look::Alone(self.started()?, lock)),
            },
        }
    }

    /// Takes the lock. Returns `None` if another process holds it.
    ///
    /// # Errors
    /// Fails if the lock file cannot be opened or locked.
    pub fn lock(&self) -> io::Result<Option<Lock>> {
        let file = File::open(self.dir.join(LOCK))?;
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(Lock(file))),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads the launch description.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn launch(&self) -> io::Result<Launch> {
        wire::decode(&fs::read(self.dir.join(LAUNCH))?).map_err(io::Error::other)
    }

    /// Reads the identity of the started process, if there is one.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn started(&self) -> io::Result<Option<Started>> {
        self.read(PROGRAM)
    }

    /// Reads the final status, if the attempt has ended.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn status(&self) -> io::Result<Option<Status>> {
        self.read(STATUS)
    }

    /// Records the process that is about to execute the program.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_started(&self, _lock: &Lock, started: &Started) -> io::Result<()> {
        self.write(PROGRAM, started)
    }

    /// Records the final status.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_status(&self, _lock: &Lock, status: &Status) -> io::Result<()> {
        self.write(STATUS, status)
    }

    /// Notifies the parent that the program and all its descendants are being terminated.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set_unwanted(&self) -> io::Result<()> {
        File::options().create(true).append(true).open(self.dir.join(UNWANTED)).map(drop)
    }

    /// Like [`Record::request_stop`], and makes the parent record `end` instead of the program's status.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn impose_end(&self, end: &End) -> io::Result<()> {
        self.write(UNWANTED, end)
    }

    /// Returns the end that was passed to [`Record::impose_end`], if any.
    #[must_use]
    pub fn imposed_end(&self) -> Option<End> {
        self.read(UNWANTED).ok().flatten()
    }

    /// Returns whether termination of the attempt was requested.
    #[must_use]
    pub fn is_unwanted(&self) -> bool {
        self.dir.join(UNWANTED).exists()
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> io::Result<Option<T>> {
        match fs::read(self.dir.join(name)) {
            Ok(text) => serde_json::from_slice(&text).map(Some).map_err(Into::into),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes into the reserved space and renames the file, so that it is either complete or absent, even after a
    /// crash.
    fn write<T: Serialize>(&self, name: &str, value: &T) -> io::Result<()> {
        let mut text = serde_json::to_vec(value)?;
        text.resize(text.len().max(RESERVED_BYTES), b' ');
        let new = self.dir.join(name).with_extension(NEW);
        let mut file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&new)?;
        file.write_all(&text)?;
        file.sync_all()?;
        fs::rename(&new, self.dir.join(name))?;
        sync(&self.dir)
    }
}

fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

const LAUNCH: &str = "launch";

const LOCK: &str = "lock";

const PROGRAM: &str = "program";

const STATUS: &str = "status";

const UNWANTED: &str = "unwanted";

const NEW: &str = "new";

/// Space reserved for each file, more than a status with the longest reason needs.
const RESERVED_BYTES: usize = 8192;

#[cfg(test)]
mod tests;
