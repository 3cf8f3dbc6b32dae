//! The Raft log on disk: one redb file, with one durable transaction per batch.

use std::error::Error;
use std::fmt::Display;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::{io, panic};

use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use rustix::fs::{Advice, fadvise};
use serde::Serialize;
use transport::wire;

use super::raft_types::{Entry, LogWriter, Snapshot, StoredLog, WriteBatch};

/// A server's on-disk Raft log.
#[derive(Debug)]
pub struct LogStorage {
    database: Database,
}

/// Error creating or opening the Raft log.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The log file is missing. The server must not vote again, because it has forgotten its votes and
    /// acknowledgements.
    #[error("{} is missing: a server cannot rejoin without its Raft log; remove this node and join again", path.display())]
    Missing {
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

impl LogStorage {
    /// Creates the log of a new server and writes the batch `first` to it.
    ///
    /// # Errors
    /// [`StorageError::Exists`] if the file exists, [`StorageError::Unusable`] if it cannot be written.
    pub fn create(path: &Path, first: &WriteBatch) -> Result<LogStorage, StorageError> {
        if path.exists() {
            return Err(StorageError::Exists { path: path.to_owned() });
        }
        let database = Database::create(path).map_err(|error| unusable_error(path, error))?;
        let mut storage = LogStorage { database };
        storage.write_batch(first).map_err(|error| unusable_error(path, error))?;
        Ok(storage)
    }

    /// Opens the log of a server and reads all of it.
    ///
    /// # Errors
    /// [`StorageError::Missing`] if the file does not exist, [`StorageError::Unusable`] if it cannot be read or is
    /// corrupt.
    pub fn open(path: &Path) -> Result<(LogStorage, StoredLog), StorageError> {
        if !path.exists() {
            return Err(StorageError::Missing { path: path.to_owned() });
        }
        // redb can panic on a corrupt file, because it uses some values before validating them.
        panic::catch_unwind(|| LogStorage::open_and_verify(path))
            .unwrap_or_else(|_| Err(CORRUPT_LOG_MESSAGE.into()))
            .map_err(|error| unusable_error(path, error))
    }

    fn open_and_verify(path: &Path) -> Result<(LogStorage, StoredLog), Box<dyn Error>> {
        drop_page_cache(path)?;
        // Opening rolls back a write torn by a crash. That is safe: the write was never acknowledged.
        let mut database = Database::open(path)?;
        // Any other inconsistency is corruption, and repairing it would lose acknowledged data.
        if !database.check_integrity()? {
            return Err(CORRUPT_LOG_MESSAGE.into());
        }
        let storage = LogStorage { database };
        let saved = storage.read_log()?;
        Ok((storage, saved))
    }

    fn read_log(&self) -> Result<StoredLog, redb::Error> {
        let corrupt = |error: wire::WireError| redb::Error::Corrupted(error.to_string());
        let mut saved = StoredLog::default();
        let transaction = self.database.begin_read()?;
        let meta = transaction.open_table(META_TABLE)?;
        if let Some(bytes) = meta.get(HARD_STATE_KEY)? {
            saved.hard_state = wire::decode(bytes.value()).map_err(corrupt)?;
        }
        if let Some(bytes) = meta.get(LOG_START_KEY)? {
            saved.compacted_index_and_term = wire::decode(bytes.value()).map_err(corrupt)?;
        }
        if let Some(bytes) = meta.get(SNAPSHOT_KEY)? {
            let mut snapshot: Snapshot = wire::decode_large(bytes.value()).map_err(corrupt)?;
            if let Some(state) = meta.get(SNAPSHOT_STATE_KEY)? {
                snapshot.state = state.value().to_vec();
            }
            saved.snapshot = Some(snapshot);
        }
        for row in transaction.open_table(LOG_TABLE)?.iter()? {
            let (_, bytes) = row?;
            saved.entries.push(wire::decode::<Entry>(bytes.value()).map_err(corrupt)?);
        }
        Ok(saved)
    }

    fn write_batch(&mut self, batch: &WriteBatch) -> Result<(), redb::Error> {
        let mut transaction = self.database.begin_write()?;
        // Without two-phase commit, a corrupt page in the last batch looks like a torn write after a crash, and that
        // batch would be silently discarded although it was acknowledged.
        transaction.set_two_phase_commit(true);
        transaction.set_durability(Durability::Immediate).map_err(io::Error::other)?;
        {
            let mut meta = transaction.open_table(META_TABLE)?;
            let mut log = transaction.open_table(LOG_TABLE)?;
            if batch.clear_log {
                log.retain(|_, _| false)?;
            }
            if let Some(snapshot) = &batch.snapshot {
                let mut bytes = Vec::new();
                if wire::stored::has_marker(&snapshot.state) {
                    let (index, term, conf) = (snapshot.index, snapshot.term, snapshot.conf.clone());
                    bytes = encode_row(&Snapshot { index, term, conf, state: Vec::new() })?;
                    meta.insert(SNAPSHOT_STATE_KEY, snapshot.state.as_slice())?;
                } else {
                    wire::encode_large(snapshot, &mut bytes).map_err(io::Error::other)?;
                    meta.remove(SNAPSHOT_STATE_KEY)?;
                }
                meta.insert(SNAPSHOT_KEY, bytes.as_slice())?;
            }
            if let Some(start) = batch.compact_through {
                meta.insert(LOG_START_KEY, encode_row(&start)?.as_slice())?;
                log.retain_in(..=start.0, |_, _| false)?;
            }
            if let Some(first) = batch.new_entries.first() {
                log.retain_in(first.index.., |_, _| false)?;
            }
            for entry in &batch.new_entries {
                log.insert(entry.index, encode_row(entry)?.as_slice())?;
            }
            if let Some(hard) = &batch.hard_state {
                meta.insert(HARD_STATE_KEY, encode_row(hard)?.as_slice())?;
            }
        }
        transaction.commit()?;
        Ok(())
    }
}

impl LogWriter for LogStorage {
    fn write(&mut self, batch: &WriteBatch) -> io::Result<()> {
        self.write_batch(batch).map_err(io::Error::other)
    }
}

fn unusable_error(path: &Path, reason: impl Display) -> StorageError {
    StorageError::Unusable { path: path.to_owned(), reason: reason.to_string() }
}

fn encode_row(value: &impl Serialize) -> io::Result<Vec<u8>> {
    wire::to_vec(value).map_err(io::Error::other)
}

/// Syncs the file and drops it from the page cache. After a failed write, possibly by an earlier agent, the cache may
/// hold data that never reached the disk and will not be written again. A server that read it would acknowledge data
/// that the next power failure destroys.
fn drop_page_cache(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    file.sync_all()?;
    Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
}

const CORRUPT_LOG_MESSAGE: &str =
    "the Raft log is corrupt; remove this node (homing node revoke) and let it join again";

/// The Raft log entries by index.
const LOG_TABLE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// The hard state, the start of the log and the snapshot, each under its key.
const META_TABLE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const HARD_STATE_KEY: &str = "hard";
const LOG_START_KEY: &str = "start";
const SNAPSHOT_KEY: &str = "snapshot";
/// From storage format 2 on, the snapshot's state has its own row, because it may exceed the limit of a bincode value.
const SNAPSHOT_STATE_KEY: &str = "snapshot state";

#[cfg(test)]
mod tests;
