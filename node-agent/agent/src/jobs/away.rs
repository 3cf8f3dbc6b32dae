//! Keeps each task whose memory is reserved at a guest on that node, by performing the [steps](jobs::away) for it.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use cluster::State as ClusterState;
use cluster::queue::{Command, GuestReservation, Job, TaskId};
use jobs::away::{AwayTask, DeadlockWatch, Step, decode_attempt};
use machine::away_task::AwayMark;
use machine::units::format_mib;
use protocol::view::{ClosedReason, EventLevel, NodeState};
use transport::{NodeId, ProcessId};

use super::{Context, Jobs};
use crate::log::{EventSubject, LogEntry};
use crate::programs::ProcessRegistry;

mod returns;
mod user_moves;
mod waiting;

pub(super) use returns::ReturningExcess;

/// This home's tasks that have an [`AwayMark`], by their first process.
#[derive(Debug, Default)]
pub(crate) struct AwayTasks(BTreeMap<ProcessId, MarkedTask>);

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

impl AwayTasks {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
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

impl Jobs {
    /// Finds new marks, and removes those of tasks that may run at home.
    pub(crate) fn update_away_marks(&mut self, programs: &mut ProcessRegistry) {
        let (state, dir) = (self.cluster_state(), self.options.dirs.wardens_dir());
        let mut known = std::mem::take(&mut self.away_tasks.0);
        programs.away_tasks = HashSet::new();
        for first @ (pid, start_ticks) in AwayMark::list(&dir) {
            let (process, mark) =
                (ProcessId { home: self.me.id, pid, start_ticks }, AwayMark::new(&dir, first));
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
                Some(task) => drop(self.away_tasks.0.insert(process, task)),
                None if self.is_cluster_state_current() && mark.remove().is_ok() => continue,
                None => {}
            }
            programs.away_tasks.insert(first);
        }
    }

    /// Takes the next step for each marked task, except those for which `is_moving` holds.
    pub(crate) fn advance_away_tasks(
        &mut self,
        context: &Context<'_>,
        is_moving: impl Fn(ProcessId) -> bool,
    ) -> Vec<AwayAction> {
        let (state, now, mut nodes) = (self.cluster_state(), Instant::now(), OnceCell::new());
        let mut stopped_bytes = self.stopped_bytes(context, &is_moving);
        let mut tasks = std::mem::take(&mut self.away_tasks.0);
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
            let seen = AwayTask { stopped_bytes, ..self.inspect(context, process, task, job, reservation) };
            let step =
                seen.next_step(|| nodes.get_or_init(|| self.node_capacities(context, &state)).as_slice());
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
                    actions.push(AwayAction::Migrate { process, to: self.me.id, reason });
                }
                Step::MoveMemory(to) => {
                    let command = self.move_command(context, process, &seen, task.attempt, to);
                    self.propose_in_background(command);
                    nodes.take();
                }
                Step::AwaitHome(wait) => {
                    let (attempt, node) = (task.attempt, self.me.id);
                    self.propose_in_background(Some(Command::AwaitHome {
                        task: task.id,
                        attempt,
                        node,
                        wait,
                    }));
                    actions.extend(
                        wait.map(|_| AwayAction::Log(self.wait_event(process.pid, job, task, &seen))),
                    );
                }
            }
        }
        self.away_tasks.0 = tasks;
        actions
    }

    /// Returns the memory of the tasks that are stopped at this home or on their way here.
    fn stopped_bytes(&self, context: &Context<'_>, is_moving: impl Fn(ProcessId) -> bool) -> u64 {
        let stopped = self.away_tasks.0.iter().filter(|(process, task)| match host_of(context, process) {
            Some(_) => matches!(task.last_step, Some((Step::Rescue, _))) && is_moving(**process),
            None => !task.mark.is_gate_closed(),
        });
        stopped.map(|(process, task)| self.used_bytes(context, process, task.id)).fold(0, u64::saturating_add)
    }

    fn inspect<'a>(
        &self,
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
        let mut used_bytes = self.used_bytes(context, process, task.id);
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

    fn used_bytes(&self, context: &Context<'_>, process: &ProcessId, task: TaskId) -> u64 {
        let measured =
            self.usage.tasks.iter().find(|usage| usage.task == task).and_then(|usage| usage.memory_bytes);
        measured.unwrap_or_else(|| context.programs.family_rss_bytes(process.pid, context.peers))
    }

    /// Returns the command that moves a task's reservation. Its limit leaves out what returning tasks use beyond theirs.
    fn move_command(
        &mut self,
        context: &Context<'_>,
        process: ProcessId,
        task: &AwayTask<'_>,
        attempt: u32,
        to: NodeId,
    ) -> Option<Command> {
        if to == self.me.id && task.host.is_some() {
            let used_bytes = task.used_bytes.saturating_add(self.returning.bytes_of(&process));
            self.returning.keep(process, used_bytes.saturating_sub(task.spec.memory_bytes));
        }
        let to = self.snapshot(context, &self.cluster_state()).memory_for_move(self.me.id, to)?;
        Some(Command::MoveMemory { task: task.id, attempt, node: self.me.id, to })
    }

    /// The outcome does not matter: a step that has had no effect is taken again.
    fn propose_in_background(&self, command: Option<Command>) {
        let (Some(command), raft) = (command, self.raft.clone()) else { return };
        tokio::spawn(async move { jobs::propose(&raft, command).await });
    }

    fn wait_event(&self, pid: u32, job: &Job, task: &MarkedTask, seen: &AwayTask<'_>) -> LogEntry {
        let reason = match task.mark.pause_reason() {
            _ if seen.needs_home && seen.host.is_none() => "it has had to come home, and is stopped".into(),
            Some(need) if seen.needs_home => format!("it is paused, and must come home for {need}"),
            _ if seen.needs_home => "it is paused, and must come home".into(),
            _ if seen.is_evicted => "it must leave its guest, and no other node has the memory".into(),
            _ => "it cannot migrate to its guest, and no other node has the memory".into(),
        };
        let (label, size, home) =
            (job.task_label(task.id.index), format_mib(job.spec.memory_bytes), &self.me.name);
        let subject = EventSubject::process(home, pid).with_user(Some(job.owner.uid));
        let text = format!("job {label} waits for {size} at its home {home}");
        (EventLevel::Info, subject.with_private_reason(job.owner.uid, reason), text)
    }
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
