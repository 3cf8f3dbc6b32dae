//! Keeps later tasks from delaying the first job in line that does not fit yet (EASY backfilling).
//!
//! The running tasks are removed in the order in which they are expected to end, until that job fits. A later task may
//! start if it ends by then, or if the job would still fit beside it. A job gets no reservation if it has to wait for a
//! task that is not expected to end soon, so one that can never start keeps nothing idle.
//!
//! A task without a time limit may end at any moment or not for a long time. The job gets a reservation for each of
//! these two [forecasts](Forecast) in which it fits, and a later task must respect both.

use std::collections::{BTreeMap, VecDeque};

use cluster::queue::{Job, TaskId};
use itertools::Itertools;

use super::{ActiveTask, Snapshot, capacities_without};
use crate::capacity::{self, GuestCharge, SuspendedAt};
use crate::tree::SIGTERM_GRACE_PERIOD;

/// The reservations of one scheduling pass. They are computed only when a later task could start.
#[derive(Default)]
pub(super) struct Backfill<'a> {
    /// Jobs that do not fit and have not been considered for the reservation, in the order of the queue. Each has
    /// the home of its next task, if that is suspended.
    blocked: VecDeque<(&'a Job, Option<SuspendedAt>)>,
    blocked_count_by_uid: BTreeMap<u32, usize>,
    /// The reservations of the first job that has any.
    reservations: Vec<Reservation<'a>>,
    /// Number of tasks that were refused after a simulation.
    refusals: usize,
}

struct Reservation<'a> {
    job: &'a Job,
    suspended_at: Option<SuspendedAt>,
    forecast: Forecast,
    /// The last end for which the job has to wait.
    at: End,
    /// Number of active tasks when the reservation was made. The tasks after those have been backfilled.
    task_count: usize,
}

/// An assumption about the running tasks that have no time limit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Forecast {
    /// They end before any task reaches its time limit.
    UnlimitedEndFirst,
    /// They keep running.
    UnlimitedContinue,
}

/// When a task is expected to end. Earlier ends compare as less.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    /// The task has no time limit. Such tasks are assumed to end one by one, the oldest first.
    AnyMoment { since_unix_ms: u64, task: TaskId },
    /// The task's time limit has ended it by this time.
    Deadline { unix_ms: u64 },
}

impl<'a> Backfill<'a> {
    /// Records that a job does not fit now.
    pub(super) fn on_blocked(&mut self, job: &'a Job, suspended_at: Option<SuspendedAt>) {
        let count = self.blocked_count_by_uid.entry(job.owner.uid).or_default();
        if *count < BLOCKED_JOBS_PER_USER_MAX {
            *count += 1;
            self.blocked.push_back((job, suspended_at));
        }
    }

    /// Returns the number of the first job in line, if starting `task` now could delay it.
    pub(super) fn job_delayed_by(
        &mut self,
        snapshot: &Snapshot<'a>,
        active: &[ActiveTask<'a>],
        task: ActiveTask<'a>,
    ) -> Option<u64> {
        let spec = &task.job.spec;
        let mut waiting =
            self.reservations.iter().map(|it| it.job).chain(self.blocked.iter().map(|(job, _)| *job));
        let needs_nothing = spec.cpus == 0 && spec.memory_bytes == 0 && !spec.needs_devices();
        if needs_nothing && !waiting.any(|job| job.spec.is_exclusive()) {
            return None;
        }
        while self.reservations.is_empty() {
            let job = self.blocked.pop_front()?;
            let forecasts = [Forecast::UnlimitedEndFirst, Forecast::UnlimitedContinue].into_iter();
            self.reservations
                .extend(forecasts.filter_map(|forecast| reserve(snapshot, active, job, forecast)));
        }
        let may_simulate = self.refusals < REFUSALS_PER_PASS_MAX;
        let mut outlasted = self.reservations.iter().filter(|reservation| reservation.is_outlasted_by(&task));
        let violated = outlasted
            .find(|reservation| !may_simulate || !reservation.fits_beside(snapshot, active, task))?;
        self.refusals += 1;
        Some(violated.job.id)
    }
}

impl<'a> Reservation<'a> {
    /// Returns whether a task that has been backfilled may still run when the job is expected to fit.
    fn is_outlasted_by(&self, task: &ActiveTask<'_>) -> bool {
        deadline(task).is_none_or(|unix_ms| self.at < End::Deadline { unix_ms })
    }

    /// Returns whether the job still fits if `task` is backfilled too.
    fn fits_beside(&self, snapshot: &Snapshot<'a>, active: &[ActiveTask<'a>], task: ActiveTask<'a>) -> bool {
        let (earlier, backfilled) = active.split_at(self.task_count);
        let remaining = backfilled.iter().copied().filter(|other| self.is_outlasted_by(other));
        self.fits(snapshot, earlier, remaining.chain([task]).collect())
    }

    /// Returns whether a task of the job fits once the `earlier` tasks that it waits for are gone, and `remaining` run
    /// as well.
    fn fits(
        &self,
        snapshot: &Snapshot<'a>,
        earlier: &[ActiveTask<'a>],
        mut remaining: Vec<ActiveTask<'a>>,
    ) -> bool {
        let (gone, staying): (Vec<_>, Vec<_>) = earlier.iter().partition(|task| {
            expected_end(snapshot, task, self.job, self.forecast).is_some_and(|end| end <= self.at)
        });
        remaining.extend(staying);
        capacity::find_task_place(
            snapshot.queue,
            self.job,
            self.suspended_at,
            &capacities_without(snapshot, &gone, remaining),
        )
        .is_ok()
    }
}

/// Keeps no memory free for a task that waits for its home behind tasks that are not expected to end soon.
pub(super) fn ignore_distant_returns(snapshot: &Snapshot<'_>, tasks: &mut [ActiveTask<'_>]) {
    let mut is_near_by_job = BTreeMap::new();
    for index in 0..tasks.len() {
        let ActiveTask { job, home, away: Some(away @ GuestCharge { keeps_home_free: true, .. }), .. } =
            tasks[index]
        else {
            continue;
        };
        let is_near = is_near_by_job.entry(job.id).or_insert_with(|| {
            let staying = tasks.iter().filter(|task| {
                task.memory_node() == Some(home)
                    && expected_end(snapshot, task, job, Forecast::UnlimitedEndFirst).is_none()
            });
            let bytes = staying
                .map(|task| task.job.spec.memory_bytes)
                .fold(job.spec.memory_bytes, u64::saturating_add);
            snapshot.idle_node(home).is_some_and(|home| bytes <= home.reservable_bytes())
        });
        tasks[index].away = Some(GuestCharge { keeps_home_free: *is_near, ..away });
    }
}

/// Finds the earliest end after which `job` is expected to fit.
fn reserve<'a>(
    snapshot: &Snapshot<'a>,
    active: &[ActiveTask<'a>],
    (job, suspended_at): (&'a Job, Option<SuspendedAt>),
    forecast: Forecast,
) -> Option<Reservation<'a>> {
    let ends = active.iter().filter_map(|task| expected_end(snapshot, task, job, forecast));
    let ends: Vec<End> = ends.sorted_unstable().dedup().collect();
    // The two forecasts differ only in the tasks without a time limit.
    if forecast == Forecast::UnlimitedEndFirst && !matches!(ends.first(), Some(End::AnyMoment { .. })) {
        return None;
    }
    let reservation_at = |at: End| Reservation { job, suspended_at, forecast, at, task_count: active.len() };
    let fits = |end: &End| reservation_at(*end).fits(snapshot, active, Vec::new());
    ends.last().copied().filter(fits)?;
    // Greedy packing is not strictly monotonic, so the nearest ends are tried one by one.
    let (near, far) = ends.split_at(ends.len().min(EXACT_END_TIMES_MAX));
    let in_far = || far.get(far.partition_point(|end| !fits(end))).copied();
    let at = near.iter().copied().find(fits).or_else(in_far)?;
    Some(reservation_at(at))
}

/// Returns when a task is expected to end, or `None` if resources should not be kept idle for `waiting` until then.
fn expected_end(
    snapshot: &Snapshot<'_>,
    task: &ActiveTask<'_>,
    waiting: &Job,
    forecast: Forecast,
) -> Option<End> {
    let (now, horizon_ms) = (snapshot.now_unix_ms, snapshot.queue.settings().reservation_ms);
    if let Some(unix_ms) = deadline(task) {
        return (unix_ms <= now.saturating_add(horizon_ms)).then_some(End::Deadline { unix_ms });
    }
    // A user could otherwise keep a node idle behind a task of their own, which may also be waiting for a later job.
    let is_own = task.job.owner.uid == waiting.owner.uid;
    let patience_ms = if is_own { horizon_ms.min(OWN_TASK_RESERVATION_MS) } else { horizon_ms };
    let is_young = now.saturating_sub(task.since_unix_ms) < patience_ms;
    let end = End::AnyMoment { since_unix_ms: task.since_unix_ms, task: task.id };
    (is_young && forecast == Forecast::UnlimitedEndFirst).then_some(end)
}

/// Returns the time by which a task's time limit has ended it, if it has one. That time is unknown for a task whose
/// memory is at a guest, because a wait for its home does not count.
fn deadline(task: &ActiveTask<'_>) -> Option<u64> {
    let limit_ms = task.job.spec.time_limit_ms.filter(|_| task.away.is_none())?;
    let grace_ms = SIGTERM_GRACE_PERIOD.as_secs() * 1000;
    Some(task.since_unix_ms.saturating_add(limit_ms).saturating_add(grace_ms))
}

/// How long a job keeps its reservation behind a task of the same user that has no time limit.
const OWN_TASK_RESERVATION_MS: u64 = 600_000;

/// Number of one user's blocked jobs that are considered for the reservation, each at the cost of a simulation.
const BLOCKED_JOBS_PER_USER_MAX: usize = 4;

/// Number of refused tasks after which a pass admits only those that end before the reservation.
const REFUSALS_PER_PASS_MAX: usize = 64;

/// Number of end times that are tried in order. Later ones are searched by bisection.
const EXACT_END_TIMES_MAX: usize = 16;
