//! Claims a task from the queue, either to start it at once or to [prefetch](crate::prefetch) it.

use cluster::queue::{Command, GPU_RESOURCE, Job};
use futures::future::join;
use machine::accounts::fetch_allowed_groups;
use machine::clock::unix_ms;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{AttemptReconciler, ReconcileError};
use crate::end_report::{self, EndReport};
use crate::launch::Launch;
use crate::parent::starter::JobParent;
use crate::prefetch::{PREFETCH_TIMEOUT, unclaim_command};
use crate::record::{RecordLock, RecordState, TaskRecord};
use crate::slurm;

/// How a task is to be claimed.
#[derive(Debug, Default)]
pub struct ClaimRequest {
    /// Results of other tasks, which are proposed together with the claim.
    pub earlier_ends: Vec<EndReport>,
    /// If the task is to be prefetched, receives the scheduler's decision to start it.
    pub turn: Option<oneshot::Receiver<()>>,
}

impl AttemptReconciler {
    /// Claims the task, and returns whether this node has got it. Sets `parent` if it was started too.
    pub(super) async fn claim_and_start(
        &self,
        earlier_ends: Vec<EndReport>,
        parent: &mut Option<JobParent>,
    ) -> Result<bool, ReconcileError> {
        if self.reported_suspensions() > 0 {
            // The record exists, and must be inspected before anything is started.
            return self.propose_ends_and_claim(earlier_ends, true).await;
        }
        let created = self.create_record(false).await;
        let prepared = if created.is_ok() { self.prepare_parent().await } else { None };
        let is_claimed = self.propose_ends_and_claim(earlier_ends, created.is_ok()).await;
        created?;
        if !is_claimed? {
            return Ok(false);
        }
        if self.is_resized() {
            drop(prepared);
            return self.unclaim_task().await.map(|()| false);
        }
        *parent = prepared.inspect(|prepared| prepared.start(None));
        Ok(true)
    }

    /// Claims the task, and starts it at its turn or gives it back. Returns the parent if it was started.
    pub(super) async fn prefetch(
        &self,
        earlier_ends: Vec<EndReport>,
        turn: oneshot::Receiver<()>,
    ) -> Result<Option<JobParent>, ReconcileError> {
        let lock = self.create_record(true).await;
        let prepared = if matches!(lock, Ok(Some(_))) { self.prepare_parent().await } else { None };
        let is_claimed = self.propose_ends_and_claim(earlier_ends, prepared.is_some()).await;
        let (Some(lock), Some(parent), true) = (lock?, prepared, is_claimed?) else { return Ok(None) };
        let has_turn = matches!(timeout(PREFETCH_TIMEOUT, turn).await, Ok(Ok(())));
        if has_turn && !self.is_unwanted() && !self.is_resized() {
            parent.start(Some(lock));
            return Ok(Some(parent));
        }
        drop(parent);
        self.unclaim_task().await.map(|()| None)
    }

    /// Returns whether the job's cores or memory were changed just before the claim, so that its record is outdated.
    fn is_resized(&self) -> bool {
        let (state, size) =
            (self.cluster.state().borrow().clone(), |job: &Job| (job.spec.cpus, job.spec.memory_bytes));
        state.queue.job(self.task.job).is_some_and(|job| size(job) != size(&self.job))
    }

    /// Gives the task back. The queue refuses that if the task is cancelled, which causes another reconciliation.
    pub(super) async fn unclaim_task(&self) -> Result<(), ReconcileError> {
        let state = self.cluster.state().borrow().clone();
        let Some(command) = unclaim_command(&state.queue, self.task, self.attempt, self.node) else {
            return Ok(());
        };
        self.propose_update(command).await.map(drop)
    }

    /// Proposes `ends` in any case, and with them the claim if `is_ready`. Returns whether this node has got the task.
    async fn propose_ends_and_claim(
        &self,
        ends: Vec<EndReport>,
        is_ready: bool,
    ) -> Result<bool, ReconcileError> {
        let (task, attempt, node) = (self.task, self.attempt, self.node);
        let at_unix_ms = unix_ms();
        let command = match self.memory_place {
            Some(place) => Command::ClaimWithMemory { task, attempt, node, at_unix_ms, place },
            None => Command::Claim { task, attempt, node, at_unix_ms },
        };
        let claim = async move { if is_ready { self.propose_update(command).await } else { Ok(false) } };
        join(end_report::propose_all(&self.cluster, ends), claim).await.1
    }

    /// Creates the record. Returns its lock if the task is to be prefetched, unless an existing record prevents that.
    async fn create_record(&self, is_prefetched: bool) -> Result<Option<RecordLock>, ReconcileError> {
        let (index, attempt) = (self.task.index, self.attempt);
        let mut launch = Launch::for_attempt(
            &self.job,
            index,
            attempt,
            &self.names.node,
            &self.agent_socket,
            &self.wardens_dir,
        );
        launch.is_prefetched = is_prefetched;
        self.scratch.assign(&mut launch).map_err(|error| super::classify_error("prepare it", &error))?;
        if launch.setting.has_slurm_variables {
            launch.setting.env.extend(slurm::variables(&self.job, index, attempt, &self.names));
        }
        let has_gpus =
            self.cluster.state().borrow().queue.device_counts(self.node).contains_key(GPU_RESOURCE);
        if has_gpus {
            // A task that is assigned some gets their variables just before it starts.
            crate::devices::hide_gpus(&mut launch.setting.env);
        }
        if self.is_remote_submission {
            launch.owner.groups = fetch_allowed_groups(launch.owner.uid, &launch.owner.groups).await?;
        }
        self.access_record("prepare it", move |record: &TaskRecord| {
            record.create(&launch)?;
            match is_prefetched.then(|| record.inspect()).transpose()? {
                Some(RecordState::Prefetched(lock)) => Ok(Some(lock)),
                _ => Ok(None),
            }
        })
        .await
    }

    /// If this node may start the task, requests the job's parent, which gets ready while the claim is committed.
    async fn prepare_parent(&self) -> Option<JobParent> {
        // A parent reads the record at once, but devices, a guest and a hook's limit are added only after the claim.
        if self.claims_guest_memory()
            || self.job.hooked_job().is_some()
            || self.job.spec.needs_devices()
            || !matches!(self.reason_to_refuse().await, Ok(None))
        {
            return None;
        }
        // After a failure, the start is tried again once the task is claimed.
        self.starter.prepare(&self.job, &self.record).await.ok()
    }
}
