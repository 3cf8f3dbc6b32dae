//! Keeps later tasks from delaying the first job in line that does not fit yet (EASY backfilling).
//!
//! The running tasks are removed in the order in which they are expected to end, until that job fits. A later task may
//! start if it ends by then, or if the job would still fit beside it. A job gets no reservation if it has to wait for a
//! task that is not expected to end soon, so one that can never start keeps nothing idle.

use std::collections::{BTreeMap, VecDeque};

use cluster::queue::Job;

use super::{ActiveTask, Snapshot, subtract_tasks};
use crate::capacity;
use crate::tree::SIGTERM_GRACE_PERIOD;

/// The reservation of one scheduling pass. It is computed only when a later task could start.
#[derive(Default)]
pub(super) struct Backfill<'a> {
    /// Jobs that do not fit and have not been considered for the reservation, in the order of the queue.
    blocked: VecDeque<&'a Job>,
    blocked_count_by_uid: BTreeMap<u32, usize>,
    reservation: Option<Reservation<'a>>,
    /// Number of tasks that were refused after a simulation.
    refusals: usize,
}

#[derive(Clone, Copy)]
struct Reservation<'a> {
    job: &'a Job,
    /// The time by which the job is expected to fit.
    at_unix_ms: u64,
    /// The time by which a task must end to use the reserved resources.
    free_until_unix_ms: u64,
    /// Number of active tasks when the reservation was made. The tasks after those have been backfilled.
    task_count: usize,
}

impl<'a> Backfill<'a> {
    /// Records that a job does not fit now.
    pub(super) fn on_blocked(&mut self, job: &'a Job) {
        let count = self.blocked_count_by_uid.entry(job.owner.uid).or_default();
        if *count < BLOCKED_JOBS_PER_USER_MAX {
            *count += 1;
            self.blocked.push_back(job);
        }
    }

    /// Returns the number of the first job in line, if starting `task` now could delay it.
    pub(super) fn job_delayed_by(
        &mut self,
        snapshot: &Snapshot<'a>,
        active: &[ActiveTask<'a>],
        task: ActiveTask<'a>,
    ) -> Option<u64> {
        while self.reservation.is_none() {
            self.reservation = reserve(snapshot, active, self.blocked.pop_front()?);
        }
        let Reservation { job, at_unix_ms, free_until_unix_ms, task_count } = self.reservation?;
        let outlasts = |task: &ActiveTask<'a>| deadline(task).is_none_or(|end| end > free_until_unix_ms);
        if !outlasts(&task) {
            return None;
        }
        if self.refusals < REFUSALS_PER_PASS_MAX {
            let (earlier, backfilled) = active.split_at(task_count);
            let remaining = backfilled.iter().copied().filter(outlasts).chain([task]).collect();
            if fits_at(snapshot, earlier, job, at_unix_ms, remaining) {
                return None;
            }
        }
        self.refusals += 1;
        Some(job.id)
    }
}

/// Finds the earliest time at which `job` is expected to fit.
fn reserve<'a>(snapshot: &Snapshot<'a>, active: &[ActiveTask<'a>], job: &'a Job) -> Option<Reservation<'a>> {
    let mut ends: Vec<u64> = active.iter().filter_map(|task| expected_end(snapshot, task, job)).collect();
    ends.sort_unstable();
    ends.dedup();
    let fits = |time: &u64| fits_at(snapshot, active, job, *time, Vec::new());
    ends.last().copied().filter(fits)?;
    // Greedy packing is not strictly monotonic, so the nearest times are tried one by one.
    let (near, far) = ends.split_at(ends.len().min(EXACT_END_TIMES_MAX));
    let in_far = || far.get(far.partition_point(|time| !fits(time))).copied();
    let at_unix_ms = near.iter().copied().find(fits).or_else(in_far)?;
    let is_guess = active.iter().any(|task| {
        deadline(task).is_none() && expected_end(snapshot, task, job).is_some_and(|end| end <= at_unix_ms)
    });
    let soon = snapshot.now_unix_ms.saturating_add(SHORT_TASK_MS);
    let free_until_unix_ms = if is_guess { soon } else { at_unix_ms };
    Some(Reservation { job, at_unix_ms, free_until_unix_ms, task_count: active.len() })
}

/// Returns whether a task of `job` fits once the tasks that are expected to end by `unix_ms` are gone, and `remaining`
/// run as well.
fn fits_at<'a>(
    snapshot: &Snapshot<'a>,
    active: &[ActiveTask<'a>],
    job: &Job,
    unix_ms: u64,
    mut remaining: Vec<ActiveTask<'a>>,
) -> bool {
    let mut nodes = snapshot.idle_nodes.clone();
    for task in active {
        if expected_end(snapshot, task, job).is_none_or(|end| end > unix_ms) {
            remaining.push(*task);
        } else if let Some(home) = nodes.iter_mut().find(|node| node.id == task.home) {
            let used = &mut home.resources.memory_used_bytes;
            *used = used.saturating_sub(task.job.spec.memory_bytes);
        }
    }
    capacity::find_home(&job.spec, &subtract_tasks(nodes, remaining)).is_ok()
}

/// Returns when a task is expected to end, or `None` if resources should not be kept idle for `waiting` until then.
fn expected_end(snapshot: &Snapshot<'_>, task: &ActiveTask<'_>, waiting: &Job) -> Option<u64> {
    let (now, horizon_ms) = (snapshot.now_unix_ms, snapshot.queue.settings().reservation_ms);
    if let Some(deadline) = deadline(task) {
        return (deadline <= now.saturating_add(horizon_ms)).then_some(deadline);
    }
    // A user could otherwise keep a node idle behind a task of their own, which may also be waiting for a later job.
    let is_own = task.job.owner.uid == waiting.owner.uid;
    let patience_ms = if is_own { horizon_ms.min(SHORT_TASK_MS) } else { horizon_ms };
    let is_young = now.saturating_sub(task.since_unix_ms) < patience_ms;
    is_young.then(|| task.since_unix_ms.saturating_add(horizon_ms))
}

/// Returns the time by which a task's time limit has ended it, if it has one.
fn deadline(task: &ActiveTask<'_>) -> Option<u64> {
    let grace_ms = SIGTERM_GRACE_PERIOD.as_secs() * 1000;
    Some(task.since_unix_ms.saturating_add(task.job.spec.time_limit_ms?).saturating_add(grace_ms))
}

/// How long a task may use reserved resources while it is unknown when the first job in line can start. It is also how
/// long a job keeps its reservation behind a task of the same user that has no time limit.
const SHORT_TASK_MS: u64 = 600_000;

/// Number of one user's blocked jobs that are considered for the reservation, each at the cost of a simulation.
const BLOCKED_JOBS_PER_USER_MAX: usize = 4;

/// Number of refused tasks after which a pass admits only those that end before the reservation.
const REFUSALS_PER_PASS_MAX: usize = 64;

/// Number of end times that are tried in order. Later ones are searched by bisection.
const EXACT_END_TIMES_MAX: usize = 16;
