//! Selects the tasks of an array by state. Clients poll large arrays, so tasks are visited only where the job's counts
//! do not give the answer.

use std::collections::BTreeSet;

use cluster::queue::{AttemptEnd, Job, Queue, Task, TaskArray};
use itertools::{Either, Itertools};
use machine::reason::{Reason, ReasonCode};

use super::{JobOrTask, state_label};

/// The states that a filter accepts. A client can send any number of them, so they are not searched linearly.
pub(super) struct AcceptedStates<'a>(BTreeSet<&'a str>);

impl<'a> AcceptedStates<'a> {
    /// An empty list accepts all states.
    pub(super) fn new(states: &'a [String]) -> AcceptedStates<'a> {
        AcceptedStates(states.iter().map(String::as_str).collect())
    }

    pub(super) fn accepts_all(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn accepts(&self, subject: JobOrTask<'_>) -> bool {
        self.accepts_label(state_label(subject))
    }

    fn accepts_label(&self, label: &str) -> bool {
        self.accepts_all() || self.0.contains(label)
    }

    /// Returns how many of `count` tasks are accepted, if it is enough to know that each has one of these `labels`.
    fn count_among(&self, labels: &[&str], count: u32) -> Option<usize> {
        let accepted = labels.iter().filter(|label| self.accepts_label(label)).count();
        if count == 0 || accepted == 0 {
            Some(0)
        } else {
            (accepted == labels.len()).then_some(count as usize)
        }
    }
}

/// Returns the lowest `indices_max` indices from `start` on whose tasks have an accepted state, and the number of all
/// such indices.
pub(super) fn select_tasks(
    queue: &Queue,
    job: &Job,
    array: &TaskArray,
    states: &AcceptedStates<'_>,
    start: u32,
    indices_max: usize,
) -> (Vec<u32>, usize) {
    if states.accepts_all() {
        return (array.indices_from(start).take(indices_max).collect(), array.count_from(start) as usize);
    }
    let suspended = job.suspended_tasks().next().map(|_| "suspended");
    let labels: Vec<&str> =
        suspended.into_iter().chain([if job.held { "held" } else { "waiting" }]).collect();
    let waiting = states.count_among(&labels, job.waiting_count());
    let running = states.count_among(&["starting", "running"], job.running_count());
    let done = states.count_among(&["done"], job.ended_count() - job.failed_count());
    let failed = states.count_among(&["failed", "cancelled", "lost"], job.failed_count());
    let count: Option<usize> = [waiting, running, done, failed].into_iter().sum();
    let count = count.filter(|count| *count == 0 || start <= array.first());
    let candidates = if (done, failed) == (Some(0), Some(0)) {
        let indices = unfinished_indices(queue, job, waiting != Some(0)).skip_while(|index| *index < start);
        Either::Left(indices.map(|index| (index, job.stored_task(index))))
    } else {
        Either::Right(tasks_from(job, array, start))
    };
    let accepted = candidates.filter(|(index, task)| states.accepts(JobOrTask::for_task(job, *index, *task)));
    let mut accepted = accepted.map(|(index, _)| index).fuse();
    let indices: Vec<u32> = accepted.by_ref().take(indices_max.min(count.unwrap_or(usize::MAX))).collect();
    let count = count.unwrap_or_else(|| indices.len() + accepted.count());
    (indices, count)
}

/// Counts the failed and the cancelled tasks of an array, and names the first failure. Returns `None` if none has failed.
pub(super) fn describe_failures(job: &Job, may_read_command: bool) -> Option<Vec<Reason>> {
    let results = job.stored_tasks().filter_map(|(index, task)| Some((index, task.state.result()?)));
    let mut failures =
        results.filter(|(_, end)| !end.is_success() && !matches!(end, AttemptEnd::Cancelled { .. }));
    let (index, end) = failures.next()?;
    let failed = 1 + failures.count();
    let (code, cancelled) = match (job.failed_count() as usize).saturating_sub(failed) {
        0 => (ReasonCode::FailedTasks, String::new()),
        count => (ReasonCode::Ended, format!(", {count} cancelled")),
    };
    let tasks = if failed == 1 { "task" } else { "tasks" };
    let end = end.describe(may_read_command);
    Some(vec![
        code.because(format!("{failed} {tasks} failed{cancelled}")),
        ReasonCode::Ended.because(format!("{}: {end}", job.task_label(index))),
    ])
}

/// Iterates in ascending order over the indices of a job's running tasks and, if requested, its waiting ones.
fn unfinished_indices(queue: &Queue, job: &Job, includes_waiting: bool) -> impl Iterator<Item = u32> {
    let running = queue.running_tasks().map(|(id, _, _)| id);
    let running = running.filter(move |id| id.job == job.id).map(|id| id.index);
    let waiting = includes_waiting.then(|| job.indices_to_retry().merge(job.indices_to_start()));
    running.merge(waiting.into_iter().flatten())
}

/// Iterates over the indices from `start` on, each with its task if that is stored. It needs no lookup for each index.
fn tasks_from<'a>(
    job: &'a Job,
    array: &'a TaskArray,
    start: u32,
) -> impl Iterator<Item = (u32, Option<&'a Task>)> {
    let mut stored = job.stored_tasks_from(start).peekable();
    let indices = array.indices_from(start);
    indices.map(move |index| (index, stored.next_if(|(at, _)| *at == index).map(|(_, task)| task)))
}

#[cfg(test)]
mod tests {
    use cluster::queue::{AttemptUsage, Command, Home, JobOwner, JobSpec, Submission, TaskId};
    use transport::NodeId;

    use super::*;

    #[test]
    fn the_selection_equals_a_check_of_every_task() {
        let (node, at_unix_ms, by) = (NodeId([1; 32]), 1, 1000);
        let spec = JobSpec::new(vec![b"/bin/true".to_vec()], b"/".to_vec(), Home::Any);
        let spec = JobSpec { array: Some("2-20:2".parse().unwrap()), retries: 1, ..spec };
        let owner = JobOwner { uid: by, gid: by, groups: vec![], name: None };
        let task = |index| TaskId { job: 1, index };
        let claim = |index, attempt| Command::Claim { task: task(index), attempt, node, at_unix_ms };
        let end = |index, attempt, end| Command::Ended {
            task: task(index),
            attempt,
            node,
            end,
            at_unix_ms,
            usage: AttemptUsage::default(),
            claimed_unix_ms: None,
        };
        let mut queue = Queue::default();
        for command in [
            Command::Submit(Box::new(Submission { owner, origin: node, spec, at_unix_ms })),
            claim(2, 0),
            claim(4, 0),
            claim(6, 0),
            claim(14, 0),
            Command::Started { task: task(6), attempt: 0, node, pid: 7 },
            end(4, 0, AttemptEnd::Exit(0)),
            end(14, 0, AttemptEnd::Exit(1)),
            claim(14, 1),
            end(14, 1, AttemptEnd::Exit(1)),
            Command::Cancel { job: 1, index: Some(10), by, at_unix_ms },
            Command::Hold { job: 1, by },
            end(2, 0, AttemptEnd::Lost { reason: "its guest failed".into() }),
            Command::Cancel { job: 1, index: None, by, at_unix_ms },
        ] {
            queue.apply(command).unwrap();
            check_all_filters(&queue);
        }
        // Task 6 is still being cancelled.
        let expected = "2 tasks failed, 6 cancelled; 1_2: its guest failed";
        assert_eq!(describe_failures(queue.job(1).unwrap(), false).unwrap().iter().join("; "), expected);
    }

    fn check_all_filters(queue: &Queue) {
        let job = queue.job(1).unwrap();
        let array = job.spec.array.as_ref().unwrap();
        let labels = ["waiting", "held", "starting", "running", "done", "failed", "cancelled", "lost"];
        for labels in labels.map(String::from).into_iter().powerset() {
            let states = AcceptedStates::new(&labels);
            for (start, indices_max) in [(0, 100), (0, 1), (5, 2)] {
                let all = array.indices().filter(|index| *index >= start);
                let all = all.filter(|index| states.accepts(JobOrTask::new(job, Some(*index)))).collect_vec();
                let expected = (all.iter().copied().take(indices_max).collect_vec(), all.len());
                let selected = select_tasks(queue, job, array, &states, start, indices_max);
                assert_eq!(selected, expected, "{labels:?} from {start} in {job:?}");
            }
        }
    }
}
