//! Reconciles one attempt of a task at its home: inspects its record and performs the [next action](crate::step).

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster::queue::{
    AttemptEnd, AttemptUsage, Command, Job, JobChange, MemoryPlace, SuspendCause, Task, TaskId,
};
use cluster::{ClusterHandle, ProposeError, Refused, StorageFormat};
use machine::accounts::NoAnswer;
use machine::clock::unix_ms;
use machine::exit::{ExitCode, Failure, error_chain};
use machine::sys::{pidfd, readiness};
use machine::user_process::PinnedProcess;
use rustix::io::Errno;
use rustix::process::Signal;
use tokio::sync::oneshot;
use tokio::time::timeout;
use transport::NodeId;

use crate::devices::{self, Gpus};
use crate::end_report::EndReport;
use crate::launch::failure_to_attempt_end;
use crate::parent::starter::{JobParent, ParentStarter};
use crate::record::{AttemptProgress, FinalStatus, RecordState, StartedProcess, TaskRecord};
use crate::scratch::ScratchSettings;
use crate::slurm::HomeNames;
use crate::step::{AttemptAction, DesiredState, next_action};
use crate::{owner, propose, tree};

mod claim;
mod suspension;

pub use claim::ClaimRequest;
pub use suspension::{SuspensionReport, kill_kept_processes, terminate_for_shutdown, wake_parent};

/// Brings one attempt of a task into the state that the job queue wants: claims, starts or stops it, or reports its
/// result.
#[derive(Debug)]
pub struct AttemptReconciler {
    /// The job that the task belongs to.
    pub job: Arc<Job>,
    /// ID of the task.
    pub task: TaskId,
    /// Number of the attempt, counted from 0.
    pub attempt: u32,
    /// The state that the queue wants; `None` if this node has yet to claim the task.
    pub desired_state: Option<DesiredState>,
    /// Why the attempt is to be suspended, if it is.
    pub suspend_cause: Option<SuspendCause>,
    /// Where a claim reserves the task's memory, if the queue is to check that.
    pub memory_place: Option<MemoryPlace>,
    /// The attempt's on-disk record.
    pub record: TaskRecord,
    /// This node's ID.
    pub node: NodeId,
    /// The names of this node and its cluster.
    pub names: Arc<HomeNames>,
    /// Where the attempt gets its scratch directory.
    pub scratch: Arc<ScratchSettings>,
    /// Provides the process that supervises the attempt.
    pub starter: ParentStarter,
    /// Path of the agent's socket.
    pub agent_socket: PathBuf,
    /// The wardens' runtime directory, through which they tell the job's parent that a migrated process was lost.
    pub wardens_dir: PathBuf,
    /// Handle to the replicated state, which holds the queue.
    pub cluster: ClusterHandle,
    /// Whether `job` includes all that was committed before the agent started.
    pub is_job_current: bool,
    /// Whether the job was submitted at another node, whose users must not gain root here.
    pub is_remote_submission: bool,
    /// The usage that the agent has collected from its samples and from guests.
    pub sampled_usage: AttemptUsage,
}

/// What is still running after an attempt of a task was reconciled with the job queue, and any error.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReconcileResult {
    /// The task's program, if it is running.
    pub running_program: Option<StartedProcess>,
    /// The task's exited program, if some of its descendants are still running.
    pub program_with_orphans: Option<StartedProcess>,
    /// Why starting, stopping or reporting the attempt failed. It will be retried.
    pub error: Option<ReconcileError>,
    /// Whether the task was to be prefetched, and has not been started.
    pub is_prefetch_unused: bool,
    /// The outcome of a suspension or resumption, for the event log.
    pub suspension_report: Option<SuspensionReport>,
}

/// A temporary failure to reconcile an attempt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReconcileError {
    /// The disk is full or failing. That affects other tasks too, so another node is a better home.
    #[error("its home node cannot {0}")]
    Disk(String),
    /// An operation on the attempt's task record or parent process failed, but not because of the disk.
    #[error("its home node cannot {0}")]
    RecordOrParentIo(String),
    /// The update was not committed by a Raft quorum.
    #[error("cannot update the cluster's queue: {0}")]
    NotCommitted(String),
    /// The job's user or groups cannot be checked.
    #[error("its home node cannot look up its user: {0}")]
    UserLookup(#[from] NoAnswer),
    /// The attempt [waits](crate::boot) for this path, which only its owner may learn.
    #[error("its home has just booted, and it waits for a file that is missing")]
    LatePath(String),
}

impl AttemptReconciler {
    /// Claims, starts or stops the attempt, or reports its result, as the job queue requires.
    ///
    /// `claim` is used only if this node has yet to claim the task. The attempt's result goes to `end_reports`, whose
    /// receiver must have it proposed. If the job's parent process was started, this also returns that, and the caller
    /// must wait for it.
    pub async fn run(
        self,
        claim: ClaimRequest,
        end_reports: oneshot::Sender<EndReport>,
    ) -> (ReconcileResult, Option<JobParent>) {
        let (mut result, mut parent, is_prefetch) = (ReconcileResult::default(), None, claim.turn.is_some());
        match self.reconcile(claim, end_reports, &mut parent, &mut result).await {
            Ok(program) => result.running_program = program,
            Err(error) => result.error = Some(error),
        }
        result.is_prefetch_unused = is_prefetch && parent.is_none();
        (result, parent)
    }

    /// Performs actions until the attempt needs none. Returns the program if it is running. Sets `parent` if it started
    /// one, and the orphans and the suspension report in `result` if there are any.
    async fn reconcile(
        &self,
        claim: ClaimRequest,
        end_reports: oneshot::Sender<EndReport>,
        parent: &mut Option<JobParent>,
        result: &mut ReconcileResult,
    ) -> Result<Option<StartedProcess>, ReconcileError> {
        let ReconcileResult { program_with_orphans: leftovers, suspension_report: report, .. } = result;
        let desired = match (self.desired_state, claim.turn) {
            (Some(desired), _) => desired,
            (None, Some(turn)) => {
                *parent = self.prefetch(claim.earlier_ends, turn).await?;
                return Ok(None);
            }
            (None, None) => {
                let is_claimed = self.claim_and_start(claim.earlier_ends, parent).await?;
                if !is_claimed || parent.is_some() {
                    return Ok(None);
                }
                DesiredState::Running { is_pid_reported: false }
            }
        };
        let (task, attempt, node) = (self.task, self.attempt, self.node);
        loop {
            let state = self.inspect_record().await?;
            self.pass_suspend_request(&state, desired, report).await?;
            self.report_stored_script().await?;
            self.pass_time_limit(&state).await?;
            self.report_periodic_failure(report).await?;
            let late = self.access_record("read its record", |record| Ok(record.missing_path())).await?;
            let late_error =
                || late.clone().map_or(Ok(None), |(path, _)| Err(ReconcileError::LatePath(path)));
            let program = match &state {
                RecordState::ParentAlive(started) => started.clone(),
                _ => None,
            };
            match (next_action(desired, state.phase(self.reported_suspensions())), program) {
                (AttemptAction::Start, _) if self.record.keeps_processes() => {
                    return self.resume_kept_processes(state).await.map(|()| None);
                }
                // A claim would not outlast the next reboot.
                (AttemptAction::Start, _)
                    if late.is_some() && self.suspend_cause.is_some() && self.reported_suspensions() == 0 =>
                {
                    return self.unclaim_task().await.map(|()| None);
                }
                (AttemptAction::Start, _)
                    if late.as_ref().is_some_and(|(_, age)| *age < LATE_PATH_INTERVAL) =>
                {
                    return late_error();
                }
                (AttemptAction::Start, _) => {
                    self.pass_devices().await?;
                    self.pass_guest_reservation().await?;
                    self.limit_hook().await?;
                    drop(state);
                    let Some(end) = self.reason_to_refuse().await? else {
                        // A resource shortage is temporary, so the task waits here and does not fail.
                        let started = self.starter.prepare(&self.job, &self.record).await;
                        let started = started.map_err(|error| classify_error("start it", &error))?;
                        started.start(None);
                        *parent = Some(started);
                        return late_error();
                    };
                    let state = self.access_record("read its record", TaskRecord::inspect).await?;
                    self.record_end(state, end).await?;
                }
                (AttemptAction::Unclaim, _) => {
                    self.unclaim_task().await?;
                    return Ok(None);
                }
                (AttemptAction::ReportSuspension, _) => {
                    return self.report_suspension(state, report).await.map(|()| None);
                }
                (AttemptAction::ReportStart, Some(started)) => {
                    self.propose_update(Command::Started { task, attempt, node, pid: started.pid }).await?;
                    return Ok(Some(started));
                }
                (AttemptAction::Stop, Some(started)) => {
                    stop_attempt(&self.record, &started).await;
                    return Ok(None);
                }
                (AttemptAction::RecordEnd(end), _) => self.record_end(state, end).await?,
                (AttemptAction::ReportEnd(end), _) => {
                    *leftovers = self.stop_unwanted_descendants(&state, desired).await?;
                    let (end, has_steps) = self.close_task_directory(end).await?;
                    let is_empty = !has_steps
                        && matches!(state, RecordState::Ended(FinalStatus { leaves_nothing: true, .. }));
                    self.report_end(self.end_report(&state, end), is_empty, end_reports).await?;
                    // A cancellation or requeue may have been committed just before, while the task still counted as running.
                    if let Some(started) = leftovers.take_if(|_| self.is_unwanted()) {
                        stop_attempt(&self.record, &started).await;
                    }
                    return Ok(None);
                }
                (AttemptAction::Wait, _) if desired == DesiredState::Suspended => {
                    drop(state);
                    return self.report_unusable_checkpoint().await.map(|()| None);
                }
                (AttemptAction::Wait, None) => return late_error(),
                (AttemptAction::Wait | AttemptAction::ReportStart | AttemptAction::Stop, program) => {
                    return Ok(program);
                }
            }
        }
    }

    /// Determines the state of the attempt. The parent of a program that is returned as running is never reused.
    async fn inspect_record(&self) -> Result<RecordState, ReconcileError> {
        let state = self.access_record("read its record", TaskRecord::inspect).await?;
        if !matches!(state, RecordState::ParentAlive(Some(_))) {
            return Ok(state);
        }
        self.starter.retire_parents(self.task.job);
        self.access_record("read its record", TaskRecord::inspect).await
    }

    /// Reports that the attempt runs the stored script, if it does and the queue does not know that yet.
    async fn report_stored_script(&self) -> Result<(), ReconcileError> {
        let (task, attempt, node) = (self.task, self.attempt, self.node);
        let is_known = self.job.stored_task(task.index).is_some_and(|task| task.marks.has_used_stored_script);
        if self.job.spec.options.script.as_ref().is_some_and(|script| !script.has_no_file)
            && !is_known
            && self.access_record("read its record", TaskRecord::is_stored_script_used).await?
        {
            self.propose_update(Command::UsedStoredScript { task, attempt, node }).await?;
        }
        Ok(())
    }

    /// Records a changed time limit for the job's parent, which reads it each second.
    async fn pass_time_limit(&self, state: &RecordState) -> Result<(), ReconcileError> {
        if !self.job.marks.has_new_time_limit || matches!(state, RecordState::Absent | RecordState::Ended(_))
        {
            return Ok(());
        }
        let limit_ms = self.job.spec.time_limit_ms;
        self.access_record("change its time limit", move |record| record.change_time_limit(limit_ms)).await
    }

    /// Shortens the time limit of a hook that is about to start, in the queue and in its record.
    async fn limit_hook(&self) -> Result<(), ReconcileError> {
        let state = self.cluster.state().borrow().clone();
        let job = state.queue.job(self.task.job).filter(|_| self.reported_suspensions() == 0);
        let Some(limit_ms) = job.and_then(|job| state.queue.shorter_time_limit_of_hook(job)) else {
            return Ok(());
        };
        let changes = vec![JobChange::TimeLimit(Some(limit_ms))];
        if !self
            .propose_update(Command::Update { job: self.task.job, by: self.job.owner.uid, changes })
            .await?
        {
            return Ok(());
        }
        self.access_record("change its time limit", move |record| record.change_time_limit(Some(limit_ms)))
            .await
    }

    /// Terminates the processes that outlive the program if the job requests that, or if the task is cancelled, will be
    /// retried, or holds devices that the next task gets. Returns the program if they may keep running.
    async fn stop_unwanted_descendants(
        &self,
        state: &RecordState,
        desired: DesiredState,
    ) -> Result<Option<StartedProcess>, ReconcileError> {
        let RecordState::Ended(FinalStatus { end, has_leftovers: true, .. }) = state else { return Ok(None) };
        let started = self.access_record("read its record", TaskRecord::read_started_process).await?;
        let Some(started) = started else { return Ok(None) };
        let will_retry =
            self.job.stored_task(self.task.index).is_some_and(|task| self.job.will_retry(task, end));
        let spec = &self.job.spec;
        if desired == DesiredState::Cancelled
            || will_retry
            || spec.needs_devices()
            || spec.options.follows_slurm
        {
            stop_attempt(&self.record, &started).await;
            return Ok(None);
        }
        Ok(Some(started))
    }

    /// Removes the private directory of an attempt that has ended. Returns its result, which is no success if a step was
    /// refused, and whether its steps are in its record.
    async fn close_task_directory(&self, end: AttemptEnd) -> Result<(AttemptEnd, bool), ReconcileError> {
        let (ledger, removal) =
            self.access_record("remove its scratch directory", TaskRecord::close_task_directory).await?;
        if let Some(removal) = removal {
            let status = tokio::process::Command::from(removal).status();
            if !timeout(REMOVAL_TIMEOUT, status).await.is_ok_and(|status| status.is_ok_and(|it| it.success()))
            {
                tracing::warn!("job {}: its scratch directory is not removed yet", self.task);
            }
        }
        let (task, attempt, node, has_steps) = (self.task, self.attempt, self.node, !ledger.lines.is_empty());
        if has_steps && self.cluster.format() >= StorageFormat::V4 {
            self.propose_update(Command::UsedSteps { task, attempt, node }).await?;
        }
        Ok((if ledger.has_refusal && end.is_success() { AttemptEnd::Exit(1) } else { end }, has_steps))
    }

    /// Returns the command that reports the end of the attempt, with its usage and claim if the cluster can store them.
    fn end_report(&self, state: &RecordState, end: AttemptEnd) -> Command {
        let at_home = if let RecordState::Ended(status) = state { status.usage } else { None };
        let is_format_1 = self.cluster.format() < StorageFormat::V2;
        let mut usage = match at_home {
            _ if is_format_1 => AttemptUsage::default(),
            Some(at_home) => at_home.added_to(self.sampled_usage.clone()),
            None => self.sampled_usage.clone(),
        };
        usage.gain_basis.take_if(|_| self.cluster.format() < StorageFormat::V3);
        let at_unix_ms = at_home.map_or_else(unix_ms, |at_home| at_home.ended_unix_ms);
        // `self.job` predates the inspection of the record, so it cannot show a later claim than the result belongs to.
        // It shows none if this reconciler has made the claim, which is then an ordinary one and is never given back.
        let stored = self.job.stored_task(self.task.index).filter(|_| !is_format_1);
        let claimed_unix_ms = stored.and_then(|task| task.state.claimed_unix_ms());
        let (task, attempt, node) = (self.task, self.attempt, self.node);
        Command::Ended { task, attempt, node, end, at_unix_ms, usage, claimed_unix_ms }
    }

    /// Adds the devices that the queue has assigned to the task to its environment. The caller holds the record's lock.
    async fn pass_devices(&self) -> Result<(), ReconcileError> {
        if !self.job.spec.needs_devices() {
            return Ok(());
        }
        let state = self.cluster.state().borrow().clone();
        let is_here = |task: &&Task| task.attempt == self.attempt && task.state.node() == Some(self.node);
        let task = state.queue.job(self.task.job).and_then(|job| job.stored_task(self.task.index));
        let assigned = task.filter(is_here).and_then(|_| state.queue.assigned_devices(self.task));
        let unknown = || ReconcileError::NotCommitted("this node has not received its devices yet".into());
        let assigned = assigned.ok_or_else(unknown)?.clone();
        let select = move |env: &mut _| devices::select(env, &assigned, || Gpus::detect("/".as_ref()));
        self.access_record("pass its devices to it", move |record| record.change_environment(select)).await
    }

    /// Records whether the task's memory is reserved at a guest. The caller holds the record's lock.
    async fn pass_guest_reservation(&self) -> Result<(), ReconcileError> {
        if self.cluster.state().borrow().queue.guest_reservation(self.task).is_some() {
            return self.access_record("prepare it", TaskRecord::mark_start_away).await;
        }
        if self.desired_state.is_none() && self.claims_guest_memory() {
            return Err(ReconcileError::NotCommitted(
                "this node has not received its reservation yet".into(),
            ));
        }
        Ok(())
    }

    fn claims_guest_memory(&self) -> bool {
        self.memory_place.is_some_and(|place| place.node != self.node)
    }

    /// Returns whether the attempt is cancelled or requeued, or has been followed by another.
    fn is_unwanted(&self) -> bool {
        let state = self.cluster.state().borrow().clone();
        let task = state.queue.job(self.task.job).and_then(|job| job.stored_task(self.task.index));
        task.is_some_and(|task| task.must_stop() || task.attempt > self.attempt)
    }

    /// Passes the result to the agent and waits for its commit. Then removes the record if that holds nothing else.
    async fn report_end(
        &self,
        command: Command,
        is_record_empty: bool,
        end_reports: oneshot::Sender<EndReport>,
    ) -> Result<(), ReconcileError> {
        let (reply, outcome) = oneshot::channel();
        // If this fails, `reply` is dropped, which is handled below.
        let _ = end_reports.send(EndReport { task: self.task, command, reply });
        let dropped = |_| ReconcileError::NotCommitted("the agent is shutting down".into());
        let is_accepted = self.is_accepted(outcome.await.map_err(dropped)?)?;
        if is_accepted
            && is_record_empty
            && let Err(error) =
                self.access_record("remove its record", TaskRecord::replace_with_empty_marker).await
        {
            tracing::warn!("job {}: {error}", self.task);
        }
        Ok(())
    }

    /// Returns the failure to record if this node must never start the task.
    async fn reason_to_refuse(&self) -> Result<Option<AttemptEnd>, NoAnswer> {
        let refusal =
            owner::check(&self.job.owner, self.job.origin == self.node, self.is_remote_submission).await?;
        let failure =
            refusal.map(|why| Failure::new(ExitCode::NotStarted, "its home node refuses to start it", why));
        Ok(failure.as_ref().map(failure_to_attempt_end))
    }

    /// Kills any remaining processes and records the result, for an attempt that no parent process supervises.
    async fn record_end(&self, state: RecordState, end: AttemptEnd) -> Result<(), ReconcileError> {
        let mut status = FinalStatus::from_end(end);
        let (started, lock) = match state {
            RecordState::Suspended(suspended, lock) => {
                status = suspended.ended(status.end);
                (self.record.kept_program(), lock)
            }
            RecordState::NoParent(started, lock) => (started, lock),
            RecordState::Interrupted(lock) | RecordState::Prefetched(lock) => (None, lock),
            // If a parent holds the lock, it records the result itself.
            RecordState::Absent | RecordState::Ended(_) | RecordState::ParentAlive(_) => return Ok(()),
        };
        if let Some(started) = &started {
            tree::kill_after(started, Duration::ZERO).await;
        }
        // A rollback is numbered after the last suspension, and the queue would refuse a number that it has.
        if !self.is_job_current && self.job.spec.options.newer.checkpoint_interval_ms.is_some() {
            return Err(ReconcileError::NotCommitted("this node has not caught up with it yet".into()));
        }
        let progress =
            AttemptProgress { suspensions: self.reported_suspensions(), run_ms: self.earlier_run_ms() };
        self.access_record("record its result", move |record| record.write_end(&lock, &status, progress))
            .await
    }

    /// Runs `work` on the attempt's record in a blocking thread. `what` names the step in the error message.
    async fn access_record<T: Send + 'static>(
        &self,
        what: &str,
        work: impl FnOnce(&TaskRecord) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ReconcileError> {
        let record = self.record.clone();
        let result = tokio::task::spawn_blocking(move || work(&record)).await.map_err(io::Error::other);
        result.flatten().map_err(|error| classify_error(what, &error))
    }

    /// Proposes a command to the queue. Returns false if the queue refuses it.
    async fn propose_update(&self, command: Command) -> Result<bool, ReconcileError> {
        self.is_accepted(propose(&self.cluster, command).await)
    }

    /// Returns whether the queue has accepted a proposal, or an error if that is unknown.
    fn is_accepted(&self, outcome: Result<(), ProposeError>) -> Result<bool, ReconcileError> {
        match outcome {
            Ok(()) => Ok(true),
            Err(ProposeError::Refused(Refused::Queue(refused))) => {
                tracing::debug!("job {}: {refused}", self.task);
                Ok(false)
            }
            Err(error) => Err(ReconcileError::NotCommitted(error_chain(&error))),
        }
    }
}

/// Terminates the process tree of an attempt. The parent completes this if the caller dies in the meantime.
pub async fn stop_attempt(record: &TaskRecord, started: &StartedProcess) {
    announce_stop(record, started);
    tree::terminate(started).await;
}

/// Waits until the parent of a program has exited. One that an earlier agent has started cannot report its own death.
pub async fn wait_for_parent(started: &StartedProcess) {
    let Some((pid, ticks)) = started.subreaper else { return };
    // The PID was still the parent's if it is so afterwards.
    let pidfd = pidfd::open(pid).ok().filter(|_| PinnedProcess::open_recorded(pid, ticks).is_ok());
    if let Some(Ok(pidfd)) = pidfd.map(readiness::register_readable) {
        drop(pidfd.readable().await);
    }
}

/// Keeps the job's parent from recording the status with which the program reacts to being stopped, which may be 0.
pub fn announce_stop(record: &TaskRecord, started: &StartedProcess) {
    let Err(error) = record.request_stop() else { return };
    tracing::warn!(%error, "{}: cannot notify the job's parent, which is terminated instead", record.dir().display());
    if let Err(error) = tree::signal_parent(started, Signal::TERM) {
        tracing::warn!(%error, "cannot signal the parent of process {}", started.pid);
    }
}

/// Converts the error of the step `what` into a [`ReconcileError`], distinguishing a failing disk from other causes.
fn classify_error(what: &str, error: &io::Error) -> ReconcileError {
    let why = format!("{what}: {error}");
    if is_disk_failure(error) { ReconcileError::Disk(why) } else { ReconcileError::RecordOrParentIo(why) }
}

/// Returns whether the error affects the whole disk and not just this record.
fn is_disk_failure(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem)
        || error.raw_os_error() == Some(Errno::IO.raw_os_error())
}

/// How often an attempt looks again for a path that may yet be mounted.
const LATE_PATH_INTERVAL: Duration = Duration::from_secs(2);

/// How long a task's end waits for the removal of its files, which goes on afterwards.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
