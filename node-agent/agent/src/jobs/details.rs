//! Lists tasks with all that the queue knows of them. Unlike the rows of `homing jobs`, this needs no scheduling pass.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::queue::{AttemptEnd, Job, Queue, Restart, Task, TaskArray, TaskId, TaskState};
use itertools::{Either, Itertools};
use jobs::launch;
use machine::clock::unix_ms;
use machine::exit::ExitCode;
use protocol::api::details::{
    ClusterCapacity, DetailedState, DetailsCursor, DetailsQuery, NodeDetails, QUERIED_JOBS_MAX,
    RequestDetails, TaskDetails,
};
use protocol::api::jobs::JobResponse;
use transport::wire::{MESSAGE_BYTES_MAX, extensible};

use super::rows::{command_text, owner_name};
use super::{Context, Jobs};
use crate::access::Caller;
use crate::access::private::Owner;

/// The tasks that a row describes.
enum Subject {
    Task(u32),
    /// All tasks that have never started: the first index, and all indices as text.
    Unstarted(u32, String),
    /// The same for one run of them, if they are too scattered for one row.
    UnstartedRun(u32, String),
}

impl Subject {
    fn first_index(&self) -> u32 {
        let (Subject::Task(index) | Subject::Unstarted(index, _) | Subject::UnstartedRun(index, _)) = self;
        *index
    }
}

/// The state from which the rows of one reply are built.
struct DetailsBuilder<'a> {
    jobs: &'a Jobs,
    context: &'a Context<'a>,
    caller: Caller,
    query: &'a DetailsQuery,
    queue: &'a Queue,
    waiting_singletons: HashMap<u64, u64>,
    now_unix_ms: u64,
}

impl Jobs {
    /// Returns as many of the selected tasks as fit in a reply, and in the time for which others may have to wait.
    pub(super) fn details(&self, context: &Context<'_>, caller: Caller, query: &DetailsQuery) -> JobResponse {
        let state = self.state_for_display();
        let queue = &state.queue;
        let (waiting_singletons, now_unix_ms) = (queue.waiting_singletons(), unix_ms());
        let builder =
            DetailsBuilder { jobs: self, context, caller, query, queue, waiting_singletons, now_unix_ms };
        let (mut rows, mut bytes) = (Vec::new(), 0);
        let deadline = Instant::now() + REPLY_TIME_MAX;
        for (position, (job, indices)) in builder.selected_jobs().enumerate() {
            // A job can take time without having any row.
            if position > 0 && Instant::now() > deadline {
                return JobResponse::Details { rows, next: Some(DetailsCursor { job: job.id, index: None }) };
            }
            for subject in builder.subjects(job, indices) {
                let index = (!matches!(subject, Subject::Unstarted(..))).then(|| subject.first_index());
                let row = builder.row(job, subject);
                bytes += size_max(&row);
                if (bytes > REPLY_BYTES_MAX || Instant::now() > deadline) && !rows.is_empty() {
                    return JobResponse::Details { rows, next: Some(DetailsCursor { job: job.id, index }) };
                }
                rows.push(row);
            }
        }
        JobResponse::Details { rows, next: None }
    }

    pub(super) fn cluster_capacity(&self, context: &Context<'_>) -> ClusterCapacity {
        let state = self.state_for_counting();
        let nodes = self.node_capacities(context, &state).into_iter().map(|node| NodeDetails {
            is_reachable: node.is_reachable,
            is_drained: node.is_drained,
            cores: node.resources.cores,
            free_cores: u32::try_from(node.cores_free).unwrap_or(0),
            memory_bytes: node.resources.memory_bytes,
            devices: node.devices,
            devices_held: node.devices_held,
            name: node.name,
        });
        let rules = state.queue.settings().rules.clone();
        ClusterCapacity { name: self.names.cluster.clone(), nodes: nodes.collect(), rules }
    }
}

impl<'a> DetailsBuilder<'a> {
    /// Iterates over the jobs that match, each with the indices of its selected tasks unless all are.
    fn selected_jobs(&self) -> impl Iterator<Item = (&'a Arc<Job>, Option<BTreeSet<u32>>)> + use<'a> {
        let (queue, query) = (self.queue, self.query);
        let mut named: BTreeMap<u64, Option<BTreeSet<u32>>> = BTreeMap::new();
        for &(number, index) in query.jobs.iter().take(QUERIED_JOBS_MAX) {
            let task = index.map(|index| TaskId { job: number, index });
            match task.or_else(|| queue.array_task_by_number(number)) {
                Some(TaskId { job, index }) => {
                    if let Some(indices) = named.entry(job).or_insert_with(|| Some(BTreeSet::new())) {
                        indices.insert(index);
                    }
                }
                None => drop(named.insert(number, None)),
            }
        }
        let jobs = match query.jobs.is_empty() {
            true => Either::Left(queue.jobs().map(|job| (job, None))),
            false => {
                Either::Right(named.into_iter().filter_map(|(id, indices)| Some((queue.job(id)?, indices))))
            }
        };
        let uids: HashSet<u32> = query.uids.iter().copied().collect();
        let names: HashSet<&str> = query.names.iter().map(String::as_str).collect();
        jobs.filter(move |(job, _)| {
            job.id >= query.start.job
                && is_recent(query, job.finished_at_unix_ms)
                && (uids.is_empty() || uids.contains(&job.owner.uid))
                && (names.is_empty() || names.contains(name_of(job).as_str()))
        })
    }

    /// Iterates over the rows of a job that follow the query's start.
    fn subjects(
        &self,
        job: &'a Job,
        indices: Option<BTreeSet<u32>>,
    ) -> impl Iterator<Item = Subject> + use<'a> {
        let query = self.query;
        let start = query.start.index.filter(|_| job.id == query.start.job);
        let first = start.unwrap_or(0);
        let stored = move || job.stored_tasks_from(first).map(|(at, _)| Subject::Task(at));
        let subjects: Box<dyn Iterator<Item = Subject> + 'a> = match (indices, &job.spec.array) {
            (None, None) => Box::new(std::iter::once(Subject::Task(0))),
            (Some(_), None) => Box::new(std::iter::empty()),
            (Some(indices), _) => Box::new(
                indices.into_iter().filter(move |at| *at >= first && job.has_task(*at)).map(Subject::Task),
            ),
            (None, Some(array)) if query.expands_arrays => {
                Box::new(array.indices_from(first).map(Subject::Task))
            }
            (None, Some(array)) => match unstarted_tasks(job, array) {
                Some(all) => Box::new(start.is_none().then_some(all).into_iter().chain(stored())),
                None => {
                    let runs = job.unstarted_runs(first).map(|run| match run {
                        (from, to) if from == to => Subject::Task(from),
                        (from, _) => Subject::UnstartedRun(from, describe_runs(&[run], array)),
                    });
                    Box::new(runs.merge_by(stored(), |run, task| run.first_index() < task.first_index()))
                }
            },
        };
        subjects.filter(move |subject| is_recent(query, job.task_end_unix_ms(subject.first_index())))
    }

    fn row(&self, job: &Job, subject: Subject) -> TaskDetails {
        let (index, indices) = match subject {
            Subject::Task(index) => (index, None),
            Subject::Unstarted(index, text) | Subject::UnstartedRun(index, text) => (index, Some(text)),
        };
        let (spec, task, end) = (&job.spec, job.stored_task(index), job.task_result(index));
        let home = task.and_then(Task::home).map(|home| self.context.peers.name_of(home));
        let recorded = job.recorded_usage(Some(index)).filter(|_| end.is_some() && home.is_some());
        let started_unix_ms = task.and_then(Task::started_unix_ms);
        let owner = Owner::of_job(job, self.jobs.me.id);
        let may_read = self.query.wants_request && owner.trusts(self.caller);
        TaskDetails {
            job: job.id,
            index: (spec.array.is_some() && indices.is_none()).then_some(index),
            number: if indices.is_some() { job.id } else { job.task_number(index) },
            indices,
            name: name_of(job),
            uid: job.owner.uid,
            user: owner_name(job, owner),
            state: self.state(job, index),
            code: end.map(AttemptEnd::exit_code),
            signal: if let Some(AttemptEnd::Signal(signal)) = end { Some(*signal) } else { None },
            cancelled_by: job.cancelled_by(index),
            setup_failed: matches!(end, Some(AttemptEnd::NotStarted { code, .. }) if *code == ExitCode::NotStarted as u8),
            attempt: task.map_or(0, |task| task.attempt),
            partition: spec.options.partition.clone(),
            priority: spec.priority,
            cpus: spec.cpus,
            memory_bytes: spec.memory_bytes,
            is_memory_per_cpu: spec.slurm_number("SLURM_MEM_PER_CPU").is_some_and(|mebibytes| {
                (u64::from(mebibytes) << 20).checked_mul(spec.cpus.into()) == Some(spec.memory_bytes)
            }),
            resources: spec.resources.clone(),
            devices: self.queue.assigned_devices(TaskId { job: job.id, index }).cloned().unwrap_or_default(),
            time_limit_ms: spec.time_limit_ms,
            submitted_unix_ms: job.at_unix_ms,
            begin_unix_ms: spec.options.begin_unix_ms,
            suspended_ms: task.map_or(0, |task| task.suspended_ms(self.now_unix_ms)),
            started_unix_ms: started_unix_ms.or(recorded.map(|usage| usage.started_unix_ms)),
            ended_unix_ms: job.task_end_unix_ms(index),
            cpu_ms: recorded.map_or(0, |usage| usage.cpu_ms),
            peak_memory_bytes: recorded.map_or(0, |usage| usage.peak_memory_bytes),
            request: may_read.then(|| Box::new(request_details(job, index, home.as_deref()))),
            home,
            gid: Some(job.owner.gid),
            is_exclusive: spec.is_exclusive(),
            may_have_steps: self.queue.format() >= cluster::StorageFormat::V4
                && owner.trusts(self.caller)
                && task.is_some_and(|task| {
                    task.marks.has_steps || task.is_in_progress() && spec.options.follows_slurm
                }),
        }
    }

    fn state(&self, job: &Job, index: u32) -> DetailedState {
        let running = job.stored_task(index).filter(|task| matches!(task.state, TaskState::Running { .. }));
        match (job.task_result(index), running) {
            (Some(AttemptEnd::Exit(0)), _) => DetailedState::Done,
            (Some(AttemptEnd::TimeLimit), _) => DetailedState::TimeLimit,
            (Some(AttemptEnd::Cancelled { .. }), _) => DetailedState::Cancelled,
            (Some(AttemptEnd::Lost { .. }), _) => DetailedState::Lost,
            (Some(end), _) if end.is_out_of_memory() => DetailedState::OutOfMemory,
            (Some(_), _) => DetailedState::Failed,
            (None, Some(task)) if task.must_stop() => DetailedState::Stopping,
            (None, Some(_)) => DetailedState::Running,
            _ if job.stored_task(index).and_then(Task::suspension).is_some() => DetailedState::Suspended,
            _ if job.marks.is_held_by_root => DetailedState::HeldByRoot,
            _ if job.held => DetailedState::Held,
            _ if self.queue.awaited_jobs(job).next().is_some()
                || self.queue.awaited_counterpart(job, index).is_some()
                || self.waiting_singletons.contains_key(&job.id) =>
            {
                DetailedState::Dependent
            }
            _ if !job.has_begun(self.now_unix_ms) => DetailedState::Deferred,
            _ if job.startable_task_count() == 0 => DetailedState::Throttled,
            _ => DetailedState::Queued,
        }
    }
}

/// Returns whether a job or task that has ended at this time, or has not ended, is recent enough for the query.
fn is_recent(query: &DetailsQuery, ended_unix_ms: Option<u64>) -> bool {
    ended_unix_ms.is_none_or(|ended| query.finished_since_unix_ms.is_some_and(|since| ended >= since))
}

/// Returns the name under which every user may see a job.
fn name_of(job: &Job) -> String {
    job.spec.any_name().map_or_else(|| command_text(job, None, false), str::to_owned)
}

/// Describes the tasks of an array that have never started, unless there are none or they are too scattered.
fn unstarted_tasks(job: &Job, array: &TaskArray) -> Option<Subject> {
    let runs: Vec<_> = job.unstarted_runs(0).take(UNSTARTED_RUNS_MAX + 1).collect();
    let (first, _) = *runs.first().filter(|_| runs.len() <= UNSTARTED_RUNS_MAX)?;
    Some(Subject::Unstarted(first, describe_runs(&runs, array)))
}

/// Writes runs of an array's indices as `--array` takes them.
fn describe_runs(runs: &[(u32, u32)], array: &TaskArray) -> String {
    let step = array.step();
    let describe = |&(from, to): &(u32, u32)| match (to - from) / step {
        0 => from.to_string(),
        _ if step == 1 => format!("{from}-{to}"),
        1..LISTED_STEPS_MAX => (from..=to).step_by(step as usize).join(","),
        _ => format!("{from}-{to}:{step}"),
    };
    let limit = array.max_concurrent().map(|count| format!("%{count}")).unwrap_or_default();
    runs.iter().map(describe).join(",") + &limit
}

fn request_details(job: &Job, index: u32, home: Option<&str>) -> RequestDetails {
    let spec = &job.spec;
    let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(PATH_BYTES_MAX)]).into_owned();
    let [stdin, stdout, stderr] =
        launch::stream_paths(job, index, home.unwrap_or("%N")).map(|path| path.as_deref().map(text));
    let dependencies =
        |any_end| spec.after.iter().filter(|after| after.any_end == any_end).map(|after| after.job).collect();
    let first_nodes = |nodes: &[String]| nodes.iter().take(NODES_MAX).cloned().collect();
    RequestDetails {
        command: command_text(job, Some(index), true),
        workdir: text(&spec.setting.dir),
        stdin,
        stdout,
        stderr,
        comment: spec.options.comment.clone(),
        account: spec.options.account.clone(),
        after: dependencies(false),
        after_any: dependencies(true),
        is_singleton: spec.options.is_singleton,
        nodes: first_nodes(&spec.nodes),
        not_nodes: first_nodes(&spec.not_nodes),
        retries: spec.retries,
        is_preemptible: spec.options.is_preemptible,
        checkpoint_interval_ms: spec.options.newer.checkpoint_interval_ms,
        conditions: spec.options.newer.conditions.clone(),
        failures_max: spec.options.newer.failures_max,
        restarts: spec.restart == Restart::Always,
        early_signal: spec.options.early_signal,
        end_hook: spec.options.end_hook.as_ref().map(|command| text(command.as_bytes())),
        is_interactive: spec.options.console_port.is_some(),
    }
}

/// Returns an upper bound for what a row counts against the size of a message, in which each text and list has eight
/// bytes more than in its encoding.
fn size_max(row: &TaskDetails) -> usize {
    let nodes = row.request.as_ref().map_or(0, |request| 16 + request.nodes.len() + request.not_nodes.len());
    let devices: usize = row.devices.values().map(|ids| 2 + ids.len()).sum();
    let items = 13 + row.resources.len() + devices + nodes;
    extensible::encode(row).map_or(MESSAGE_BYTES_MAX, |bytes| bytes.len()) + 8 * items
}

/// Maximum size of the rows of a reply. The rest of the message is left for what encloses them.
const REPLY_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 4096;

/// Time after which a reply gets no more rows, because the event loop builds them.
const REPLY_TIME_MAX: Duration = Duration::from_millis(20);

/// A run with a step is written index by index if it has at most this many.
const LISTED_STEPS_MAX: u32 = 64;

/// Maximum number of ranges by which one row describes the unstarted tasks of an array.
const UNSTARTED_RUNS_MAX: usize = 64;

const PATH_BYTES_MAX: usize = 4096;
const NODES_MAX: usize = 1024;
