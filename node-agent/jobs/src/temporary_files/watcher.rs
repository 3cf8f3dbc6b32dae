//! Saves the temporary files of suspended tasks again when they change.
//!
//! A power cut leaves only their saved state, in which a lock may still be taken. So a task is [behind](Mark::Behind) from a change
//! until the new state is saved, and while it is not watched. If the boot ends then, the restore asks first.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Instant;

use checkpoint::save::helper::Comparison;
use itertools::Itertools;
use parking_lot::Mutex;

use super::{
    Suspended, boot, for_each_user, list_suspended, mark_unwatched, reading_helper, save_again, warn,
};
use crate::record::{Mark, TaskRecord};

/// Compares the temporary files of a node's suspended tasks with their saved state, until it is dropped.
#[derive(Debug)]
pub struct ChangeWatcher(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    records_dir: PathBuf,
    state: Mutex<State>,
    /// Locked while a mark is cleared, so that none is cleared after the watcher's end.
    phase: Mutex<Phase>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Watching,
    /// The last updates have begun, and the boot ends soon after the watcher.
    ShuttingDown,
    Ended,
}

#[derive(Debug, Default)]
struct State {
    /// Whether the records have been listed. The queue may be unknown after the agent's start.
    has_listed: bool,
    /// The suspended tasks, by the directories of their records.
    tasks: HashMap<PathBuf, Watched>,
    /// Each is locked during the work for its user, who can stall the helper, as with a FUSE server.
    users: HashMap<u32, Arc<Mutex<Saving>>>,
}

#[derive(Clone, Debug)]
struct Watched {
    task: Suspended,
    has_no_files: bool,
}

#[derive(Debug, Default)]
struct Saving {
    /// Until when a user's changes are only marked, because saving the last ones has taken long.
    costly_until: Option<Instant>,
}

impl ChangeWatcher {
    /// Seconds between two calls of [`ChangeWatcher::start_round`].
    pub const INTERVAL_S: u64 = 10;

    /// Creates a watcher for the tasks in the directory of records. None may be resumed before this.
    #[must_use]
    pub fn new(records_dir: PathBuf) -> ChangeWatcher {
        boot::begin(&records_dir);
        ChangeWatcher(Arc::new(Shared {
            records_dir,
            state: Mutex::default(),
            phase: Mutex::new(Phase::Watching),
        }))
    }

    /// Starts a comparison in the background. `candidates` has the tasks that may have been suspended since the last one.
    pub fn start_round(&self, candidates: Vec<TaskRecord>) {
        let shared = Arc::clone(&self.0);
        // If no thread can be started, the next round tries again.
        let _ = thread::Builder::new().spawn(move || {
            for_each_user(shared.list_due(candidates), |uid, tasks| {
                match shared.saving_of(uid).try_lock() {
                    Some(mut saving) => shared.save_changed(&shared.mark_changed(tasks), &mut saving),
                    // The last round is still under way.
                    None => shared.stop_watching(tasks),
                }
            });
        });
    }

    /// Returns the thread that saves all tasks again. Those that this shutdown has suspended are compared first, so that they are
    /// not held if no time or space is left.
    #[must_use]
    pub fn start_last_updates(&self, shutdown_unix_ms: u64) -> JoinHandle<()> {
        *self.0.phase.lock() = Phase::ShuttingDown;
        let (shared, all) = (Arc::clone(&self.0), list_suspended(&self.0.records_dir));
        let is_earlier = move |task: &Suspended| task.unix_ms < shutdown_unix_ms;
        // All are marked first, because the agent may exit before any is done.
        for task in all.iter().filter(|task| is_earlier(task)) {
            report(task, MARK_FAILURE, task.record.set_mark(Mark::Behind, true));
        }
        thread::spawn(move || {
            for_each_user(all, |uid, tasks| {
                let saving = shared.saving_of(uid);
                let _saving = saving.lock();
                for task in
                    tasks.iter().filter(|task| is_earlier(task) || !shared.mark(task, compare(&task.record)))
                {
                    report(task, UPDATE_FAILURE, shared.save(task));
                }
            });
        })
    }
}

impl Drop for ChangeWatcher {
    fn drop(&mut self) {
        if std::mem::replace(&mut *self.0.phase.lock(), Phase::Ended) == Phase::Watching {
            mark_unwatched(&self.0.records_dir);
        }
    }
}

impl Shared {
    /// Returns the tasks to compare, the newest first.
    fn list_due(&self, mut candidates: Vec<TaskRecord>) -> Vec<Suspended> {
        let mut state = self.state.lock();
        if !std::mem::replace(&mut state.has_listed, true) {
            candidates.extend(TaskRecord::list(&self.records_dir).into_iter().map(|(_, record)| record));
        }
        let known = state.tasks.values().map(|known| known.task.record.clone());
        let records = known.chain(candidates).unique_by(|record| record.dir().to_owned());
        let watch = |task: Suspended| {
            let earlier = state.tasks.get(task.record.dir()).filter(|known| known.task.number == task.number);
            let has_no_files = earlier.is_some_and(|known| known.has_no_files);
            (task.record.dir().to_owned(), Watched { task, has_no_files })
        };
        state.tasks = records.filter_map(Suspended::of).map(watch).collect();
        let is_due = |known: &&Watched| !known.has_no_files || known.task.record.has_mark(Mark::Behind);
        let due = state.tasks.values().filter(is_due).map(|known| known.task.clone());
        due.sorted_by_key(|task| Reverse(task.unix_ms)).collect()
    }

    fn saving_of(&self, uid: u32) -> Arc<Mutex<Saving>> {
        Arc::clone(self.state.lock().users.entry(uid).or_default())
    }

    /// Returns those of a user's tasks whose files are to be saved again.
    fn mark_changed<'a>(&self, tasks: &'a [Suspended]) -> Vec<&'a Suspended> {
        let (mut changed, mut count, mut files, mut bytes) = (Vec::new(), 0, 0, 0);
        for (index, task) in tasks.iter().enumerate() {
            let comparison = compare(&task.record);
            count += usize::from(comparison.entries > 0);
            (files, bytes) = (files + comparison.files, bytes + comparison.bytes);
            if count > WATCHED_TASKS_MAX || files > Comparison::FILES_MAX || bytes > WATCHED_BYTES_MAX {
                self.stop_watching(&tasks[index..]);
                break;
            }
            changed.extend((!self.mark(task, comparison)).then_some(task));
            if let Some(known) = self.state.lock().tasks.get_mut(task.record.dir()) {
                known.has_no_files = comparison.entries == 0 && known.task.number == task.number;
            }
        }
        changed
    }

    /// Marks the task according to the comparison, and returns whether it is current.
    fn mark(&self, task: &Suspended, Comparison { is_same, .. }: Comparison) -> bool {
        let marked =
            if is_same { self.mark_current(task) } else { task.record.set_mark_durably(Mark::Behind) };
        report(task, MARK_FAILURE, marked);
        is_same
    }

    /// Marks tasks that a round cannot compare, unless that would undo the last updates.
    fn stop_watching(&self, tasks: &[Suspended]) {
        for task in tasks.iter().take_while(|_| *self.phase.lock() == Phase::Watching) {
            report(task, MARK_FAILURE, task.record.set_mark_durably(Mark::Behind));
        }
    }

    fn save_changed(&self, changed: &[&Suspended], saving: &mut Saving) {
        let started = Instant::now();
        if changed.is_empty() || saving.costly_until.is_some_and(|until| started < until) {
            return;
        }
        for task in changed.iter().take_while(|_| started.elapsed().as_secs() < SAVING_TIME_MAX_S) {
            // The task stays marked, and a later round tries again.
            if let Err(error) = self.save(task) {
                tracing::debug!(%error, "{}: {UPDATE_FAILURE}", task.record.dir().display());
            }
        }
        saving.costly_until = Some(Instant::now() + started.elapsed() * SAVING_COST_DIVISOR);
    }

    fn save(&self, task: &Suspended) -> io::Result<()> {
        save_again(task).and_then(|()| self.mark_current(task))
    }

    fn mark_current(&self, task: &Suspended) -> io::Result<()> {
        let phase = self.phase.lock();
        let cleared =
            if *phase == Phase::Ended { None } else { task.record.set_mark(Mark::Behind, false)? };
        drop(phase);
        cleared.map_or(Ok(()), |checkpoint| checkpoint.sync_all())
    }
}

/// Logs an error, unless the task has only been resumed or removed.
fn report<T>(task: &Suspended, failure: &str, result: io::Result<T>) {
    if let Some(error) = result.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        warn(&task.record, failure, &error);
    }
}

/// Whatever a helper cannot compare counts as changed.
fn compare(record: &TaskRecord) -> Comparison {
    let compared = || -> io::Result<Comparison> {
        let helper = reading_helper("compare", record, record.open_latest_update()?);
        Ok(serde_json::from_slice(&helper?.stderr(Stdio::piped()).output()?.stderr)?)
    };
    compared().unwrap_or(Comparison { entries: 1, ..Comparison::default() })
}

const MARK_FAILURE: &str = "cannot note whether its temporary files have changed";
const UPDATE_FAILURE: &str = "cannot save its temporary files again";

/// Maximum number of one user's tasks that are compared in each round, and size of their files.
const WATCHED_TASKS_MAX: usize = 100;
const WATCHED_BYTES_MAX: usize = 128 << 20;

/// Time after which a round saves no further task, so that the next comparison is not late.
const SAVING_TIME_MAX_S: u64 = 5;

/// Saving takes at most a tenth of the time for each user.
const SAVING_COST_DIVISOR: u32 = 10;
