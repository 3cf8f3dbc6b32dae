//! Records which processes use the entries of `/tmp` and `/dev/shm`, so that a checkpoint holds the temporary files of its tree and
//! no others.
//!
//! A thread for each directory reads fanotify's events, and looks up the process of each, with its ancestors. One that has been
//! reaped by then is found among the [`forks`]. An unknown process leaves a *gap* in the entry's record. So do the time without an
//! agent, and any exhausted limit.
//! An entry with a gap is never reported as unused.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use checkpoint::TEMPORARY_DIRECTORIES;
use machine::config;
use machine::runs::{EntryUse, TemporaryUse};
use machine::sys::fanotify::directories::Interest;
use parking_lot::{Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, poll};

use forks::Forks;
use inbox::Inbox;
use lineage::ProcessKey;
use record::Record;

mod directories;
mod entry;
mod floods;
mod forks;
mod inbox;
mod lineage;
mod record;
#[cfg(test)]
mod tests;
mod users;
mod visits;

/// The records of the directories that can be watched. They are saved when this is dropped.
#[derive(Debug)]
pub(crate) struct TemporaryFiles(Vec<Arc<SharedRecord>>);

#[derive(Debug)]
struct SharedRecord {
    record: Mutex<Record>,
    /// The file in which it survives a restart of the agent.
    file: PathBuf,
    /// Until when the last write counts as too recent for its cost. This is locked during a write.
    costly_until: Mutex<Instant>,
}

/// The tree about which a helper asks.
#[derive(Debug)]
pub(crate) struct TreeQuery {
    pub(crate) helper: ProcessKey,
    pub(crate) uid: u32,
    /// The processes whose own and whose descendants' accesses are the tree's.
    pub(crate) roots: Vec<ProcessKey>,
    /// When the program was first started.
    pub(crate) since_unix_ms: u64,
    /// The start of the oldest and of the youngest root. In between, a restore has opened the entries of the last checkpoint.
    pub(crate) restore_unix_ms: (u64, u64),
}

impl TemporaryFiles {
    pub(super) fn watch(run_dir: &Path) -> TemporaryFiles {
        let forks = Forks::watch().unwrap_or_else(|error| {
            tracing::warn!(
                "cannot follow forks, so checkpoints must infer the files of short processes: {error}"
            );
            Arc::default()
        });
        let start = |path: &'static str| {
            let warn = move |error: io::Error| {
                tracing::warn!("cannot record the use of {path}, so checkpoints must infer it: {error}");
            };
            let record = Mutex::new(Record::new(Path::new(path), Arc::clone(&forks)).map_err(warn).ok()?);
            let file = run_dir.join(format!("use{}.json", path.replace('/', "-")));
            let shared = Arc::new(SharedRecord::new(record, file));
            let (own, thread) =
                (Arc::clone(&shared), std::thread::Builder::new().name("temporary-files".into()));
            thread.spawn(move || own.follow_events().map_err(warn)).map_err(warn).ok().map(|_| shared)
        };
        TemporaryFiles(TEMPORARY_DIRECTORIES.into_iter().filter_map(start).collect())
    }

    /// Returns what is known about a frozen tree's use of its user's entries. This blocks.
    pub(crate) fn used_by(&self, tree: &TreeQuery) -> TemporaryUse {
        let [mut found, mut doubts, mut gaps] = [const { Vec::new() }; 3];
        let mut opened = Vec::new();
        for shared in &self.0 {
            let Some(mut record) = shared.record.try_lock_for(QUERY_TIMEOUT) else { continue };
            record.inbox.lock().lineages.add_helper(tree.helper);
            let is_current = record.catch_up(QUERY_TIMEOUT).unwrap_or(false);
            for entry in record.entries.values().filter(|entry| entry.owner == tree.uid) {
                let uses = entry.use_by(tree);
                if uses[0].is_used {
                    opened.extend(entry.opened_since(tree.since_unix_ms));
                }
                if uses[0].is_used || is_current {
                    found.push((entry.id, uses));
                }
            }
            for (id, visit) in
                record.entries.values().filter_map(|entry| Some((entry.id, entry.visit_by(tree)?)))
            {
                if visit.is_used { &mut found } else { &mut doubts }.push((id, vec![visit]));
            }
            gaps.extend(record.gap_in_visits(tree).filter(|_| is_current).map(|(id, gap)| (id, vec![gap])));
            // The agent may be killed before the next event.
            if shared.costly_until.try_lock().is_some_and(|until| *until <= Instant::now()) {
                shared.write(record);
            }
        }
        found.sort_by_key(|(_, uses)| !uses[0].is_used);
        // The used entries come first, and are complete only with all opened files.
        let used_count = found.partition_point(|(_, uses)| uses[0].is_used);
        if used_count + opened.len() > REPORTED_USES_MAX {
            found[..used_count].iter_mut().for_each(|(_, uses)| uses[0].lacks_opened_files = true);
        } else {
            found.splice(used_count..used_count, opened.into_iter().map(|id| (id, vec![USED])));
        }
        let mut reply = TemporaryUse::new();
        // The gaps come last, because a reply that is cut before them marks all visits as unknown.
        for (id, uses) in found.into_iter().chain(doubts).chain(gaps) {
            if reply.len() < REPORTED_USES_MAX {
                reply.extend(uses.into_iter().map(|its_use| (id, its_use)));
            }
        }
        reply
    }
}

impl Drop for TemporaryFiles {
    fn drop(&mut self) {
        self.0.iter().for_each(|shared| shared.save());
    }
}

impl SharedRecord {
    fn new(record: Mutex<Record>, file: PathBuf) -> SharedRecord {
        SharedRecord { record, file, costly_until: Mutex::new(Instant::now()) }
    }

    fn follow_events(self: &Arc<Self>) -> io::Result<()> {
        let watchers = Arc::clone(&self.record.lock().directories.watchers);
        self.load()?;
        // It must run before a short process is reaped. On Linux this applies to one thread, and to those that it starts.
        let _ = rustix::process::setpriority_process(None, WATCHER_NICE);
        let (own, thread) = (Arc::clone(self), std::thread::Builder::new().name("temporary-inbox".into()));
        let relief = thread.spawn(move || own.relieve_while_busy())?;
        let (mut save_at, mut interval, mut recover_at) = (None, SAVE_INTERVAL_MIN, None);
        let mut merging_until: Option<Instant> = None;
        loop {
            merging_until.take_if(|until| *until <= Instant::now());
            let wake_at = save_at.into_iter().chain(merging_until).chain(recover_at).min();
            let timeout = wake_at.and_then(|at| at.saturating_duration_since(Instant::now()).try_into().ok());
            let mut fds = [Interest::Names, Interest::Modifications]
                .map(|kind| PollFd::new(watchers.of(kind), PollFlags::IN));
            let polled_count = if merging_until.is_some() { 1 } else { 2 };
            rustix::io::retry_on_intr(|| poll(&mut fds[..polled_count], timeout.as_ref()))?;
            relief.thread().unpark();
            if fds[1].revents().is_empty() {
                self.record.lock().apply_names()?;
            } else if self.record.lock().catch_up(MERGE_TIME)? {
                merging_until = Some(Instant::now() + MERGE_TIME);
            }
            recover_at = self.record.lock().recover_from_floods()?;
            let now = Instant::now();
            if *save_at.get_or_insert(now + interval) <= now {
                self.save();
                (save_at, interval) = (None, SAVE_INTERVAL_MIN.max(now.elapsed() * SAVE_COST_DIVISOR));
            }
        }
    }

    /// Keeps the kernel's queues from overflowing while the record is in use. Its thread must be unparked before each use.
    fn relieve_while_busy(&self) {
        let inbox = Arc::clone(&self.record.lock().inbox);
        loop {
            if !self.record.is_locked() {
                std::thread::park();
            }
            std::thread::sleep(RELIEF_INTERVAL);
            // The other thread gets the same error.
            let _ = Inbox::relieve(&inbox);
        }
    }

    fn load(&self) -> io::Result<()> {
        let mut record = self.record.lock();
        record.scan()?;
        // Without the file, the time before this agent is a gap.
        config::read_json(&self.file).into_iter().flatten().for_each(|saved| record.load(&saved));
        Ok(())
    }

    fn save(&self) {
        let mut record = self.record.lock();
        // Otherwise the saved record states an earlier time.
        let _ = record.catch_up(QUERY_TIMEOUT);
        self.write(record);
    }

    /// If this fails, an older file stays valid, and leaves a longer gap.
    fn write(&self, record: MutexGuard<'_, Record>) {
        let (started_at, saved) = (Instant::now(), (!record.entries.is_empty()).then(|| record.save()));
        // One user's many entries must not keep the record from the trees of others.
        drop(record);
        let mut costly_until = self.costly_until.lock();
        if let Some(Ok(json)) = saved.map(|saved| serde_json::to_vec(&saved))
            && let Err(error) = config::write_file(&self.file, &json)
        {
            tracing::debug!("cannot save the record of temporary files: {error}");
        }
        if started_at.elapsed() > CHEAP_SAVE_TIME_MAX {
            *costly_until = Instant::now() + started_at.elapsed() * SAVE_COST_DIVISOR;
        }
    }
}

/// How long modifications stay queued. Without that, each write would wake the thread.
const MERGE_TIME: Duration = Duration::from_millis(20);

/// A million events a second fill the kernel's queue in 16 ms.
const RELIEF_INTERVAL: Duration = Duration::from_millis(4);

const USED: EntryUse = EntryUse { is_used: true, gap: None, ..EntryUse::UNKNOWN };
const VISIT: EntryUse = EntryUse { is_used: false, is_foreign: true, ..USED };

const WATCHER_NICE: i32 = -15;

/// How long a frozen tree waits for a record that is behind.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The time from an event until the record is saved, in case the agent is killed.
const SAVE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// A query does not wait for a save that has recently taken longer.
const CHEAP_SAVE_TIME_MAX: Duration = Duration::from_millis(50);

/// Saving takes at most a hundredth of the time.
const SAVE_COST_DIVISOR: u32 = 100;

/// The length at which a reply takes no more entries.
const REPORTED_USES_MAX: usize = 10_000;
