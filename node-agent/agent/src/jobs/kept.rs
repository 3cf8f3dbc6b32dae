//! Follows the tasks of this home whose processes are kept frozen while they are suspended.
//!
//! The queue ends a suspended task without its home, so the home must notice that and kill the processes.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::time::Duration;

use cluster::queue::TaskId;
use cluster::{State as ClusterState, StorageFormat};
use jobs::reconcile::{kill_kept_processes, wake_parent};
use jobs::record::{StartedProcess, TaskRecord};
use jobs::step::DesiredState;
use machine::mark::RunMark;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::Jobs;

/// The attempts that this home has been asked to suspend, until they end.
#[derive(Debug, Default)]
pub(super) struct KeptTasks {
    attempts: BTreeMap<TaskId, Attempt>,
    kills: Vec<JoinHandle<()>>,
}

#[derive(Debug)]
struct Attempt {
    number: u32,
    record: TaskRecord,
    /// Set from the report of a suspension until that of the resumption.
    frozen: Option<StartedProcess>,
    /// The time limit that the parent has been told to enforce during the suspension, if it has been told anything.
    time_rule: Option<(bool, Option<u64>)>,
    /// The permission to renew the checkpoint that was last written to the record.
    may_renew: Option<bool>,
}

impl KeptTasks {
    /// Finds the processes that were frozen under an earlier agent.
    pub(super) fn load(records_dir: &Path) -> KeptTasks {
        let kept = TaskRecord::list(records_dir).into_iter().filter_map(|(task, record)| {
            let (frozen, number) = (Some(record.kept_program()?), record.attempt()?);
            Some((task, Attempt { number, record, frozen, time_rule: None, may_renew: None }))
        });
        KeptTasks { attempts: kept.collect(), kills: Vec::new() }
    }

    pub(super) fn watch(
        &mut self,
        records_dir: &Path,
        task: TaskId,
        number: u32,
    ) -> &mut Option<StartedProcess> {
        let record = TaskRecord::for_attempt(records_dir, task, number);
        &mut self
            .attempts
            .entry(task)
            .or_insert(Attempt { number, record, frozen: None, time_rule: None, may_renew: None })
            .frozen
    }

    /// Notes that an attempt's program runs. Returns whether it was frozen.
    pub(super) fn on_running(&mut self, task: TaskId) -> bool {
        self.attempts.get_mut(&task).is_some_and(|attempt| {
            (attempt.time_rule, attempt.may_renew) = (None, None);
            attempt.frozen.take().is_some()
        })
    }

    /// Kills the processes of the attempts that the queue has ended, and removes their checkpoints.
    pub(super) fn kill_unwanted(&mut self, state: &ClusterState) {
        let is_over = |id: &TaskId, attempt: &mut Attempt| match state.queue.job(id.job) {
            Some(job) => {
                job.task_result(id.index).is_some()
                    || job.stored_task(id.index).is_some_and(|task| task.attempt > attempt.number)
            }
            None => state.queue.was_job_id_issued(id.job),
        };
        for (_, Attempt { record, .. }) in self.attempts.extract_if(.., is_over) {
            if let Some(program) = record.kept_program() {
                let kill =
                    async move { drop(timeout(KILL_TIMEOUT, kill_kept_processes(&record, &program)).await) };
                self.kills.push(tokio::spawn(kill));
            } else {
                tokio::task::spawn_blocking(move || record.remove_unused_checkpoint());
            }
        }
    }

    /// Returns whether processes are being killed. A new task could find their devices, locks and addresses in use.
    pub(super) fn is_killing(&mut self) -> bool {
        self.kills.retain(|kill| !kill.is_finished());
        !self.kills.is_empty()
    }

    /// Lets the parents renew their checkpoints for a shutdown.
    pub(super) fn allow_renewals(&mut self) {
        for attempt in self.attempts.values_mut().filter(|attempt| attempt.may_renew != Some(true)) {
            attempt.may_renew = attempt.record.allow_renewal(true).is_ok().then_some(true);
            attempt.frozen.iter().for_each(wake_parent);
        }
    }

    /// Makes the parents notice a shutdown now.
    pub(super) fn wake_parents(&self) {
        self.attempts.values().flat_map(|attempt| &attempt.frozen).for_each(wake_parent);
    }

    /// Returns the number of tasks that still have frozen processes.
    pub(super) fn count(&self) -> usize {
        self.attempts.values().filter(|attempt| attempt.record.kept_program().is_some()).count()
    }
}

impl Jobs {
    /// Returns the runs whose processes are frozen.
    pub(crate) fn frozen_runs(&self) -> HashSet<RunMark> {
        self.kept
            .attempts
            .values()
            .flat_map(|attempt| &attempt.frozen)
            .map(StartedProcess::run_mark)
            .collect()
    }

    /// Tells the parents of suspended tasks their time limits and whether they may renew a checkpoint. Reports the tasks
    /// that have ended by themselves, and the checkpoints that have become unusable.
    pub(super) fn check_suspended_tasks(&mut self) {
        let (state, me) = (self.cluster_state(), self.me.id);
        let may_renew = state.drains.get(me).is_some()
            && !state.queue.running_tasks().any(|(.., task)| task.state.node() == Some(me));
        for (id, job, suspension) in state.queue.suspended_tasks().filter(|(.., it)| it.node == me) {
            let number = job.stored_task(id.index).map_or(0, |task| task.attempt);
            let record = TaskRecord::for_attempt(&self.records_dir, id, number);
            let has_news = || {
                matches!(record.status(), Ok(Some(_)))
                    || !suspension.is_saved() && record.kept_program().is_none()
                    || suspension.kept.needs_report_of(record.unusable_checkpoint().as_ref())
            };
            if state.format() >= StorageFormat::V4 && has_news() {
                self.local_tasks.entry(id).or_default().needs_reconciling = true;
                self.reconcile_task(job, id, number, Some(DesiredState::Suspended), None);
            }
            let Some(attempt) = self.kept.attempts.get_mut(&id) else { continue };
            let rule @ (counts, limit_ms) = (job.counts_time_of(suspension), job.spec.time_limit_ms);
            if attempt.time_rule != Some(rule) {
                attempt.time_rule = record.set_time_rule(counts, limit_ms).is_ok().then_some(rule);
            }
            if attempt.may_renew != Some(may_renew) && self.shutdown_unix_ms.is_none() {
                attempt.may_renew = record.allow_renewal(may_renew).is_ok().then_some(may_renew);
            }
        }
    }
}

/// How long a home starts no task while it kills frozen processes. One that waits for a file server may never exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
