//! Records which processes use the entries of `/tmp` and `/dev/shm`, so that a checkpoint holds the temporary files of its tree and
//! no others.
//!
//! A thread for each directory reads fanotify's events, and looks up the process of each, with its ancestors. A process that has
//! been reaped by then leaves a *gap* in the entry's record. So do the time before a directory is watched, and any exhausted limit. An
//! entry with a gap is reported neither as used nor as unused, so users can only make the record less complete, not wrong.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use machine::runs::TemporaryUse;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};

use lineage::ProcessKey;
use record::Record;

mod entry;
mod lineage;
mod record;
#[cfg(test)]
mod tests;

/// The records of the directories that can be watched. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct TemporaryFiles(Vec<Arc<Mutex<Record>>>);

/// The tree about which a helper asks.
#[derive(Debug)]
pub(crate) struct TreeQuery {
    pub(crate) helper: ProcessKey,
    pub(crate) uid: u32,
    /// The processes whose own and whose descendants' accesses are the tree's.
    pub(crate) roots: Vec<ProcessKey>,
    pub(crate) since_unix_ms: u64,
}

impl TemporaryFiles {
    pub(super) fn watch(directories: impl IntoIterator<Item = &'static str>) -> TemporaryFiles {
        let start = |path: &'static str| {
            let warn = move |error: io::Error| {
                tracing::warn!("cannot record the use of {path}, so checkpoints must infer it: {error}");
            };
            let record = Arc::new(Mutex::new(Record::new(Path::new(path)).map_err(warn).ok()?));
            let shared = Arc::clone(&record);
            let thread = std::thread::Builder::new().name("temporary-files".into());
            thread.spawn(move || follow_events(&shared).map_err(warn)).map_err(warn).ok().map(|_| record)
        };
        TemporaryFiles(directories.into_iter().filter_map(start).collect())
    }

    /// Returns the user's entries that a frozen tree has used, and those that it has not. This blocks.
    pub(crate) fn used_by(&self, tree: &TreeQuery) -> TemporaryUse {
        let (mut found, deadline) = (TemporaryUse::default(), Instant::now() + QUERY_TIMEOUT);
        for mut record in self.0.iter().filter_map(|record| record.try_lock_until(deadline)) {
            record.lineages.add_helper(tree.helper);
            let is_current = catch_up(&mut record, deadline);
            for entry in record.entries.values().filter(|entry| entry.owner == tree.uid) {
                match entry.is_used_by(&tree.roots, tree.since_unix_ms) {
                    Some(true) => found.used.push(entry.id),
                    Some(false) if is_current => found.unused.push(entry.id),
                    _ => {}
                }
            }
        }
        found.used.truncate(REPORTED_ENTRIES_MAX);
        found.unused.truncate(REPORTED_ENTRIES_MAX);
        found
    }
}

fn follow_events(record: &Mutex<Record>) -> io::Result<()> {
    let watcher = Arc::clone(&record.lock().watcher);
    record.lock().scan()?;
    loop {
        rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&*watcher, PollFlags::IN)], None))?;
        record.lock().apply_events()?;
    }
}

/// Applies all queued events. Returns whether that has succeeded in time.
fn catch_up(record: &mut Record, deadline: Instant) -> bool {
    loop {
        match record.apply_events() {
            Ok(true) if Instant::now() < deadline => {}
            applied => return matches!(applied, Ok(false)),
        }
    }
}

/// How long a frozen tree waits for a record that is behind.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum length of each list in a reply.
const REPORTED_ENTRIES_MAX: usize = 10_000;
