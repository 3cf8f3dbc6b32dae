//! Chooses the preemptible tasks that are suspended for a waiting task of higher priority.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cluster::queue::{Job, TaskId, TaskState};

use super::order::Candidate;
use super::{ActiveTask, Snapshot, capacities_without};
use crate::capacity::{self, NodeCapacity};

/// Returns the first of the `blocked` tasks' jobs, by priority, for which suspensions make room, and the fewest tasks
/// that it needs. Those of the lowest priority go first, and among them the youngest.
pub(super) fn choose_victims<'a>(
    snapshot: &Snapshot<'a>,
    active: &[ActiveTask<'a>],
    mut blocked: Vec<Candidate<'a>>,
) -> Option<(&'a Job, Vec<TaskId>)> {
    let (mut yielding, staying): (Vec<_>, Vec<_>) = active.iter().partition(|task| can_yield(snapshot, task));
    yielding.sort_by_key(|task: &ActiveTask<'_>| {
        (task.job.spec.priority, Reverse(task.since_unix_ms), Reverse(task.id))
    });
    blocked.retain(|waiting| {
        yielding.first().is_some_and(|task| task.job.spec.priority < waiting.job.spec.priority)
    });
    blocked.sort_by_key(|waiting| Reverse(waiting.job.spec.priority));
    let mut tries_by_uid = BTreeMap::<u32, usize>::new();
    blocked.retain(|waiting| {
        let tries = tries_by_uid.entry(waiting.job.owner.uid).or_default();
        *tries += 1;
        *tries <= CANDIDATES_PER_USER_MAX
    });
    blocked.into_iter().find_map(|Candidate { job, suspended_at, .. }| {
        let fits = |victims: &[ActiveTask<'a>]| {
            let mut ids: Vec<TaskId> = victims.iter().map(|victim| victim.id).collect();
            ids.sort_unstable();
            let others = yielding.iter().filter(|task| ids.binary_search(&task.id).is_err());
            let mut nodes =
                capacities_without(snapshot, victims, staying.iter().chain(others).copied().collect());
            victims.iter().for_each(|victim| keep_expected(victim, &mut nodes));
            capacity::find_task_place(snapshot.queue, job, suspended_at, &nodes).is_ok()
        };
        let lower = &yielding[..yielding.partition_point(|task| task.job.spec.priority < job.spec.priority)];
        let counts: Vec<usize> = (1..=lower.len()).collect();
        let enough = fits(lower).then(|| counts.partition_point(|count| !fits(&lower[..*count])) + 1)?;
        let mut victims = lower.get(..enough)?.to_vec();
        // Tasks at other nodes, or small ones, may have made no difference.
        let mut step = victims.len().next_power_of_two();
        while step > 0 {
            spare_unneeded(&mut victims, step, fits);
            step /= 2;
        }
        Some((&**job, victims.into_iter().map(|victim| victim.id).collect()))
    })
}

/// Reserves what a victim is expected to keep: as much as in its last suspension, or all if it cannot be saved.
fn keep_expected(ActiveTask { id, job, home, .. }: &ActiveTask<'_>, nodes: &mut [NodeCapacity]) {
    let last = job.stored_task(id.index).and_then(|task| task.marks.last_suspension.as_ref());
    let bytes = match job.spec.obstacle_to_saving() {
        Some(_) => job.spec.memory_bytes,
        None => last.map_or(0, |last| last.kept.reserved_bytes(&job.spec)),
    };
    if let Some(home) = nodes.iter_mut().find(|node| node.id == *home) {
        home.resources.memory_used_bytes = home.resources.memory_used_bytes.saturating_add(bytes);
        home.keep(&job.spec, bytes);
    }
}

/// Removes each group of `step` victims without which the task still `fits`.
fn spare_unneeded<'a>(
    victims: &mut Vec<ActiveTask<'a>>,
    step: usize,
    fits: impl Fn(&[ActiveTask<'a>]) -> bool,
) {
    for start in (0..victims.len()).step_by(step).rev() {
        let rest = [&victims[..start], &victims[victims.len().min(start + step)..]].concat();
        if !rest.is_empty() && fits(&rest) {
            *victims = rest;
        }
    }
}

fn can_yield(snapshot: &Snapshot<'_>, ActiveTask { id, job, home, .. }: &ActiveTask<'_>) -> bool {
    job.spec.options.is_preemptible
        && snapshot.queue.obstacle_to_suspension(*id).is_none()
        && snapshot.idle_node(*home).is_some_and(|home| home.is_reachable)
        && job.stored_task(id.index).is_some_and(|task| {
            matches!(task.state, TaskState::Running { .. }) && task.may_try_suspension(snapshot.now_unix_ms)
        })
}

/// Number of one user's waiting jobs for which a pass looks for victims, each at the cost of a simulation.
const CANDIDATES_PER_USER_MAX: usize = 4;
