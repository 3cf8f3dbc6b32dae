//! Builds the rows that `homing jobs` displays.

use std::collections::{BTreeMap, HashSet};
use std::ops::RangeInclusive;

use cluster::State as ClusterState;
use cluster::queue::{AttemptEnd, Job, ProgramSpec, State, Task, TaskId};
use machine::accounts::user_name;
use machine::exit::Failure;
use machine::units::format_mib;
use protocol::api::jobs::{JobResponse, JobRow, ROWS_MAX};
use protocol::peer::TaskUsage;
use transport::NodeId;

use super::{Context, Jobs};
use crate::agent::access::Caller;
use crate::agent::permissions::Action;
use crate::view;
use jobs::capacity::{self, NodeCapacity};

impl Jobs {
    /// Returns a row for each job or, if `job` is given, for each of its tasks.
    pub(super) fn rows(
        &self,
        context: &Context<'_>,
        caller: Caller,
        job: Option<&str>,
        all: bool,
    ) -> Result<JobResponse, Failure> {
        let cluster_state = self.cluster_state();
        let nodes = self.node_capacities(context, &cluster_state);
        let usage = self.current_usage(context, &cluster_state);
        let row = |job: &Job, index| self.row(context, caller, (job, index), &nodes, &usage);
        let (mut rows, count) = match job {
            None => {
                let has_processes = |job: &Job| usage_of_job(&usage, job, None).next().is_some();
                let jobs = cluster_state.queue.jobs();
                let shown: Vec<_> =
                    jobs.filter(|job| all || !job.is_finished() || has_processes(job)).collect();
                let skipped = shown.len().saturating_sub(ROWS_MAX);
                // If there are too many jobs, show the newest.
                let rows: Vec<JobRow> = shown.iter().skip(skipped).map(|job| row(job, None)).collect();
                (rows, shown.len())
            }
            Some(text) => {
                let (job, index) = self.find_job(caller, text)?;
                match (index, job.spec.array) {
                    (None, Some(array)) => {
                        let indices = std::iter::successors(Some(array.first()), |index| array.next(*index));
                        let rows = indices.take(ROWS_MAX).map(|index| row(&job, Some(index)));
                        (rows.collect(), job.task_count() as usize)
                    }
                    _ => (vec![row(&job, index)], 1),
                }
            }
        };
        rows.truncate(ROWS_MAX);
        let more = u32::try_from(count - rows.len()).unwrap_or(u32::MAX);
        Ok(JobResponse::Rows { rows, more })
    }

    pub(super) fn single_row_response(
        &self,
        context: &Context<'_>,
        caller: Caller,
        job: &Job,
        index: Option<u32>,
    ) -> JobResponse {
        let cluster_state = self.cluster_state();
        let (nodes, usage) =
            (self.node_capacities(context, &cluster_state), self.current_usage(context, &cluster_state));
        JobResponse::Row(Box::new(self.row(context, caller, (job, index), &nodes, &usage)))
    }

    /// Returns the usage reports that match the queue: from the task's home, for its latest attempt, and agreeing on
    /// whether it has ended.
    fn current_usage<'a>(&'a self, context: &'a Context<'_>, state: &ClusterState) -> UsageByTask<'a> {
        let is_current = |(home, usage): &(NodeId, &TaskUsage)| {
            let task = state.queue.job(usage.task.job).and_then(|job| job.stored_task(usage.task.index));
            task.is_some_and(|task| {
                (task.state.last_node(), task.attempt, task.state.end().is_some())
                    == (Some(*home), usage.attempt, usage.is_over)
            })
        };
        self.all_usage(context).filter(is_current).map(|(_, usage)| (usage.task, usage)).collect()
    }

    fn row(
        &self,
        context: &Context<'_>,
        caller: Caller,
        (job, index): (&Job, Option<u32>),
        capacities: &[NodeCapacity],
        usage: &UsageByTask<'_>,
    ) -> JobRow {
        // A single task is shown with its own state, an array with its counts.
        let task_index = index.or_else(|| job.spec.array.is_none().then_some(0));
        let task = task_index.and_then(|index| job.stored_task(index));
        let end = task_index.map_or_else(|| job.end(), |index| job.end_of(index));
        let home = task.and_then(|task| task.state.last_node());
        let pid = match task.map(|task| &task.state) {
            Some(State::Running { pid, .. }) => *pid,
            _ => None,
        };
        let (started_unix_ms, ended_unix_ms) = start_and_end_times(job, task_index, task);
        let usage: Vec<&TaskUsage> = usage_of_job(usage, job, task_index).collect();
        let sum = |part: fn(&TaskUsage) -> Option<u64>| {
            usage.iter().filter_map(|usage| part(usage)).reduce(u64::saturating_add)
        };
        let mut seen = HashSet::new();
        let nodes = usage.iter().flat_map(|usage| &usage.nodes);
        let nodes = nodes.filter(|node| seen.insert(**node)).take(NODES_NAMED_MAX);
        let nodes: Vec<String> = nodes.map(|node| context.peers.name_of_number(*node)).collect();
        let may_read = caller.is_allowed(Action::ReadCommand, job.owner.uid);
        let note = Some(self.status_note(context, job, task_index, task, end, capacities))
            .filter(|note| !note.is_empty());
        // The reason can contain the owner's file names.
        let obstacle = self.migration_obstacle(context, job).filter(|_| may_read && end.is_none());
        let notes = note.into_iter().chain(obstacle).chain(usage_notes(job, &usage));
        let location =
            |(home, pid)| match usage.first().filter(|usage| usage.processes > 1).and(nodes.first()) {
                Some(busiest) => busiest.clone(),
                None => self.location_of(context, home, pid),
            };
        JobRow {
            id: index.map_or_else(|| job.id.to_string(), |index| job.label(index)),
            name: job.spec.name.clone(),
            command: command_text(job, task_index, may_read),
            user: user_name(job.owner.uid),
            state: state_label(job, task_index, task, end).into(),
            home: home.map(|home| context.peers.name_of(home)),
            at: home.zip(pid).map(location),
            pid,
            array: job.spec.array.filter(|_| index.is_none()).map(|array| array.to_string()),
            waiting: job.waiting_count(),
            running: job.active_count(),
            done: job.ended_count() - job.failed_count(),
            failed: job.failed_count(),
            priority: job.spec.priority,
            cpus: job.spec.cpus,
            memory_bytes: job.spec.memory_bytes,
            attempt: task.map_or(0, |task| task.attempt),
            code: end.map(|end| end.code()),
            note: notes.collect::<Vec<_>>().join("; "),
            submitted_unix_ms: job.at_unix_ms,
            started_unix_ms,
            ended_unix_ms,
            memory_limit_bytes: job.spec.memory_limit_bytes(),
            processes: usage.iter().fold(0, |sum, usage| usage.processes.saturating_add(sum)),
            cpu_time_ms: sum(|usage| Some(usage.cpu_ms)),
            memory_used_bytes: sum(|usage| usage.memory_bytes),
            nodes,
        }
    }

    /// Returns why a job's tasks cannot migrate from their home, if a home has reported a reason.
    fn migration_obstacle(&self, context: &Context<'_>, job: &Job) -> Option<String> {
        let reported = context.peers.members.iter().filter_map(|member| context.peers.accounting(member.id));
        let mut reported = reported.flat_map(|accounting| &accounting.immobile);
        let find_reported = || reported.find(|(id, _)| *id == job.id).map(|(_, reason)| reason);
        let reason = self.usage.immobile.get(&job.id).or_else(find_reported)?;
        Some(format!("cannot migrate: {}", view::shorten(reason)))
    }

    /// Returns the note that explains why a job or task is waiting, or how it ended.
    fn status_note(
        &self,
        context: &Context<'_>,
        job: &Job,
        task_index: Option<u32>,
        task: Option<&Task>,
        end: Option<&AttemptEnd>,
        capacities: &[NodeCapacity],
    ) -> String {
        if let Some(end) = end {
            return if end.is_success() { String::new() } else { end.to_string() };
        }
        // A local startup error no longer applies once another node has claimed the task.
        let is_here = |id: &TaskId| {
            let state = job.stored_task(id.index).map(|task| &task.state);
            state.is_none_or(|state| *state == State::Waiting || state.node() == Some(self.me.id))
        };
        let mut local = self.local_tasks.range(task_range(job, task_index)).filter(|(id, _)| is_here(id));
        let obstacle = local.find_map(|(_, local)| local.error.as_ref()).map(ToString::to_string);
        if let Some(home) = task.and_then(|task| task.state.node()) {
            let is_unreachable =
                capacities.iter().any(|capacity| capacity.id == home && !capacity.is_reachable);
            let unreachable =
                is_unreachable.then(|| format!("its home {} does not answer", context.peers.name_of(home)));
            let cancelling =
                task.filter(|task| task.cancel.is_some()).map(|_| "it is being cancelled".to_owned());
            let notes: Vec<String> = [cancelling, unreachable, obstacle].into_iter().flatten().collect();
            return notes.join("; ");
        }
        let previous_attempt = task.and_then(|task| task.last_end.as_ref());
        let previous_attempt =
            previous_attempt.map(|end| format!("; the last attempt: {end}")).unwrap_or_default();
        obstacle.unwrap_or_else(|| self.waiting_reason(context, job, capacities)) + &previous_attempt
    }

    fn waiting_reason(&self, context: &Context<'_>, job: &Job, capacities: &[NodeCapacity]) -> String {
        if job.waiting_count() == 0 {
            return String::new();
        }
        if job.held {
            return "held".into();
        }
        if !job.waits_for.is_empty() {
            let jobs: Vec<String> =
                job.waits_for.iter().take(JOBS_NAMED_MAX).map(ToString::to_string).collect();
            return format!("waits for job {}", jobs.join(", "));
        }
        if job.startable_count() == 0 {
            return format!("limited to {} tasks at a time", job.active_count());
        }
        let first = self.queue_head.and_then(|head| head.blocking_job(job));
        match (capacity::find_home(&job.spec, capacities), first) {
            (Err(reason), _) => reason.to_string(),
            (Ok(_), Some(first)) => format!("the next free cores are reserved for job {first}"),
            (Ok(home), _) if home == self.me.id => "about to start".into(),
            (Ok(home), _) => format!("about to start on {}", context.peers.name_of(home)),
        }
    }

    /// Returns the node on which a process runs, according to its home's last report.
    fn location_of(&self, context: &Context<'_>, home: NodeId, pid: u32) -> String {
        if home == self.me.id {
            return context.programs.current_node(pid);
        }
        let report = context.peers.get(home).and_then(|peer| peer.report.as_ref());
        let process = report.and_then(|report| report.processes.iter().find(|process| process.pid == pid));
        process.map_or_else(|| context.peers.name_of(home), |process| process.at.clone())
    }
}

type UsageByTask<'a> = BTreeMap<TaskId, &'a TaskUsage>;

fn usage_of_job<'a>(
    usage: &'a UsageByTask<'_>,
    job: &Job,
    task_index: Option<u32>,
) -> impl Iterator<Item = &'a TaskUsage> {
    usage.range(task_range(job, task_index)).map(|(_, usage)| *usage)
}

/// Returns the IDs of all tasks of a job, or of only the one with this index.
fn task_range(job: &Job, task_index: Option<u32>) -> RangeInclusive<TaskId> {
    let task = |index| TaskId { job: job.id, index };
    task(task_index.unwrap_or(0))..=task(task_index.unwrap_or(u32::MAX))
}

fn usage_notes(job: &Job, usage: &[&TaskUsage]) -> impl Iterator<Item = String> {
    let reserved_bytes = job.spec.memory_bytes;
    let peak_bytes = usage.iter().filter(|usage| !usage.is_over).filter_map(|usage| usage.memory_bytes).max();
    let exceeded = peak_bytes.filter(|bytes| reserved_bytes > 0 && *bytes > reserved_bytes).map(|bytes| {
        let subject = if usage.len() > 1 { "a task uses" } else { "uses" };
        format!("{subject} {}, more than the {} it reserved", format_mib(bytes), format_mib(reserved_bytes))
    });
    let leftovers: u64 =
        usage.iter().filter(|usage| usage.is_over).map(|usage| u64::from(usage.processes)).sum();
    let leftovers = (leftovers > 0)
        .then(|| format!("{leftovers} process{} left running", if leftovers == 1 { "" } else { "es" }));
    exceeded.into_iter().chain(leftovers)
}

fn state_label(
    job: &Job,
    task_index: Option<u32>,
    task: Option<&Task>,
    end: Option<&AttemptEnd>,
) -> &'static str {
    match (end, task.map(|task| &task.state)) {
        (Some(end), _) => end.name(),
        (None, Some(state @ State::Running { .. })) => state.name(),
        (None, _) if task_index.is_none() && job.active_count() > 0 => "running",
        (None, _) if job.held => "held",
        (None, _) => "waiting",
    }
}

fn start_and_end_times(
    job: &Job,
    task_index: Option<u32>,
    task: Option<&Task>,
) -> (Option<u64>, Option<u64>) {
    match task.map(|task| &task.state) {
        Some(State::Running { at_unix_ms, .. }) => (Some(*at_unix_ms), None),
        Some(State::Ended { at_unix_ms, .. }) => (None, Some(*at_unix_ms)),
        _ if task_index.is_none() => (None, job.finished_at_unix_ms),
        _ => (None, None),
    }
}

fn command_text(job: &Job, task_index: Option<u32>, in_full: bool) -> String {
    let text = |word: &Vec<u8>| String::from_utf8_lossy(word).into_owned();
    let words = match &job.spec.program {
        ProgramSpec::Command(words) => words.iter().map(text).collect::<Vec<_>>(),
        ProgramSpec::Lines(lines) => {
            let index = task_index.and_then(|index| usize::try_from(index).ok()).unwrap_or(0);
            lines.get(index).map(text).into_iter().collect()
        }
    };
    if in_full {
        return view::shorten(&words.join(" "));
    }
    // Show only the program name, because arguments can contain secrets.
    let first = words.first().and_then(|word| word.split_whitespace().next()).unwrap_or_default();
    view::shorten(first.rsplit('/').next().unwrap_or(first))
}

/// Maximum number of nodes named in a row, so that a reply with all rows fits in a frame.
const NODES_NAMED_MAX: usize = 8;

/// Maximum number of jobs named in a note.
const JOBS_NAMED_MAX: usize = 5;
