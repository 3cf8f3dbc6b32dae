//! The Raft log on disk: one redb file, with one durable transaction per batch.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::{io, panic};

use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use rustix::fs::{Advice, fadvise};
use thiserror::Error;
use transport::wire;

use super::rows::{Batch, Disk, Entry, Hard, Saved};

/// A server's on-disk Raft log.
#[derive(Debug)]
pub struct Storage {
    database: Database,
}

/// Error creating or opening the Raft log.
#[derive(Debug, Error)]
pub enum StorageError {
    /// The log file is missing. The server must not vote again, because it has forgotten its votes and
    /// acknowledgements.
    #[error("{} is missing: a server cannot rejoin without its Raft log; remove this node and join again", path.display())]
    Gone {
        /// Expected path of the log file.
        path: PathBuf,
    },
    /// The log file already exists.
    #[error("{} already exists", path.display())]
    Exists {
        /// Path of the log file.
        path: PathBuf,
    },
    /// The log file is corrupt or in use, or the disk is failing.
    #[error("cannot use {}: {reason}", path.display())]
    Unusable {
        /// Path of the log file.
        path: PathBuf,
        /// The error from opening or reading the file.
        reason: String,
    },
}

impl Storage {
    /// Creates the log of a new server and writes the batch `first` to it.
    ///
    /// # Errors
    /// [`StorageError::Exists`] if the file exists, [`StorageError::Unusable`] if it cannot be written.
    pub fn create(path: &Path, first: &Batch) -> Result<Storage, StorageError> {
        if path.exists() {
            return Err(StorageError::Exists { path: path.to_owned() });
        }
        let unusable = |reason: String| StorageError::Unusable { path: path.to_owned(), reason };
        let database = Database::create(path).map_err(|error| unusable(error.to_string()))?;
        let mut storage = Storage { database };
        storage.put(first).map_err(|error| unusable(error.to_string()))?;
        Ok(storage)
    }

    /// Opens the log of a server and reads all of it.
    ///
    /// # Errors
    /// [`StorageError::Missing`] if the file does not exist, [`StorageError::Unusable`] if it cannot be read or is
    /// corrupt.
    pub fn open(path: &Path) -> Result<(Storage, Saved), StorageError> {
        if !path.exists() {
            return Err(StorageError::Gone { path: path.to_owned() });
        }
        let unusable =
            |error: io::Error| StorageError::Unusable { path: path.to_owned(), reason: error.to_string() };
        forget_what_was_not_written(path).map_err(unusable)?;
        // redb can panic on a corrupt file, because it uses some values before validating them.
        panic::catch_unwind(|| Storage::read_from(path))
            .unwrap_or_else(|_| Err(StorageError::Unusable { path: path.to_owned(), reason: DAMAGED.into() }))
    }

    fn read_from(path: &Path) -> Result<(Storage, Saved), StorageError> {
        let unusable = |reason: String| StorageError::Unusable { path: path.to_owned(), reason };
        // Opening rolls back a write torn by a crash. That is safe: the write was never acknowledged.
        let mut database = Database::open(path).map_err(|error| unusable(error.to_string()))?;
        // Any other inconsistency is corruption, and repairing it would lose acknowledged data.
        if !database.check_integrity().map_err(|error| unusable(error.to_string()))? {
            return Err(unusable(DAMAGED.into()));
        }
        let storage = Storage { database };
        let saved = storage.read().map_err(|error| unusable(error.to_string()))?;
        Ok((storage, saved))
    }

    fn read(&self) -> Result<Saved, redb::Error> {
        let damaged = |error: wire::WireError| redb::Error::Corrupted(error.to_string());
        let mut saved = Saved::nothing();
        let reading = self.database.begin_read()?;
        let meta = reading.open_table(META)?;
        if let Some(bytes) = meta.get(HARD)? {
            saved.hard = wire::decode(bytes.value()).map_err(damaged)?;
        }
        if let Some(bytes) = meta.get(START)? {
            saved.start = wire::decode(bytes.value()).map_err(damaged)?;
        }
        if let Some(bytes) = meta.get(SNAPSHOT)? {
            saved.snapshot = Some(wire::decode_long(bytes.value()).map_err(damaged)?);
        }
        for row in reading.open_table(LOG)?.iter()? {
            let (_, bytes) = row?;
            saved.entries.push(wire::decode::<Entry>(bytes.value()).map_err(damaged)?);
        }
        Ok(saved)
    }

    fn put(&mut self, batch: &Batch) -> Result<(), redb::Error> {
        let unencodable = |error: wire::WireError| redb::Error::Io(std::io::Error::other(error));
        let encoded = |value: &Hard| {
            let mut bytes = Vec::new();
            wire::encode(value, &mut bytes).map(|()| bytes).map_err(unencodable)
        };
        let mut writing = self.database.begin_write()?;
        // Without two-phase commit, a corrupt page in the last batch looks like a torn write after a crash, and that
        // batch would be silently discarded although it was acknowledged.
        writing.set_two_phase_commit(true);
        writing
            .set_durability(Durability::Immediate)
            .map_err(|error| redb::Error::Io(std::io::Error::other(error)))?;
        {
            let mut meta = writing.open_table(META)?;
            let mut log = writing.open_table(LOG)?;
            if batch.clear {
                log.retain(|_, _| false)?;
            }
            if let Some(snapshot) = &batch.snapshot {
                let mut bytes = Vec::new();
                wire::encode_long(snapshot, &mut bytes).map_err(unencodable)?;
                meta.insert(SNAPSHOT, bytes.as_slice())?;
            }
            if let Some(start) = batch.start {
                let mut bytes = Vec::new();
                wire::encode(&start, &mut bytes).map_err(unencodable)?;
                meta.insert(START, bytes.as_slice())?;
                log.retain_in(..=start.0, |_, _| false)?;
            }
            if let Some(first) = batch.append.first() {
                log.retain_in(first.index.., |_, _| false)?;
            }
            for entry in &batch.append {
                let mut bytes = Vec::new();
                wire::encode(entry, &mut bytes).map_err(unencodable)?;
                log.insert(entry.index, bytes.as_slice())?;
            }
            if let Some(hard) = &batch.hard {
                meta.insert(HARD, encoded(hard)?.as_slice())?;
            }
        }
        writing.commit()?;
        Ok(())
    }
}

impl Disk for Storage {
    fn write(&mut self, batch: &Batch) -> Result<(), String> {
        self.put(batch).map_err(|error| error.to_string())
    }
}

/// Syncs the file and drops it from the page cache. After a failed write, possibly by an earlier agent, the cache may
/// hold data that never reached the disk and will not be written again. A server that read it would acknowledge data
/// that the next power failure destroys.
fn forget_what_was_not_written(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    file.sync_all()?;
    Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
}

const DAMAGED: &str = "the file is corrupt; remove this node (homing node revoke) and let it join again";

const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const HARD: &str = "hard";
const START: &str = "start";
const SNAPSHOT: &str = "snapshot";

#[cfg(test)]
mod tests;
