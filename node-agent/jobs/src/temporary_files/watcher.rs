//! Notes on the disk which suspended tasks' temporary files have changed.
//!
//! A power cut leaves only their saved state, in which a lock may still be taken. The restore of such a task then asks first.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use checkpoint::save::helper::Comparison;
use itertools::Itertools;
use parking_lot::Mutex;

use super::{reading_helper, warn};
use crate::record::TaskRecord;

/// Compares the temporary files of a node's suspended tasks with their saved state.
#[derive(Debug)]
pub struct ChangeWatcher(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    is_stopped: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The directory of the records, until it has been listed. The queue may be unknown after the agent's start.
    unlisted: Option<PathBuf>,
    /// The suspended tasks, by the directories of their records.
    tasks: HashMap<PathBuf, Watched>,
    /// The users whose last round has not ended. A user can stall the helper, as with a FUSE server.
    busy_users: HashSet<u32>,
}

#[derive(Clone, Debug)]
struct Watched {
    record: TaskRecord,
    uid: u32,
    suspension: u32,
    suspended_unix_ms: u64,
    /// Whether it has no files, or its change is noted.
    is_settled: bool,
}

impl ChangeWatcher {
    /// Seconds between two calls of [`ChangeWatcher::start_round`].
    pub const INTERVAL_S: u64 = 10;

    /// Creates a watcher for the tasks in the directory of records.
    #[must_use]
    pub fn new(records_dir: PathBuf) -> ChangeWatcher {
        let state = State { unlisted: Some(records_dir), tasks: HashMap::new(), busy_users: HashSet::new() };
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
                if thread::Builder::new().spawn(move || own.compare_all(uid, &tasks)).is_err() {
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
    fn compare_all(&self, uid: u32, tasks: &[Watched]) {
        let mut same_count = 0;
        for task in tasks {
            let comparison = compare(&task.record);
            if self.is_stopped.load(Ordering::Relaxed) {
                break;
            }
            let settled = match comparison {
                Ok(Comparison::Same) if same_count < WATCHED_TASKS_MAX => {
                    same_count += 1;
                    continue;
                }
                Ok(Comparison::NoFiles) => Ok(()),
                Ok(Comparison::Same | Comparison::Changed) => task.record.note_change(task.suspension),
                Err(error) => Err(error),
            };
            match settled {
                Ok(()) => self.settle(task),
                Err(error) => warn(&task.record, "cannot check its temporary files for changes", &error),
            }
        }
        self.state.lock().busy_users.remove(&uid);
    }

    fn settle(&self, task: &Watched) {
        if let Some(known) = self.state.lock().tasks.get_mut(task.record.dir()) {
            known.is_settled |= known.suspension == task.suspension;
        }
    }
}

/// Whatever a helper cannot compare counts as changed.
fn compare(record: &TaskRecord) -> io::Result<Comparison> {
    let Some(mut helper) = reading_helper("compare", record)? else { return Ok(Comparison::NoFiles) };
    let report = helper.stderr(Stdio::piped()).output()?.stderr;
    Ok(serde_json::from_slice(&report).unwrap_or(Comparison::Changed))
}

/// Maximum number of one user's tasks that are compared in each round. The files of older ones count as changed.
const WATCHED_TASKS_MAX: usize = 100;
