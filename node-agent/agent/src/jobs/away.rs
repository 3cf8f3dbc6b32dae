//! Keeps each task whose memory is reserved at a guest on that node, by performing the [steps](jobs::away) for it.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use cluster::State as ClusterState;
use cluster::queue::{AttemptEnd, Command, GuestReservation, Job, TaskId};
use jobs::away::{AwayTask, DEADLOCK_TIMEOUT, DeadlockWatch, Step, decode_attempt};
use jobs::capacity::{NodeCapacity, WaitReason};
use jobs::record::TaskRecord;
use machine::away_task::AwayMark;
use machine::reason::ReasonCode;
use machine::units::format_mib;
use protocol::view::{ClosedReason, EventLevel, NodeState};
use transport::{NodeId, ProcessId};

use super::memory_limit::kill_with_result;
use super::{Context, Jobs};
use crate::log::{EventSubject, LogEntry};
use crate::programs::ProcessRegistry;

mod returns;

use returns::ReturningExcess;

/// This home's tasks that have an [`AwayMark`], by their first process.
#[derive(Debug, Default)]
pub(crate) struct AwayTasks {
    tasks: BTreeMap<ProcessId, MarkedTask>,
    returning: ReturningExcess,
}

#[derive(Debug)]
struct MarkedTask {
    mark: AwayMark,
    id: TaskId,
    attempt: u32,
    /// The latest step, and the time before which it is not repeated.
    last_step: Option<(Step, Instant)>,
    /// How often that step has been repeated.
    repetitions: u32,
    deadlock: DeadlockWatch,
    /// Number of migrations that have been tried to each guest since the task was last at its reservation.
    migrations: BTreeMap<NodeId, u32>,
    /// Since when the task has been paused for its guest's memory while it uses more than it has reserved.
    overrun_since: Option<Instant>,
    /// Since when the task has been paused or stopped.
    needs_home_since: Option<Instant>,
    /// The reservation at which the task was running undisturbed. It is then inspected only once a second.
    settled_at: Option<GuestReservation>,
}

/// An action that the rest of the agent must perform for a task.
pub(crate) enum AwayAction {
    Migrate { process: ProcessId, to: NodeId, reason: String },
    Log(LogEntry),
}

impl MarkedTask {
    fn reservation<'a>(&self, state: &'a ClusterState) -> Option<(&'a Job, GuestReservation)> {
        let job = state.queue.job(self.id.job)?;
        job.stored_task(self.id.index).filter(|task| task.attempt == self.attempt)?;
        Some((job, state.queue.guest_reservation(self.id)?))
    }

    /// Records a step and returns true, unless it has just been tried.
    fn begin(&mut self, step: Step, guest: NodeId, now: Instant) -> bool {
        match self.last_step.filter(|(last, _)| *last == step) {
            Some((_, retry_at)) if now < retry_at => return false,
            Some(_) => self.repetitions += 1,
            None => self.repetitions = 0,
        }
        let mut delay = RETRY_INTERVAL;
        if step == Step::Migrate {
            let migrations = self.migrations.entry(guest).or_default();
            delay *= 1 << RETRY_DOUBLINGS_MAX.min(*migrations);
            *migrations += 1;
        }
        self.last_step = Some((step, now + delay));
        true
    }
}

impl AwayTasks {
    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Returns the memory that home keeps for returning tasks, beyond their reservations.
    pub(crate) fn returning_bytes(&self) -> u64 {
        self.returning.total_bytes()
    }

    /// Finds new marks, and removes those of tasks that may run at home.
    pub(crate) fn update_marks(&mut self, jobs: &Jobs, programs: &mut ProcessRegistry) {
        let (state, dir) = (jobs.cluster_state(), jobs.options.dirs.wardens_dir());
        let mut known = std::mem::take(&mut self.tasks);
        programs.away_tasks = HashSet::new();
        for first @ (pid, start_ticks) in AwayMark::list(&dir) {
            let (process, mark) =
                (ProcessId { home: jobs.me.id, pid, start_ticks }, AwayMark::new(&dir, first));
            let task = known.remove(&process).or_else(|| {
                let (id, attempt) = decode_attempt(&mark.attempt()?)?;
                Some(MarkedTask {
                    mark: mark.clone(),
                    id,
                    attempt,
                    last_step: None,
                    repetitions: 0,
                    deadlock: DeadlockWatch::default(),
                    migrations: BTreeMap::new(),
                    overrun_since: None,
                    needs_home_since: None,
                    settled_at: None,
                })
            });
            match task.filter(|task| task.reservation(&state).is_some()) {
                Some(task) => drop(self.tasks.insert(process, task)),
                None if jobs.is_cluster_state_current() && mark.remove().is_ok() => continue,
                None => {}
            }
            programs.away_tasks.insert(first);
        }
    }

    /// Takes the next step for each marked task, except those for which `is_moving` holds.
    pub(crate) fn advance(
        &mut self,
        jobs: &Jobs,
        context: &Context<'_>,
        is_moving: impl Fn(ProcessId) -> bool,
    ) -> Vec<AwayAction> {
        let (state, now, mut nodes) = (jobs.cluster_state(), Instant::now(), OnceCell::new());
        let mut stopped_bytes = self.stopped_bytes(jobs, context, &is_moving);
        let mut tasks = std::mem::take(&mut self.tasks);
        let mut actions = Vec::new();
        for (process, task) in tasks.iter_mut().filter(|(process, _)| !is_moving(**process)) {
            let Some((job, reservation)) = task.reservation(&state) else { continue };
            if task.settled_at == Some(reservation) {
                continue;
            }
            task.needs_home_since = task.mark.needs_home().then(|| task.needs_home_since.unwrap_or(now));
            if host_of(context, process) == Some(reservation.guest) {
                task.migrations.clear();
            }
            let seen =
                AwayTask { stopped_bytes, ..self.inspect(jobs, context, process, task, job, reservation) };
            let step = seen.next_step(|| {
                nodes.get_or_init(|| jobs.node_capacities(&self.current(context), &state)).as_slice()
            });
            task.settled_at = (step.is_none() && reservation.home_wait.is_none()).then_some(reservation);
            let Some(step) = step.filter(|step| task.begin(*step, reservation.guest, now)) else { continue };
            let (label, process) = (job.task_label(task.id.index), *process);
            match step {
                Step::OpenGate => task.mark.open_gate(),
                Step::Migrate => {
                    let reason = format!("the memory of job {label} is reserved there");
                    actions.push(AwayAction::Migrate { process, to: reservation.guest, reason });
                }
                Step::Rescue => {
                    stopped_bytes = stopped_bytes.saturating_add(seen.used_bytes);
                    let reason = format!(
                        "job {label} cannot wait at its guest, and is stopped until its memory is free"
                    );
                    actions.push(AwayAction::Migrate { process, to: jobs.me.id, reason });
                }
                Step::MoveMemory(to) => {
                    let command = self.move_command(jobs, context, process, &seen, task.attempt, to);
                    propose_in_background(jobs, command);
                    nodes.take();
                }
                Step::AwaitHome(wait) => {
                    let (attempt, node) = (task.attempt, jobs.me.id);
                    propose_in_background(
                        jobs,
                        Some(Command::AwaitHome { task: task.id, attempt, node, wait }),
                    );
                    actions.extend(
                        wait.map(|_| AwayAction::Log(wait_event(jobs, process.pid, job, task, &seen))),
                    );
                }
            }
        }
        self.tasks = tasks;
        actions
    }

    /// Keeps the stopped tasks stopped, and ends those that are deadlocked or exhaust their guest. Call it once a second.
    pub(crate) fn check_waiting(&mut self, jobs: &Jobs, context: &Context<'_>) {
        self.returning.expire(context);
        let (state, now, nodes) = (jobs.cluster_state(), Instant::now(), OnceCell::new());
        let mut tasks = std::mem::take(&mut self.tasks);
        for (process, task) in &mut tasks {
            task.settled_at = None;
            // A cancelled task may run its handler for SIGTERM.
            let is_wanted = |job: &Job| job.stored_task(task.id.index).is_some_and(|task| !task.must_stop());
            let waiting = task
                .reservation(&state)
                .filter(|(job, away)| away.home_wait.is_some() && is_wanted(job) && task.mark.needs_home());
            let Some((job, _)) = waiting else {
                (task.deadlock, task.overrun_since) = (DeadlockWatch::default(), None);
                continue;
            };
            task.mark.stop_again();
            // The shortage also pauses the guest's other tasks, and lasts as long as this one stays.
            let (used_bytes, reserved_bytes) =
                (measure_bytes(jobs, context, process, task.id), job.spec.memory_bytes);
            let is_overrun = used_bytes > reserved_bytes && task.mark.is_paused_for_memory();
            task.overrun_since = is_overrun.then(|| task.overrun_since.unwrap_or(now));
            if task.overrun_since.is_some_and(|since| now - since >= OVERRUN_TIMEOUT) {
                end_attempt(jobs, task, AttemptEnd::out_of_memory(used_bytes, reserved_bytes));
            }
            let at_home = jobs
                .usage
                .tasks
                .iter()
                .filter(|usage| !usage.is_over && state.queue.guest_reservation(usage.task).is_none());
            let of_user = at_home.filter_map(|usage| {
                let other =
                    state.queue.job(usage.task.job).filter(|other| other.owner.uid == job.owner.uid)?;
                Some((usage.task, other.spec.memory_bytes, usage.cpu_ms))
            });
            let home = &nodes.get_or_init(|| jobs.snapshot(&self.current(context), &state).idle_nodes)[0];
            if task.deadlock.is_deadlocked(now, job.spec.memory_bytes, home, of_user) {
                end_attempt(jobs, task, deadlock_end(jobs));
            }
        }
        self.tasks = tasks;
    }

    /// Returns the command that must be committed before a user moves a family to `to`, if its reservation has to follow.
    ///
    /// # Errors
    /// Fails if that node lacks the memory.
    pub(crate) fn reserve_for_move(
        &mut self,
        jobs: &Jobs,
        context: &Context<'_>,
        process: &ProcessId,
        to: NodeId,
        is_dry_run: bool,
    ) -> Result<Option<Command>, WaitReason> {
        let state = jobs.cluster_state();
        let Some(task) = self.tasks.get(process) else { return Ok(None) };
        let Some((job, away)) = task.reservation(&state).filter(|(_, away)| away.guest != to) else {
            return Ok(None);
        };
        let nodes = jobs.node_capacities(&self.current(context), &state);
        let stopped_bytes = self.stopped_bytes(jobs, context, |_| true);
        let seen = AwayTask { stopped_bytes, ..self.inspect(jobs, context, process, task, job, away) };
        check_target(jobs, &seen, nodes.iter().find(|node| node.id == to).ok_or(WaitReason::NoOpenNode)?)?;
        if is_dry_run {
            return Ok(None);
        }
        let command = self.move_command(jobs, context, *process, &seen, task.attempt, to);
        // The user's request starts this migration, and reports on it.
        self.tasks
            .entry(*process)
            .and_modify(|task| task.last_step = Some((Step::Migrate, Instant::now() + USER_MOVE_DELAY)));
        Ok(command)
    }

    /// Returns the nodes to which a family's reservation could not follow it, each with the reason.
    pub(crate) fn nodes_without_memory(
        &self,
        jobs: &Jobs,
        context: &Context<'_>,
        process: &ProcessId,
    ) -> Vec<(String, WaitReason)> {
        let state = jobs.cluster_state();
        let Some(task) = self.tasks.get(process) else { return Vec::new() };
        let Some((job, away)) = task.reservation(&state) else { return Vec::new() };
        let stopped_bytes = self.stopped_bytes(jobs, context, |_| true);
        let seen = AwayTask { stopped_bytes, ..self.inspect(jobs, context, process, task, job, away) };
        let others = jobs
            .node_capacities(&self.current(context), &state)
            .into_iter()
            .filter(|node| node.id != away.guest);
        others
            .filter_map(|node| check_target(jobs, &seen, &node).err().map(|reason| (node.name, reason)))
            .collect()
    }

    /// Returns the memory of the tasks that are stopped at this home or on their way here.
    fn stopped_bytes(
        &self,
        jobs: &Jobs,
        context: &Context<'_>,
        is_moving: impl Fn(ProcessId) -> bool,
    ) -> u64 {
        let stopped = self.tasks.iter().filter(|(process, task)| match host_of(context, process) {
            Some(_) => matches!(task.last_step, Some((Step::Rescue, _))) && is_moving(**process),
            None => !task.mark.is_gate_closed(),
        });
        stopped
            .map(|(process, task)| measure_bytes(jobs, context, process, task.id))
            .fold(0, u64::saturating_add)
    }

    fn inspect<'a>(
        &self,
        jobs: &Jobs,
        context: &Context<'_>,
        process: &ProcessId,
        task: &MarkedTask,
        job: &'a Job,
        reservation: GuestReservation,
    ) -> AwayTask<'a> {
        let (host, guest) = (host_of(context, process), reservation.guest);
        let is_there = host == Some(guest);
        let sample = |node| context.peers.report(node).map(|report| report.sample);
        let is_evicted = match sample(guest).and_then(|sample| sample.closed) {
            Some(ClosedReason::Drained | ClosedReason::Reclaimed) => true,
            Some(ClosedReason::Blocked) => !is_there,
            // After a restart of this agent, neither its peers nor its families are known at once.
            None => task.migrations.contains_key(&guest) && context.peers.state_of(guest) != NodeState::Ok,
        };
        let is_urgent = task.mark.is_blocking()
            || host.and_then(sample).is_some_and(|sample| sample.abilities.is_shutting_down);
        let mut used_bytes = measure_bytes(jobs, context, process, task.id);
        // The measurement may predate the task's last growth. The resident size is newer, but also counts mapped files.
        if !is_urgent && task.needs_home_since.is_some_and(|since| since.elapsed() < MEASUREMENT_AGE_MAX) {
            used_bytes = used_bytes.max(context.programs.family_rss_bytes(process.pid, context.peers));
        }
        AwayTask {
            id: task.id,
            spec: &job.spec,
            reservation,
            host,
            is_urgent,
            is_queue_stuck: matches!(task.last_step, Some((Step::MoveMemory(_), _)))
                && task.repetitions >= STUCK_REPETITIONS,
            is_gate_closed: task.mark.is_gate_closed(),
            needs_home: task.mark.needs_home(),
            failed_guests: task
                .migrations
                .iter()
                .filter(|(_, count)| **count >= FAILED_MIGRATIONS_MAX)
                .map(|(guest, _)| *guest)
                .collect(),
            is_evicted,
            // What home keeps for the task already must not count twice.
            used_bytes: used_bytes.saturating_sub(self.returning.bytes_of(process)),
            stopped_bytes: 0,
        }
    }

    /// Returns the command that moves a task's reservation. Its limit leaves out what returning tasks use beyond theirs.
    fn move_command(
        &mut self,
        jobs: &Jobs,
        context: &Context<'_>,
        process: ProcessId,
        task: &AwayTask<'_>,
        attempt: u32,
        to: NodeId,
    ) -> Option<Command> {
        if to == jobs.me.id && task.host.is_some() {
            let used_bytes = task.used_bytes.saturating_add(self.returning.bytes_of(&process));
            self.returning.keep(process, used_bytes.saturating_sub(task.spec.memory_bytes));
        }
        let to =
            jobs.snapshot(&self.current(context), &jobs.cluster_state()).memory_for_move(jobs.me.id, to)?;
        Some(Command::MoveMemory { task: task.id, attempt, node: jobs.me.id, to })
    }

    /// Returns `context` with the memory that is kept for returning tasks now.
    fn current<'a>(&self, context: &Context<'a>) -> Context<'a> {
        Context { returning_bytes: self.returning_bytes(), ..*context }
    }
}

fn measure_bytes(jobs: &Jobs, context: &Context<'_>, process: &ProcessId, task: TaskId) -> u64 {
    let measured =
        jobs.usage.tasks.iter().find(|usage| usage.task == task).and_then(|usage| usage.memory_bytes);
    measured.unwrap_or_else(|| context.programs.family_rss_bytes(process.pid, context.peers))
}

/// The outcome does not matter: a step that has had no effect is taken again.
fn propose_in_background(jobs: &Jobs, command: Option<Command>) {
    let (Some(command), raft) = (command, jobs.raft.clone()) else { return };
    tokio::spawn(async move { jobs::propose(&raft, command).await });
}

fn wait_event(jobs: &Jobs, pid: u32, job: &Job, task: &MarkedTask, seen: &AwayTask<'_>) -> LogEntry {
    let reason: String = match task.mark.pause_reason() {
        _ if seen.needs_home && seen.host.is_none() => "it has had to come home, and is stopped".into(),
        Some(need) if seen.needs_home => format!("it is paused, and must come home for {need}"),
        _ if seen.needs_home => "it is paused, and must come home".into(),
        _ if seen.is_evicted => "it must leave its guest, and no other node has the memory".into(),
        _ => "it cannot migrate to its guest, and no other node has the memory".into(),
    };
    let (label, size, home) =
        (job.task_label(task.id.index), format_mib(job.spec.memory_bytes), &jobs.me.name);
    let subject = EventSubject::process(home, pid).with_user(Some(job.owner.uid));
    let text = format!("job {label} waits for {size} at its home {home}");
    (
        EventLevel::Info,
        subject.with_private_reason(job.owner.uid, ReasonCode::Reservation.because(reason)),
        text,
    )
}

fn deadlock_end(jobs: &Jobs) -> AttemptEnd {
    let (minutes, home) = (DEADLOCK_TIMEOUT.as_secs() / 60, &jobs.me.name);
    let reason = format!(
        "submit it with --node {home}: it waited {minutes} minutes for the memory of its user's idle tasks there, which may wait for it"
    );
    AttemptEnd::Lost { reason }
}

fn end_attempt(jobs: &Jobs, task: &MarkedTask, end: AttemptEnd) {
    let record = TaskRecord::for_attempt(&jobs.records_dir, task.id, task.attempt);
    if let Ok(Some(started)) = record.read_started_process() {
        tokio::spawn(kill_with_result(record, started, end));
    }
}

fn check_target(jobs: &Jobs, task: &AwayTask<'_>, node: &NodeCapacity) -> Result<(), WaitReason> {
    if node.id == jobs.me.id { task.check_return(node) } else { task.check_hop(node) }
}

/// Returns the guest of a family of this home.
fn host_of(context: &Context<'_>, process: &ProcessId) -> Option<NodeId> {
    let status = &context.programs.families.by_first_process(process)?.status;
    context.peers.id_of(&status.at).ok().filter(|node| *node != process.home)
}

/// Minimum time before a step is repeated. It doubles with each failed migration.
const RETRY_INTERVAL: Duration = Duration::from_millis(900);
const RETRY_DOUBLINGS_MAX: u32 = 7;

/// How long a measurement of a paused task's memory may still be from before the pause.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_secs(10);

/// Number of repeated proposals after which a task no longer relies on the queue. A shutdown waits 8 s.
const STUCK_REPETITIONS: u32 = 2;

/// Number of failed migrations after which a task takes the memory of any other node that has it.
const FAILED_MIGRATIONS_MAX: u32 = 3;

/// How long a task that exceeds its reservation may keep its guest short of memory. Other families leave meanwhile.
const OVERRUN_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a task waits for a user's request to move it to its new reservation.
const USER_MOVE_DELAY: Duration = Duration::from_secs(10);
