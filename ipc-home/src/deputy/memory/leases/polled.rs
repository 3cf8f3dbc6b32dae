//! Mapped files without a lease: those of other users, whose writers must not wait, and those of file systems that
//! grant none.
//!
//! inotify reveals their local [writers](super::writers). It misses those of other machines, so a thread also compares the
//! size and modification time of each file, and sends SIGIO to the warden after a change.

use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, SystemTime};

use migration::pinned::PinnedFile;
use parking_lot::Mutex;

use super::writers::{WatchId, WriterWatches};
use super::{ContentVersion, FileId, content_version, file_id, is_never_written, send_sigio_to_warden};

const FILE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The mapped files that cannot be leased, and that a thread therefore polls for changes. The thread starts with the
/// first file, and ends when this is dropped.
#[derive(Debug, Default)]
pub(super) struct PolledFiles {
    table: Option<Arc<Mutex<PollTable>>>,
    /// The files that need no polling, because they are [never written](is_never_written). They stay open so that their
    /// inode numbers are not reused.
    constant: HashMap<FileId, PinnedFile>,
}

#[derive(Debug)]
struct PollTable {
    files: HashMap<FileId, Arc<PolledFile>>,
    watches: WriterWatches,
}

#[derive(Debug)]
struct PolledFile {
    inode: PinnedFile,
    version: ContentVersion,
    /// The descriptor for probes, if the file takes leases. It stays open, because each `open` causes a probe.
    probe: Option<Arc<File>>,
    watch: Option<WatchId>,
    has_new_version: AtomicBool,
}

impl PolledFiles {
    /// Starts polling a file whose current state is `metadata`, for a family of this user. `probe` is a descriptor of it on
    /// which a lease reveals writers, if there is one.
    ///
    /// # Errors
    /// EAGAIN if the thread cannot be started or the file cannot be watched.
    pub(super) fn add(
        &mut self,
        user: u32,
        inode: PinnedFile,
        metadata: &Metadata,
        probe: Option<File>,
    ) -> io::Result<()> {
        if is_never_written(&inode, metadata) {
            self.constant.insert(file_id(metadata), inode);
            return Ok(());
        }
        let refuse = |error: io::Error| {
            tracing::warn!(%error, "cannot watch a mapped file; it counts as open for writing");
            io::Error::from_raw_os_error(libc::EAGAIN)
        };
        let table = self.table.take().map_or_else(|| start_polling_thread(user), Ok).map_err(refuse)?;
        let (mut table, probe) = (self.table.insert(table).lock(), probe.map(Arc::new));
        let watch = match table.watches.add(&inode, probe.clone()) {
            // Root may not read the file, as on NFS with `root_squash`.
            Err(error) if probe.is_none() && error.kind() == io::ErrorKind::PermissionDenied => {
                wait_for_next_timestamp(metadata);
                None
            }
            watch => Some(watch.map_err(refuse)?),
        };
        let (version, has_new_version) = (content_version(metadata), AtomicBool::new(false));
        let entry = PolledFile { inode, version, probe, watch, has_new_version };
        table.files.insert(file_id(metadata), Arc::new(entry));
        Ok(())
    }

    pub(super) fn contains(&self, id: FileId) -> bool {
        self.constant.contains_key(&id) || self.is_polled(id)
    }

    pub(super) fn is_polled(&self, id: FileId) -> bool {
        self.table.as_ref().is_some_and(|table| table.lock().files.contains_key(&id))
    }

    /// Returns the warden's descriptor of a polled file, if it keeps one.
    pub(super) fn file(&self, id: FileId) -> Option<Arc<File>> {
        self.table.as_ref()?.lock().files.get(&id)?.probe.clone()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.constant.is_empty() && !self.polls_any()
    }

    pub(super) fn polls_any(&self) -> bool {
        self.table.as_ref().is_some_and(|table| !table.lock().files.is_empty())
    }

    /// Stops polling the files for which `keeps` returns false.
    pub(super) fn retain(&mut self, keeps: impl Fn(FileId) -> bool) {
        self.constant.retain(|id, _| keeps(*id));
        if let Some(table) = &self.table {
            let PollTable { files, watches } = &mut *table.lock();
            let released = files.extract_if(|id, _| !keeps(*id));
            released.filter_map(|(_, entry)| entry.watch).for_each(|id| watches.remove(id));
        }
    }

    /// Returns whether any file has had a writer on this machine up to now, or is known to have changed.
    pub(super) fn has_changed(&self) -> bool {
        let Some(table) = &self.table else { return false };
        let PollTable { files, watches } = &mut *table.lock();
        // Without a probe, only `stat` reveals a write through a mapping. NFS writes the dirty pages back for it.
        let has_changed = |entry: &Arc<PolledFile>| {
            entry.has_new_version.load(Ordering::Acquire) || entry.probe.is_none() && entry.check_version()
        };
        !files.is_empty() && (watches.has_seen_writer() || files.values().any(has_changed))
    }
}

impl PolledFile {
    /// Returns whether the file has another version now, and records that.
    fn check_version(&self) -> bool {
        let is_new = self.inode.metadata().is_ok_and(|now| content_version(&now) != self.version);
        self.has_new_version.fetch_or(is_new, Ordering::Release);
        is_new
    }
}

fn start_polling_thread(user: u32) -> io::Result<Arc<Mutex<PollTable>>> {
    let table = Arc::new(Mutex::new(PollTable { files: HashMap::new(), watches: WriterWatches::new(user)? }));
    let polled = Arc::downgrade(&table);
    thread::Builder::new().name("mapped-files".to_owned()).spawn(move || poll_until_dropped(&polled))?;
    Ok(table)
}

fn poll_until_dropped(table: &Weak<Mutex<PollTable>>) {
    let inspect = |table: Arc<Mutex<PollTable>>| {
        let mut table = table.lock();
        (table.watches.has_seen_writer(), Vec::from_iter(table.files.values().cloned()))
    };
    // The lock is not held during `stat`, which can wait for a file server.
    while let Some((has_seen_writer, entries)) = table.upgrade().map(inspect) {
        if entries.into_iter().any(|entry| entry.check_version()) || has_seen_writer {
            send_sigio_to_warden();
        }
        thread::sleep(FILE_POLL_INTERVAL);
    }
}

/// Waits until a write would change the modification time, which has the resolution of the file server's clock tick.
fn wait_for_next_timestamp(file: &Metadata) {
    let distance = |time: SystemTime| time.elapsed().unwrap_or_else(|ahead| ahead.duration());
    if file.modified().is_ok_and(|time| distance(time) < CLOCK_OFFSET_MAX) {
        thread::sleep(CLOCK_TICK_MAX);
    }
}

const CLOCK_TICK_MAX: Duration = Duration::from_millis(10);

/// The assumed maximum difference between the clocks of this machine and a file server.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(10);
