//! Mapped files without a lease: those of other users, whose writers must not wait, and those of file systems that
//! grant none.
//!
//! A thread compares their size and modification time, and sends SIGIO to the warden when one has changed. inotify
//! misses the writes of other machines, so it serves only to find the [writers](super::writers) of files on tmpfs.

use std::collections::HashMap;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use migration::pinned::PinnedFile;
use parking_lot::Mutex;

use super::writers::{WriterWatch, WriterWatches};
use super::{FileId, file_id, is_never_written, send_sigio_to_warden};

const FILE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The mapped files that cannot be leased, and that a thread therefore polls for changes. The thread starts with the
/// first file, and ends when this is dropped.
#[derive(Debug, Default)]
pub(super) struct PolledFiles {
    table: Option<Arc<PollTable>>,
    /// The files that need no polling, because they are [never written](is_never_written). They stay open so that their
    /// inode numbers are not reused.
    constant: HashMap<FileId, PinnedFile>,
    /// Exists from the first polled file on tmpfs.
    watches: Option<Arc<WriterWatches>>,
}

type PollTable = Mutex<HashMap<FileId, Arc<PolledFile>>>;

#[derive(Debug)]
struct PolledFile {
    inode: PinnedFile,
    version: ContentVersion,
    writers: Option<WriterWatch>,
    has_changed: AtomicBool,
}

/// The size and modification time of a file. The change time is left out, because a file
/// that is merely replaced or renamed keeps its content.
type ContentVersion = (u64, i64, i64);

impl PolledFiles {
    /// Starts polling a file whose current state is `metadata`, for a family of this user.
    ///
    /// # Errors
    /// EAGAIN if the thread cannot be started or the file cannot be watched.
    pub(super) fn add(&mut self, user: u32, inode: PinnedFile, metadata: &Metadata) -> io::Result<()> {
        if is_never_written(&inode, metadata) {
            self.constant.insert(file_id(metadata), inode);
            return Ok(());
        }
        let writers = self.watch_writers(user, &inode).map_err(|error| {
            tracing::warn!(%error, "cannot watch a mapped file on tmpfs; it counts as open for writing");
            io::Error::from_raw_os_error(libc::EAGAIN)
        })?;
        let table = self.table.take().map_or_else(start_polling_thread, Ok)?;
        let entry = PolledFile {
            inode,
            version: content_version(metadata),
            writers,
            has_changed: AtomicBool::new(false),
        };
        self.table.insert(table).lock().insert(file_id(metadata), Arc::new(entry));
        Ok(())
    }

    fn watch_writers(&mut self, user: u32, inode: &PinnedFile) -> io::Result<Option<WriterWatch>> {
        if !inode.is_on_tmpfs() {
            return Ok(None);
        }
        let watches = self.watches.take().map_or_else(|| WriterWatches::new(user), Ok)?;
        self.watches.insert(watches).watch(inode.open(false)?).map(Some)
    }

    pub(super) fn contains(&self, id: FileId) -> bool {
        self.constant.contains_key(&id) || self.is_polled(id)
    }

    pub(super) fn is_polled(&self, id: FileId) -> bool {
        self.table.as_ref().is_some_and(|table| table.lock().contains_key(&id))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.constant.is_empty() && !self.polls_any()
    }

    pub(super) fn polls_any(&self) -> bool {
        self.table.as_ref().is_some_and(|table| !table.lock().is_empty())
    }

    /// Stops polling the files for which `keeps` returns false.
    pub(super) fn retain(&mut self, keeps: impl Fn(FileId) -> bool) {
        self.constant.retain(|id, _| keeps(*id));
        if let Some(table) = &self.table {
            for (_, entry) in table.lock().extract_if(|id, _| !keeps(*id)) {
                entry.writers.iter().for_each(WriterWatch::remove);
            }
        }
    }

    /// Returns whether the polling thread has detected a change in any file.
    pub(super) fn has_changed(&self) -> bool {
        let has_changed = |entry: &Arc<PolledFile>| entry.has_changed.load(Ordering::Acquire);
        self.table.as_ref().is_some_and(|table| table.lock().values().any(has_changed))
    }
}

fn start_polling_thread() -> io::Result<Arc<PollTable>> {
    let table = Arc::default();
    let polled = Arc::downgrade(&table);
    thread::Builder::new().name("mapped-files".to_owned()).spawn(move || poll_until_dropped(&polled))?;
    Ok(table)
}

fn poll_until_dropped(table: &Weak<PollTable>) {
    // The lock is not held during `stat`, which can wait for a file server.
    while let Some(entries) = table.upgrade().map(|table| Vec::from_iter(table.lock().values().cloned())) {
        for entry in entries {
            let has_changed = entry.inode.metadata().is_ok_and(|now| content_version(&now) != entry.version)
                || entry.writers.as_ref().is_some_and(WriterWatch::has_seen_writer);
            if has_changed && !entry.has_changed.swap(true, Ordering::Release) {
                send_sigio_to_warden();
            }
        }
        thread::sleep(FILE_POLL_INTERVAL);
    }
}

fn content_version(file: &Metadata) -> ContentVersion {
    (file.len(), file.mtime(), file.mtime_nsec())
}
