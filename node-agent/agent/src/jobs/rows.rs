//! Builds the rows that `homing jobs` displays.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use cluster::State as ClusterState;
use cluster::queue::{AttemptEnd, Job, ProgramSpec, Task, TaskId, TaskState, UsageRecord};
use itertools::Itertools;
use machine::accounts::user_name;
use machine::clock::unix_ms;
use protocol::api::jobs::{JobResponse, JobRow};
use protocol::api::runs::RunReport;
use protocol::api::usage::RecordedUsage;
use protocol::peer::TaskUsage;
use protocol::view::NodeState;
use transport::NodeId;

use super::requests::JobResult;
use super::waiting::WaitingNotes;
use super::{Context, Jobs};
use crate::access::Caller;
use crate::access::private::Owner;
use crate::bounds::truncate_command;
use crate::consensus::node_name;

mod note;
mod reply;
mod select;
mod tasks;

/// Builds job rows for one caller, from one snapshot of the queue, the nodes and the reported usage.
pub(super) struct JobRowBuilder<'a> {
    jobs: &'a Jobs,
    context: &'a Context<'a>,
    caller: Caller,
    cluster_state: Arc<ClusterState>,
    /// The state from which the tasks of a whole array are counted.
    counted_state: OnceCell<Arc<ClusterState>>,
    /// Computed for the first row that needs it, because it takes a scheduling pass.
    waiting_notes: OnceCell<WaitingNotes>,
    waiting_singletons: OnceCell<HashMap<u64, u64>>,
    /// The reported resource usage of each task. A report is included only if it comes from the task's home, is for its
    /// latest attempt, and agrees with the job queue on whether that attempt has ended.
    usage: BTreeMap<TaskId, &'a TaskUsage>,
}

/// What one row of `homing jobs` describes: a single task, or a whole job array.
#[derive(Clone, Copy)]
struct JobOrTask<'a> {
    job: &'a Job,
    /// Index of the task; `None` for a whole array.
    task_index: Option<u32>,
    task: Option<&'a Task>,
    attempt_end: Option<&'a AttemptEnd>,
}

impl<'a> JobOrTask<'a> {
    /// Describes a job or, if `index` is given, one of its tasks. A job that is no array is described by its task.
    fn new(job: &'a Job, index: Option<u32>) -> JobOrTask<'a> {
        match index.or_else(|| job.spec.array.is_none().then_some(0)) {
            Some(index) => JobOrTask::for_task(job, index, job.stored_task(index)),
            None => JobOrTask { job, task_index: None, task: None, attempt_end: job.result() },
        }
    }

    /// Describes a task that has been looked up. `task` is `None` if it is not stored.
    fn for_task(job: &'a Job, index: u32, task: Option<&'a Task>) -> JobOrTask<'a> {
        let attempt_end = task.map_or(job.unstarted_result(), |task| task.state.result());
        JobOrTask { job, task_index: Some(index), task, attempt_end }
    }
}

impl<'a> JobRowBuilder<'a> {
    pub(super) fn new(jobs: &'a Jobs, context: &'a Context<'a>, caller: Caller) -> JobRowBuilder<'a> {
        let cluster_state = jobs.state_for_display();
        let current = jobs.all_usage(context).filter_map(|(home, usage)| {
            let task = cluster_state.queue.job(usage.task.job)?.stored_task(usage.task.index)?;
            let committed = (task.state.last_home(), task.attempt, task.state.result().is_some());
            (committed == (Some(home), usage.attempt, usage.is_over)).then_some((usage.task, usage))
        });
        let usage = current.collect();
        let (counted_state, waiting_notes) = (OnceCell::new(), OnceCell::new());
        JobRowBuilder {
            jobs,
            context,
            caller,
            cluster_state,
            counted_state,
            waiting_notes,
            waiting_singletons: OnceCell::new(),
            usage,
        }
    }

    /// Returns the row of the job or task that the user has named.
    pub(super) fn find(&self, text: &str) -> JobResult {
        let (job, index) = self.jobs.find_job_in(&self.cluster_state.queue, self.caller, text)?;
        Ok(JobResponse::Row(Box::new(self.row(&job, index))))
    }

    /// Returns the row of a job or, if `index` is given, of one of its tasks.
    fn row(&self, job: &Job, index: Option<u32>) -> JobRow {
        let peers = self.context.peers;
        let subject = JobOrTask::new(job, index);
        let JobOrTask { task_index, task, attempt_end: end, .. } = subject;
        let home = task.and_then(Task::home);
        let started_unix_ms = task.and_then(Task::started_unix_ms);
        let (pid, ended_unix_ms) = match task.map(|task| &task.state) {
            Some(TaskState::Running { pid, .. }) => (*pid, None),
            Some(TaskState::Ended { at_unix_ms, .. }) => (None, Some(*at_unix_ms)),
            _ => (None, job.finished_at_unix_ms.filter(|_| task_index.is_none())),
        };
        let recorded = job.recorded_usage(task_index);
        let report =
            task_index.and_then(|index| RunReport::of_attempt(job.stored_task(index)?.recorded.as_ref()?));
        // A task that waits for a retry has not started its current attempt.
        let recorded_start = recorded.filter(|_| task_index.is_none() || end.is_some());
        let started_unix_ms = started_unix_ms.or(recorded_start.map(|record| record.started_unix_ms));
        let usage: Vec<_> = self.usage.range(task_range(job, task_index)).map(|(_, usage)| *usage).collect();
        let sum = |part: fn(&TaskUsage) -> Option<u64>| {
            usage.iter().filter_map(|usage| part(usage)).reduce(u64::saturating_add)
        };
        let mut seen = HashSet::new();
        let nodes = usage.iter().flat_map(|usage| &usage.nodes);
        let nodes = nodes.filter(|node| seen.insert(**node)).take(NODES_PER_ROW_MAX);
        let nodes: Vec<String> = nodes.map(|node| peers.name_of_number(*node)).collect();
        let owner = Owner::of_job(job, self.jobs.me.id);
        let may_read = owner.trusts(self.caller);
        let busiest = nodes.first().filter(|_| usage.first().is_some_and(|usage| usage.processes > 1));
        let location = |(home, pid)| busiest.cloned().unwrap_or_else(|| self.node_of_process(home, pid));
        let counted = if task_index.is_none() && end.is_none() { self.job_for_counting(job) } else { job };
        let reasons = self.note(subject, &usage, may_read);
        JobRow {
            id: job_or_task_label(job, index),
            name: job.spec.any_name().map(str::to_owned),
            command: command_text(job, task_index, may_read),
            user: owner_name(job, owner),
            state: state_label(subject).into(),
            home: home.map(|home| peers.name_of(home)),
            at: home.zip(pid).map(location),
            pid,
            array: job.spec.array.as_ref().filter(|_| index.is_none()).map(|array| array.to_string()),
            waiting: counted.waiting_count(),
            running: counted.running_count(),
            done: counted.ended_count() - counted.failed_count(),
            failed: counted.failed_count(),
            priority: job.spec.priority,
            cpus: job.spec.cpus,
            memory_bytes: job.spec.memory_bytes,
            attempt: task.map_or(0, |task| task.attempt),
            code: end.map(|end| end.exit_code()),
            note: reasons.iter().join("; "),
            reasons,
            submitted_unix_ms: job.at_unix_ms,
            started_unix_ms,
            ended_unix_ms,
            memory_limit_bytes: self.cluster_state.queue.memory_limit_bytes(job),
            processes: usage.iter().fold(0, |sum, usage| usage.processes.saturating_add(sum)),
            cpu_time_ms: sum(|usage| Some(usage.cpu_ms)),
            memory_used_bytes: sum(|usage| usage.memory_bytes),
            usage: recorded.map(|record| Box::new(self.describe_usage(record, report))),
            end_cause: end.map(|end| end.cause().to_owned()),
            is_home_silent: task.and_then(|task| task.state.node()).is_some_and(|home| self.is_silent(home)),
            suspended_ms: task.map_or(0, |task| task.suspended_ms(unix_ms())),
            unsaved: unsaved_count(job, task, index.is_none()),
            gpus: job.spec.gpu_count(),
            time_limit_ms: job.spec.time_limit_ms,
            nodes,
        }
    }

    /// Returns `job` with the results that this node is reporting.
    fn job_for_counting<'b>(&'b self, job: &'b Job) -> &'b Job {
        let state = self.counted_state.get_or_init(|| self.jobs.state_for_counting());
        state.queue.job(job.id).map_or(job, Arc::as_ref)
    }

    fn describe_usage(&self, record: &UsageRecord, report: Option<RunReport>) -> RecordedUsage {
        let mut by_node = record.cpu_ms_by_node.clone();
        by_node.sort_by_key(|(_, ms)| std::cmp::Reverse(*ms));
        let busiest = by_node.into_iter().take(NODES_PER_ROW_MAX);
        RecordedUsage {
            started_unix_ms: record.started_unix_ms,
            ended_unix_ms: record.ended_unix_ms,
            wait_ms: record.wait_ms,
            run_ms: record.run_ms,
            cpu_ms: record.cpu_ms,
            cpu_ms_by_node: busiest.map(|(node, ms)| (node_name(&self.cluster_state, node), ms)).collect(),
            peak_memory_bytes: record.peak_memory_bytes,
            migrations: record.migrations,
            report,
        }
    }

    fn is_silent(&self, node: NodeId) -> bool {
        let peers = self.context.peers;
        peers.members.iter().any(|member| member.id == node) && peers.state_of(node) != NodeState::Ok
    }

    /// Returns the node on which a process runs, according to its home's last report.
    fn node_of_process(&self, home: NodeId, pid: u32) -> String {
        if home == self.jobs.me.id {
            return self.context.programs.current_node(pid);
        }
        let mut processes = self.context.peers.report(home).into_iter().flat_map(|report| &report.processes);
        let process = processes.find(|process| process.pid == pid);
        process.map_or_else(|| self.context.peers.name_of(home), |process| process.at.clone())
    }
}

/// Returns the name of a job's owner: that on this node, unless it belongs to another user.
pub(super) fn owner_name(job: &Job, owner: Owner) -> String {
    match (owner, &job.owner.name) {
        (Owner::Foreign(_), Some(name)) => name.to_string(),
        _ => user_name(job.owner.uid),
    }
}

/// Returns the ID that users see for a whole job or, if `index` is given, for one of its tasks.
pub(super) fn job_or_task_label(job: &Job, index: Option<u32>) -> String {
    index.map_or_else(|| job.id.to_string(), |index| job.task_label(index))
}

/// Returns the IDs of all tasks of a job, or of only the one with this index.
fn task_range(job: &Job, task_index: Option<u32>) -> RangeInclusive<TaskId> {
    let task = |index| TaskId { job: job.id, index };
    task(task_index.unwrap_or(0))..=task(task_index.unwrap_or(u32::MAX))
}

/// Counts the suspended tasks without a usable checkpoint: those of the whole job, or only `task`.
fn unsaved_count(job: &Job, task: Option<&Task>, is_whole_job: bool) -> u32 {
    if is_whole_job {
        job.suspended_tasks().map(|(_, suspension)| u32::from(!suspension.survives_reboot())).sum()
    } else {
        task.and_then(Task::suspension).is_some_and(|suspension| !suspension.survives_reboot()).into()
    }
}

fn state_label(JobOrTask { job, task_index, task, attempt_end: end }: JobOrTask<'_>) -> &'static str {
    match (end, task.map(|task| &task.state)) {
        (Some(end), _) => end.name(),
        (None, Some(state @ TaskState::Running { .. })) => state.name(),
        (None, _) if task_index.is_none() && job.running_count() > 0 => "running",
        (None, _) if task.and_then(Task::suspension).is_some() => "suspended",
        (None, _) if task_index.is_none() && job.suspended_tasks().next().is_some() => "suspended",
        (None, _) if job.held => "held",
        (None, _) => "waiting",
    }
}

pub(super) fn command_text(job: &Job, task_index: Option<u32>, in_full: bool) -> String {
    let words: &[Vec<u8>] = match &job.spec.program {
        ProgramSpec::Command(words) => words,
        ProgramSpec::Lines(lines) => {
            let index = task_index.unwrap_or(0) as usize;
            lines.get(index..=index).unwrap_or_default()
        }
    };
    // A command can be far longer than a row shows, and an array repeats it in every row.
    let mut bytes_left = COMMAND_BYTES_READ_MAX;
    let words = words.iter().map_while(|word| {
        let length = word.len().min(bytes_left);
        bytes_left = bytes_left.checked_sub(1)?.saturating_sub(length);
        Some(String::from_utf8_lossy(&word[..length]))
    });
    let words: Vec<_> = words.collect();
    if in_full {
        return truncate_command(&words.join(" "));
    }
    // Show only the program name, because arguments can contain secrets.
    let first = words.first().and_then(|word| word.split_whitespace().next()).unwrap_or_default();
    // A shell line can also start with an assignment, a redirection or a quotation.
    let is_plain = first.chars().all(|letter| letter.is_alphanumeric() || "/._+-".contains(letter));
    let first = if is_plain || matches!(job.spec.program, ProgramSpec::Command(_)) { first } else { "sh" };
    truncate_command(first.rsplit('/').next().unwrap_or(first))
}

/// Maximum number of bytes of a command that are read for a row. It is the length of the longest path.
const COMMAND_BYTES_READ_MAX: usize = 4096;

/// Maximum number of nodes named in a row of `homing jobs`, to keep rows small.
const NODES_PER_ROW_MAX: usize = 8;
