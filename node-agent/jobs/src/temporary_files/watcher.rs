//! Saves the temporary files of suspended tasks again when they change.
//!
//! A power cut leaves only their saved state, in which a lock may still be taken. A change is noted on the disk first, so that
//! the restore asks if the power fails before the new state is saved.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use checkpoint::save::helper::Comparison;
use itertools::Itertools;
use parking_lot::Mutex;

use super::{UPDATE_FAILURE, reading_helper, warn, write_update};
use crate::record::TaskRecord;

/// Compares the temporary files of a node's suspended tasks with their saved state.
#[derive(Debug)]
pub struct ChangeWatcher(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    is_stopped: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The directory of the records, until it has been listed. The queue may be unknown after the agent's start.
    unlisted: Option<PathBuf>,
    /// The suspended tasks, by the directories of their records.
    tasks: HashMap<PathBuf, Watched>,
    /// The users whose last round has not ended. A user can stall the helper, as with a FUSE server.
    busy_users: HashSet<u32>,
    /// Until when each user's changes are only noted, because saving the last ones has taken long.
    costly_until: HashMap<u32, Instant>,
}

#[derive(Clone, Debug)]
struct Watched {
    record: TaskRecord,
    uid: u32,
    suspension: u32,
    suspended_unix_ms: u64,
    /// Whether it has no files, or counts as changed for good.
    is_settled: bool,
}

impl ChangeWatcher {
    /// Seconds between two calls of [`ChangeWatcher::start_round`].
    pub const INTERVAL_S: u64 = 10;

    /// Creates a watcher for the tasks in the directory of records.
    #[must_use]
    pub fn new(records_dir: PathBuf) -> ChangeWatcher {
        let state = State { unlisted: Some(records_dir), ..State::default() };
        ChangeWatcher(Arc::new(Shared { is_stopped: AtomicBool::new(false), state: Mutex::new(state) }))
    }

    /// Starts a comparison in the background. `candidates` has the tasks that may have been suspended since the last one.
    pub fn start_round(&self, candidates: Vec<TaskRecord>) {
        let shared = Arc::clone(&self.0);
        // If no thread can be started, the next round tries again.
        let _ = thread::Builder::new().spawn(move || {
            let due = shared.state.lock().take_due(candidates);
            for (uid, tasks) in due {
                let own = Arc::clone(&shared);
                if thread::Builder::new().spawn(move || own.serve_user(uid, &tasks)).is_err() {
                    shared.state.lock().busy_users.remove(&uid);
                }
            }
        });
    }

    /// Notes no further change, because a shutdown is about to save the files again.
    pub fn stop(&self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

impl State {
    /// Returns the tasks to compare for each user, the newest first, and marks those users as busy.
    fn take_due(&mut self, candidates: Vec<TaskRecord>) -> HashMap<u32, Vec<Watched>> {
        let listed = self.unlisted.take().into_iter().flat_map(|dir| TaskRecord::list(&dir));
        let known = self.tasks.values().map(|task| task.record.clone());
        let records = listed.map(|(_, record)| record).chain(known).chain(candidates);
        let describe = |record: TaskRecord| {
            let ((uid, _), suspended) = (record.checkpoint_usage()?, record.suspended().ok()??);
            let earlier = self.tasks.get(record.dir()).filter(|task| task.suspension == suspended.number);
            Some(Watched {
                is_settled: earlier.is_some_and(|task| task.is_settled),
                suspension: suspended.number,
                suspended_unix_ms: suspended.usage.ended_unix_ms,
                uid,
                record,
            })
        };
        let suspended = records.unique_by(|record| record.dir().to_owned()).filter_map(describe);
        self.tasks = suspended.map(|task| (task.record.dir().to_owned(), task)).collect();
        let due = self.tasks.values().filter(|task| !task.is_settled && !self.busy_users.contains(&task.uid));
        let due = due.cloned().sorted_by_key(|task| Reverse(task.suspended_unix_ms));
        let by_user = due.into_group_map_by(|task| task.uid);
        self.busy_users.extend(by_user.keys());
        by_user
    }
}

impl Shared {
    fn serve_user(&self, uid: u32, tasks: &[Watched]) {
        let changed = self.note_changes(tasks);
        let started = Instant::now();
        if !changed.is_empty()
            && self.state.lock().costly_until.get(&uid).is_none_or(|until| *until <= started)
        {
            for task in changed.iter().take_while(|_| started.elapsed().as_secs() < SAVING_TIME_MAX_S) {
                self.refresh(task);
            }
            self.state
                .lock()
                .costly_until
                .insert(uid, Instant::now() + started.elapsed() * SAVING_COST_DIVISOR);
        }
        self.state.lock().busy_users.remove(&uid);
    }

    /// Returns the tasks whose files are to be saved again.
    fn note_changes<'a>(&self, tasks: &'a [Watched]) -> Vec<&'a Watched> {
        let (mut changed, mut count, mut bytes) = (Vec::new(), 0, 0);
        for task in tasks {
            // Its files need not be read until they are saved.
            let comparison =
                if task.record.has_new_change() { Ok(Comparison::Changed) } else { compare(&task.record) };
            if self.is_stopped.load(Ordering::Relaxed) {
                return Vec::new();
            }
            let noted = comparison.and_then(|comparison| {
                count += usize::from(comparison != Comparison::NoFiles);
                bytes += if let Comparison::Same(read_bytes) = comparison { read_bytes } else { 0 };
                let is_watched = count <= WATCHED_TASKS_MAX && bytes <= WATCHED_BYTES_MAX;
                match comparison {
                    Comparison::NoFiles => self.settle(task),
                    _ if !is_watched => {
                        task.record.note_change(task.suspension).map(|()| self.settle(task))?
                    }
                    Comparison::Same(_) => {}
                    Comparison::Changed => {
                        task.record.note_change(task.suspension).map(|()| changed.push(task))?
                    }
                }
                Ok(())
            });
            noted
                .unwrap_or_else(|error| report(task, "cannot check its temporary files for changes", &error));
        }
        changed
    }

    fn refresh(&self, task: &Watched) {
        let refreshed = task.record.refresh_update(task.suspension, |output| {
            // A shutdown that begins later removes the file.
            let is_stopped = self.is_stopped.load(Ordering::Relaxed);
            if is_stopped { Err(io::ErrorKind::NotFound.into()) } else { write_update(&task.record, output) }
        });
        // The change stays noted, and a later round tries again.
        if let Err(error) = refreshed {
            tracing::debug!(%error, "{}: {UPDATE_FAILURE}", task.record.dir().display());
        }
    }

    fn settle(&self, task: &Watched) {
        if let Some(known) = self.state.lock().tasks.get_mut(task.record.dir()) {
            known.is_settled |= known.suspension == task.suspension;
        }
    }
}

/// Logs an error, unless the task has only been resumed or removed.
fn report(task: &Watched, failure: &str, error: &io::Error) {
    if error.kind() != io::ErrorKind::NotFound {
        warn(&task.record, failure, error);
    }
}

/// Whatever a helper cannot compare counts as changed.
fn compare(record: &TaskRecord) -> io::Result<Comparison> {
    let Some(mut helper) = reading_helper("compare", record)? else { return Ok(Comparison::NoFiles) };
    let report = helper.stderr(Stdio::piped()).output()?.stderr;
    Ok(serde_json::from_slice(&report).unwrap_or(Comparison::Changed))
}

/// Maximum number of one user's tasks that are compared in each round, and size of their files. Those of older ones count as changed.
const WATCHED_TASKS_MAX: usize = 100;
const WATCHED_BYTES_MAX: usize = 128 << 20;

/// Time after which a round saves no further task, so that the next comparison is not late.
const SAVING_TIME_MAX_S: u64 = 5;

/// Saving takes at most a tenth of the time for each user.
const SAVING_COST_DIVISOR: u32 = 10;
