//! What is on disk of one attempt: what to start, what was started, how it ended. It tells a restarted agent the truth.
//!
//! A directory `TASK.ATTEMPT` of the node's `jobs`, for root alone, with these files:
//!
//! | file | written by | says |
//! |---|---|---|
//! | `launch` | the agent, before it [asks for the task](super::step) | what to start |
//! | `lock` | | its holder alone may start the program or say that it never will |
//! | `program` | the parent, before the program's first instruction | its pid |
//! | `unwanted` | the agent, before it ends the program | nothing of it shall be left; empty, or the end to record |
//! | `status` | the parent; the agent for a dead parent | how it ended |
//! | `stdout.N`, `stderr.N` | the parent | [output](super::output) |
//! | `stdout.first`, `stderr.first` | the agent, for the [quota](super::quota) | where the valid output begins |
//!
//! Room for `program` and `status` is taken before anything is started, so that a disk that fills up loses neither.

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

/// The directory of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    dir: PathBuf,
}

/// How an attempt ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The exit code, the signal, or what else became of it.
    pub end: End,
    /// Output that could not be kept.
    pub dropped_bytes: u64,
    /// Whether descendants of the program were still running at that time.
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

/// How an attempt is.
#[derive(Debug)]
pub enum Look {
    /// There is no record of it.
    Absent,
    /// It is over.
    Ended(Status),
    /// Its parent lives. Without a program it is just starting it.
    Alive(Option<Started>),
    /// It has no parent, and gets none as long as this lock is held.
    Alone(Option<Started>, Lock),
}

impl Look {
    /// The same in one word.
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

/// The right to start the program, or to say that it never will be.
#[derive(Debug)]
pub struct Lock(#[expect(dead_code, reason = "it is held, not read")] File);

impl Record {
    /// Where the record of an attempt is, if there is one.
    #[must_use]
    pub fn of(jobs: &Path, task: TaskId, attempt: u32) -> Record {
        Record { dir: jobs.join(format!("{task}.{attempt}")) }
    }

    /// The record in this directory.
    #[must_use]
    pub fn at(dir: PathBuf) -> Record {
        Record { dir }
    }

    /// Where it is.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Of which attempt it is; `None` for one that was never finished.
    #[must_use]
    pub fn attempt(&self) -> Option<u32> {
        self.dir.extension()?.to_str()?.parse().ok()
    }

    /// All records of a node, with their tasks.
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

    /// Writes the record, whole or not at all, unless it is there. One of another cluster, which had a job of the same
    /// number, is replaced.
    ///
    /// # Errors
    /// When the disk does not take it.
    pub fn create(&self, launch: &Launch) -> io::Result<()> {
        match self.launch() {
            Ok(known) if known.submitted_unix_ms == launch.submitted_unix_ms => return Ok(()),
            // It may be there, and its program may run.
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
            // What is left is removed with the next try, or when the job is forgotten.
            let _ = remove(&new);
        })
    }

    /// Removes it, with the output.
    ///
    /// # Errors
    /// When the disk does not let go.
    pub fn remove(&self) -> io::Result<()> {
        // Renamed first, so that no reader finds a part of the output and takes it for all of it.
        let old = self.dir.with_added_extension("old");
        remove(&old)?;
        // If that fails, as on a full disk, the record is removed in place.
        remove(if fs::rename(&self.dir, &old).is_ok() { &old } else { &self.dir })
    }

    /// How the attempt is.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn look(&self) -> io::Result<Look> {
        // A disk that cannot be read has lost nothing yet.
        if !self.dir.try_exists()? {
            return Ok(Look::Absent);
        }
        if let Some(status) = self.read(STATUS)? {
            return Ok(Look::Ended(status));
        }
        match self.lock()? {
            None => Ok(Look::Alive(self.started()?)),
            // The parent may have ended since the first look.
            Some(lock) => match self.read(STATUS)? {
                Some(status) => Ok(Look::Ended(status)),
                None => Ok(Look::Alone(self.started()?, lock)),
            },
        }
    }

    /// Takes the lock, unless somebody has it.
    ///
    /// # Errors
    /// When there is none.
    pub fn lock(&self) -> io::Result<Option<Lock>> {
        let file = File::open(self.dir.join(LOCK))?;
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(Lock(file))),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// What is to be started.
    ///
    /// # Errors
    /// When the file is damaged.
    pub fn launch(&self) -> io::Result<Launch> {
        wire::decode(&fs::read(self.dir.join(LAUNCH))?).map_err(io::Error::other)
    }

    /// What was started, if anything.
    ///
    /// # Errors
    /// When the file is damaged.
    pub fn started(&self) -> io::Result<Option<Started>> {
        self.read(PROGRAM)
    }

    /// How it ended, if it has.
    ///
    /// # Errors
    /// When the file is damaged.
    pub fn status(&self) -> io::Result<Option<Status>> {
        self.read(STATUS)
    }

    /// Writes down what is about to become the program.
    ///
    /// # Errors
    /// When the disk does not take it.
    pub fn write_started(&self, _lock: &Lock, started: &Started) -> io::Result<()> {
        self.write(PROGRAM, started)
    }

    /// Writes down how it ended.
    ///
    /// # Errors
    /// When the disk does not take it.
    pub fn write_status(&self, _lock: &Lock, status: &Status) -> io::Result<()> {
        self.write(STATUS, status)
    }

    /// Tells the parent that the program is being ended, with all its descendants.
    ///
    /// # Errors
    /// When the disk does not take it.
    pub fn set_unwanted(&self) -> io::Result<()> {
        File::options().create(true).append(true).open(self.dir.join(UNWANTED)).map(drop)
    }

    /// Like [`Record::set_unwanted`], and makes the parent record `end` instead of the program's status.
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

    /// Whether somebody said so.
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

    /// Writes into the room that was taken, then gives it its name: it is there whole, also after a crash, or not.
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

/// What a status with the longest reason takes, and more.
const RESERVED_BYTES: usize = 8192;

#[cfg(test)]
mod tests;
