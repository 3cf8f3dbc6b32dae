//! The job manager: claims waiting tasks for this node, starts them, and reports how they ended.
//!
//! The cluster's [queue](cluster::queue) holds the desired state, the [records](jobs::record) on disk hold the actual
//! state, and a [table](jobs::step) gives the next action. Each reconciliation of a task starts from scratch, so an
//! agent may die at any point:
//!
//! | an agent dies after | the next agent finds | and |
//! |---|---|---|
//! | writing the record | a waiting task | claims it, or leaves it to other nodes |
//! | proposing to claim the task | a waiting task, or its own | does the same; both proposals have the same outcome |
//! | the queue has assigned it the task | its own task, not started | starts a parent process |
//! | [prefetching](jobs::prefetch) the task | its own task, which can no longer start | gives it back |
//! | starting the parent process | the parent's lock, or its program | waits for it; a second one would exit at once |
//! | the program has started or exited | the parent's status file | reports that to the queue |
//!
//! An unreachable home keeps running its tasks, and reports when it is reachable again. After a reboot, the tasks that
//! it had claimed and that have neither a recorded result nor a suspension are lost.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use cluster::queue::{Command, Devices, Job, MemoryPlace, SuspendCause, TaskId};
use cluster::{ClusterHandle, State as ClusterState};
use jobs::end_report::{self, EndReport};
use jobs::parent::starter::ParentStarter;
use jobs::pending_submissions::PendingSubmissions;
use jobs::prefetch::ShortTaskStreak;
use jobs::quota::DiskQuota;
use jobs::reconcile::{AttemptReconciler, ClaimRequest, ReconcileError, ReconcileResult};
use jobs::record::{StartedProcess, TaskRecord};
use jobs::slurm::HomeNames;
use jobs::step::{AttemptAction, DesiredState, next_action};
use machine::{cgroup, losses};
use protocol::peer::{Member, NodeLoadSample};
use tokio::sync::{Mutex, mpsc, oneshot, watch};

use crate::event::Event;
use crate::options::AgentOptions;
use crate::peers::{self, Peers};
use crate::programs::ProcessRegistry;
use freshness::ReplicaFreshness;
use kept::KeptTasks;
use memory_limit::MemoryEnforcer;
use meters::AttemptMeters;
use stale_records::StaleRecords;
pub(super) use usage::JobUsage;

mod audit;
pub(super) mod away;
mod claim;
mod details;
mod error;
mod freshness;
mod intake;
mod kept;
mod leftovers;
mod lookup;
mod memory_limit;
mod meters;
mod oom_order;
mod outlook;
mod output;
mod owner_name;
mod requests;
mod rerun;
mod route;
mod rows;
mod runs;
mod settings;
mod signals;
mod stale_records;
mod suspension;
mod unapplied;
mod usage;
mod waiting;

pub(super) use output::OutputPosition;
pub(super) use signals::SignalOrder;
pub(super) use suspension::ShutdownWork;

#[derive(Debug)]
pub(super) struct Jobs {
    /// Directory of the task records.
    records_dir: PathBuf,
    options: AgentOptions,
    /// The devices that this node offers.
    devices: watch::Receiver<Devices>,
    me: Member,
    names: Arc<HomeNames>,
    /// Handle for reading the replicated queue and proposing changes to it.
    raft: ClusterHandle,
    /// Channel on which background tasks send their results to the agent's event loop.
    events: mpsc::Sender<Event>,
    replica_freshness: watch::Receiver<ReplicaFreshness>,
    /// Whether the tasks have been compared with a replicated state that is up to date.
    has_seen_current_state: bool,
    /// The tasks that this node runs or is about to claim.
    local_tasks: BTreeMap<TaskId, LocalTask>,
    /// Whether one of them has this node to itself.
    has_exclusive_task: bool,
    /// Whether any guest process has a lower `oom_score_adj` than it arrived with.
    has_protected_guests: bool,
    starter: ParentStarter,
    /// Results that wait to be proposed with a claim. It is empty between events.
    unsent_ends: Vec<EndReport>,
    short_tasks: ShortTaskStreak,
    uptime_s: u64,
    /// When the machine has begun to shut down. No further task starts here then.
    shutdown_unix_ms: Option<u64>,
    /// The tasks that the last plan has preempted, each with the job that needs its place.
    preemptions: BTreeMap<TaskId, u64>,
    kept: KeptTasks,
    pending_submissions: PendingSubmissions,
    unapplied_jobs: unapplied::UnappliedJobs,
    pub(super) usage: JobUsage,
    meters: AttemptMeters,
    memory_enforcer: MemoryEnforcer,
    disk_quota: Arc<Mutex<DiskQuota>>,
    stale_records: StaleRecords,
}

/// The job manager's read-only view of the rest of the agent.
#[derive(Debug)]
pub(super) struct Context<'a> {
    pub(super) peers: &'a Peers,
    pub(super) programs: &'a ProcessRegistry,
    /// Current resource sample of this node.
    pub(super) load: NodeLoadSample,
    /// The memory that this home keeps for returning tasks, beyond their reservations.
    pub(super) returning_bytes: u64,
}

/// State of a task whose home is this node.
#[derive(Debug, Default)]
struct LocalTask {
    /// The attempt number and the state that the job queue required when the task was last reconciled, that is, started
    /// or stopped to match the queue. Only a change of these triggers an immediate new reconciliation.
    last_reconciled: Option<(u32, DesiredState)>,
    /// Whether a background task is bringing this task in line with the queue: claiming, starting, stopping or
    /// reporting it.
    is_reconciling: bool,
    /// Whether the task's record or its entry in the queue has changed since they were last compared.
    needs_reconciling: bool,
    /// Whether the scheduler has passed over this waiting task because it was being reconciled.
    delays_claim: bool,
    /// The command that reports the attempt's result, while it is being committed.
    pending_end: Option<Command>,
    /// Starts a prefetched task. If it is dropped instead, the task is given back.
    turn: Option<oneshot::Sender<()>>,
    /// The time limit when the task was last reconciled.
    time_limit_ms: Option<u64>,
    /// Why the task was to be suspended when it was last reconciled.
    suspend_cause: Option<SuspendCause>,
    is_terminated_for_shutdown: bool,
    /// Where the latest claim reserves the task's memory.
    memory_place: Option<MemoryPlace>,
    program: Option<StartedProcess>,
    /// Error of the last try to bring this task in line with the job queue. It is retried later.
    reconcile_error: Option<ReconcileError>,
}

impl LocalTask {
    /// Returns whether the task is prefetched, or about to be, and waits for its turn.
    fn is_prefetched(&self) -> bool {
        self.turn.as_ref().is_some_and(|turn| !turn.is_closed())
    }

    /// Returns whether bringing this task in line with the job queue is in progress, or has failed and will be retried.
    fn is_busy_or_failed(&self) -> bool {
        self.is_reconciling || self.reconcile_error.is_some()
    }
}

impl Jobs {
    /// Returns whether this node's replicated state includes everything committed before its agent started.
    pub(super) fn is_cluster_state_current(&self) -> bool {
        *self.replica_freshness.borrow() == ReplicaFreshness::UpToDate
    }

    /// Returns whether writing a task record has failed recently. Such errors are cleared within
    /// [`TASK_RECHECK_INTERVAL_S`], after which the disk is tried again.
    pub(super) fn has_disk_error(&self) -> bool {
        self.local_tasks.values().any(|local| matches!(local.reconcile_error, Some(ReconcileError::Disk(_))))
    }

    /// Creates the manager of this node's jobs. Must be called within a tokio runtime.
    pub(super) fn new(
        options: &AgentOptions,
        handle: &ClusterHandle,
        me: &Member,
        cluster_name: &str,
        events: mpsc::Sender<Event>,
    ) -> Jobs {
        let devices = settings::watch_devices(options);
        settings::keep_devices_declared(handle.clone(), me.id, devices.clone(), events.clone());
        Jobs {
            devices,
            records_dir: options.dirs.jobs_dir(),
            options: options.clone(),
            me: me.clone(),
            names: Arc::new(HomeNames { cluster: cluster_name.to_owned(), node: me.name.clone() }),
            raft: handle.clone(),
            events,
            replica_freshness: freshness::watch_freshness(handle.clone(), me.clone()),
            has_seen_current_state: false,
            local_tasks: BTreeMap::new(),
            starter: ParentStarter::new(options.homing_exe.clone(), options.dirs.wardens_dir()),
            has_exclusive_task: false,
            has_protected_guests: false,
            unsent_ends: Vec::new(),
            short_tasks: ShortTaskStreak::default(),
            uptime_s: 0,
            shutdown_unix_ms: None,
            preemptions: BTreeMap::new(),
            kept: KeptTasks::load(&options.dirs.jobs_dir()),
            pending_submissions: PendingSubmissions::default(),
            unapplied_jobs: unapplied::UnappliedJobs::default(),
            usage: JobUsage::default(),
            meters: AttemptMeters::load(options.dirs.run_dir.join("job-usage")),
            memory_enforcer: MemoryEnforcer::default(),
            disk_quota: Arc::new(Mutex::new(DiskQuota::new(options.dirs.jobs_dir()))),
            stale_records: StaleRecords::default(),
        }
    }

    pub(super) fn has_exclusive_task(&self) -> bool {
        self.has_exclusive_task
    }

    pub(super) fn shutdown_timeout(&self) -> std::time::Duration {
        self.options.shutdown_timeout
    }

    pub(super) fn agent_socket(&self) -> &std::path::Path {
        &self.options.agent_socket
    }

    pub(super) fn cluster_state(&self) -> Arc<ClusterState> {
        self.raft.state().borrow().clone()
    }

    /// Starts, stops or reports this node's tasks so that they match the job queue, and claims more tasks if there is
    /// capacity.
    pub(super) fn reconcile(&mut self, context: &Context<'_>) {
        let cluster_state = self.reconcile_own_tasks();
        if self.is_cluster_state_current() && !self.kept.is_killing() {
            self.claim_tasks(context, cluster_state);
        }
    }

    /// Starts, stops or reports this node's tasks so that they match the replicated state, which it returns.
    fn reconcile_own_tasks(&mut self) -> Arc<ClusterState> {
        if !self.has_seen_current_state && self.is_cluster_state_current() {
            self.has_seen_current_state = true;
            // The queue may have refused what was concluded from an older state.
            self.local_tasks.values_mut().for_each(|local| local.needs_reconciling = true);
        }
        let cluster_state = self.cluster_state();
        self.kept.kill_unwanted(&cluster_state);
        let assigned =
            cluster_state.queue.running_tasks().filter(|(_, _, task)| task.state.node() == Some(self.me.id));
        let assigned: BTreeMap<TaskId, _> = assigned.map(|(id, job, task)| (id, (job, task))).collect();
        self.has_exclusive_task = assigned.values().any(|(job, _)| job.spec.is_exclusive());
        self.local_tasks.retain(|id, local| assigned.contains_key(id) || local.is_busy_or_failed());
        for (id, (job, task)) in assigned {
            let (cause, local) =
                (self.suspend_cause(&cluster_state, id, task), self.local_tasks.entry(id).or_default());
            local.needs_reconciling |=
                std::mem::replace(&mut local.suspend_cause, cause) != cause && cause.is_some();
            if cause.is_some() {
                self.kept.watch(&self.records_dir, id, task.attempt);
            }
            self.reconcile_task(job, id, task.attempt, Some(DesiredState::from_task(task)), None);
        }
        cluster_state
    }

    /// Proposes the result of an attempt, together with the claim of a task that takes its place if there is one.
    pub(super) fn on_task_ending(&mut self, context: &Context<'_>, report: EndReport) {
        if let Some(local) = self.local_tasks.get_mut(&report.task) {
            local.pending_end = Some(report.command.clone());
            self.short_tasks.on_task_ended(report.task.job, local.program.is_none());
        }
        self.unsent_ends.push(report);
        self.reconcile(context);
        if !self.unsent_ends.is_empty() {
            let (raft, reports) = (self.raft.clone(), std::mem::take(&mut self.unsent_ends));
            tokio::spawn(async move { end_report::propose_all(&raft, reports).await });
        }
    }

    /// Does the job manager's once-a-second work. A different share of the unchanged tasks is rechecked each time,
    /// because the process that supervises a task may die without notice.
    pub(super) fn on_second(&mut self, context: &Context<'_>) {
        self.uptime_s += 1;
        let turn = self.uptime_s % TASK_RECHECK_INTERVAL_S;
        let mut unchanged = Vec::new();
        for (task, local) in &mut self.local_tasks {
            local.needs_reconciling |= local.reconcile_error.is_some();
            // Parent processes of versions up to 162d9ef use an older interface, and cannot notify this agent.
            let cannot_notify = local.program.as_ref().is_some_and(|program| program.subreaper.is_none());
            if task.job.wrapping_add(task.index.into()) % TASK_RECHECK_INTERVAL_S != turn && !cannot_notify {
                continue;
            }
            local.reconcile_error = None;
            if let (false, false, Some((attempt, desired))) =
                (local.is_reconciling, local.needs_reconciling, local.last_reconciled)
            {
                unchanged.push((*task, TaskRecord::for_attempt(&self.records_dir, *task, attempt), desired));
            }
        }
        self.recheck_task_records(unchanged);
        self.reconcile(context);
        self.check_suspended_tasks();
        self.order_oom_victims(context);
        cgroup::remove_empty_cgroups(&self.options.dirs.wardens_dir());
        // The copy of a finished job no longer counts towards its user's share of the queue.
        jobs::script::remove_unused_copies(&self.options.dirs.wardens_dir(), &self.cluster_state().queue);
        self.enforce_disk_quota(turn == 0);
        if turn == 0 {
            losses::remove_stale(&self.options.dirs.wardens_dir());
        }
        let (dir, state) = (self.records_dir.clone(), self.cluster_state());
        self.stale_records.check(turn == 0, dir, state, self.events.clone());
    }

    /// Checks the records of tasks that are expected to be running, in one blocking task, and sends an event for each
    /// that needs action.
    fn recheck_task_records(&self, tasks: Vec<(TaskId, TaskRecord, DesiredState)>) {
        if tasks.is_empty() {
            return;
        }
        let events = self.events.clone();
        tokio::task::spawn_blocking(move || {
            for (task, record, desired) in tasks {
                let action = record.inspect().map(|state| next_action(desired, state.phase(0)));
                if (!matches!(action, Ok(AttemptAction::Wait)) || record.suspend_refusal().is_some())
                    && events.blocking_send(Event::TaskChanged { task }).is_err()
                {
                    return;
                }
            }
        });
    }

    /// Starts bringing a task in line with its `desired` state in the job queue, unless nothing has changed or that is
    /// already in progress. If `desired` is `None`, this node has yet to claim the task, and with `turn` prefetches it.
    fn reconcile_task(
        &mut self,
        job: &Arc<Job>,
        task: TaskId,
        attempt: u32,
        desired: Option<DesiredState>,
        turn: Option<oneshot::Receiver<()>>,
    ) {
        let local = self.local_tasks.entry(task).or_default();
        let earlier_limit_ms = std::mem::replace(&mut local.time_limit_ms, job.spec.time_limit_ms);
        local.needs_reconciling |= job.marks.has_new_time_limit && earlier_limit_ms != job.spec.time_limit_ms;
        let current = Some((attempt, desired.unwrap_or(DesiredState::Running { is_pid_reported: false })));
        if local.is_reconciling {
            local.needs_reconciling |= local.last_reconciled != current;
            if desired == Some(DesiredState::Cancelled) {
                local.turn = None;
            }
            return;
        }
        if !local.needs_reconciling && local.last_reconciled == current {
            return;
        }
        let is_inherited = desired.is_some() && local.last_reconciled.is_none();
        (local.is_reconciling, local.needs_reconciling, local.last_reconciled) = (true, false, current);
        if let Some(last) = job.stored_task(task.index).and_then(|task| task.marks.last_suspension.as_ref()) {
            self.meters.continue_from((task, attempt), &last.usage);
        }
        let reconciler = AttemptReconciler {
            job: Arc::clone(job),
            task,
            attempt,
            desired_state: desired,
            suspend_cause: local.suspend_cause,
            memory_place: local.memory_place,
            record: TaskRecord::for_attempt(&self.records_dir, task, attempt),
            node: self.me.id,
            names: Arc::clone(&self.names),
            scratch: Arc::clone(&self.options.scratch),
            starter: self.starter.clone(),
            agent_socket: self.options.agent_socket.clone(),
            wardens_dir: self.options.dirs.wardens_dir(),
            cluster: self.raft.clone(),
            sampled_usage: self.meters.usage(task, attempt),
            is_job_current: self.has_seen_current_state,
            is_remote_submission: job.origin != self.me.id && !self.options.allow_root,
        };
        let earlier_ends = if desired.is_none() { std::mem::take(&mut self.unsent_ends) } else { Vec::new() };
        let (claim, events) = (ClaimRequest { earlier_ends, turn }, self.events.clone());
        tokio::spawn(async move {
            let (end_sender, end_receiver) = oneshot::channel();
            let forward_end = async {
                if let Ok(report) = end_receiver.await {
                    Event::TaskEnding(Box::new(report)).send_to(&events).await;
                }
            };
            let ((result, mut parent), ()) = tokio::join!(reconciler.run(claim, end_sender), forward_end);
            let inherited = result.running_program.clone().filter(|_| is_inherited && parent.is_none());
            Event::TaskReconciled { task, attempt, result }.send_to(&events).await;
            if let Some(program) = inherited {
                jobs::reconcile::wait_for_parent(&program).await;
                Event::TaskChanged { task }.send_to(&events).await;
            }
            while let Some(reporting) = parent {
                parent = reporting.wait_for_change().await;
                Event::TaskChanged { task }.send_to(&events).await;
            }
        });
    }

    /// Handles the result of bringing a task in line with the job queue. Returns the task's process if it has newly
    /// started.
    pub(super) fn on_reconciled(
        &mut self,
        context: &Context<'_>,
        task: TaskId,
        result: ReconcileResult,
    ) -> Option<StartedProcess> {
        let local = self.local_tasks.get_mut(&task)?;
        let was_dirty =
            std::mem::take(&mut local.delays_claim) || local.needs_reconciling || result.is_prefetch_unused;
        (local.is_reconciling, local.pending_end, local.turn) = (false, None, None);
        if result.is_prefetch_unused {
            self.short_tasks = ShortTaskStreak::default();
            // If the task is still claimed, or a delayed claim arrives, it must be given back.
            local.last_reconciled = None;
        }
        // Log an error only when it changes, because it is retried every second.
        if let Some(error) = result.error.as_ref().filter(|new| local.reconcile_error.as_ref() != Some(new)) {
            tracing::warn!("job {task}: {error}");
        }
        local.reconcile_error = result.error;
        let newly_started = result.running_program.filter(|program| local.program.as_ref() != Some(program));
        local.program = newly_started.clone().or(local.program.take());
        if was_dirty {
            self.reconcile(context);
        }
        newly_started
    }

    /// Handles the notification that the process that supervises a task has started the task's program or has exited.
    pub(super) fn on_task_changed(&mut self, task: TaskId) {
        if let Some(local) = self.local_tasks.get_mut(&task) {
            local.needs_reconciling = true;
            self.reconcile_own_tasks();
        }
    }

    /// Enforces each user's disk quota for task records, unless the previous pass is still running.
    fn enforce_disk_quota(&self, must_scan: bool) {
        let Ok(mut quota) = Arc::clone(&self.disk_quota).try_lock_owned() else { return };
        let cluster_state = self.cluster_state();
        tokio::task::spawn_blocking(move || quota.enforce(&cluster_state.queue, must_scan));
    }
}

/// Interval at which every task is rechecked even if nothing has changed, in seconds.
const TASK_RECHECK_INTERVAL_S: u64 = 20;
