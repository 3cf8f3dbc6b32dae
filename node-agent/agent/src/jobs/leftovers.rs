//! `homing cancel`: cancels waiting and running tasks, and kills the processes that finished tasks have left running.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use cluster::ProposeError;
use cluster::Refused::Queue;
use cluster::queue::{Command, Job, Refused, TaskId};
use jobs::record::{StartedProcess, TaskRecord};
use jobs::{propose, reconcile, tree};
use machine::clock::unix_ms;
use machine::exit::{ExitCode, Failure};
use protocol::api::jobs::JobResponse;
use protocol::peer::{PeerRequest, PeerResponse, TaskUsage};
use transport::NodeId;
use transport::endpoint::Connection;

use super::error::TaskError;
use super::intake::proposal_failure;
use super::requests::JobResult;
use super::rows::job_or_task_label;
use super::{Context, Jobs, peers};
use crate::peers::capabilities::CAPABILITY_PROCESS_TREES;

impl Jobs {
    /// Cancels a job or one task on behalf of user `uid`, whose permission has been checked.
    pub(super) fn cancel(
        &self,
        context: &Context<'_>,
        uid: u32,
        job: Arc<Job>,
        index: Option<u32>,
    ) -> impl Future<Output = JobResult> + use<> {
        let summary = format!("cannot cancel {}", job_or_task_label(&job, index));
        let is_leftover = |usage: &TaskUsage| usage.is_over && is_selected_task(job.id, index, usage.task);
        let usage = self.all_usage(context).filter(|(_, usage)| is_leftover(usage));
        let homes_with_leftovers: BTreeMap<NodeId, String> =
            usage.map(|(home, _)| (home, context.peers.name_of(home))).collect();
        let mut connections: BTreeMap<_, _> =
            context.peers.connections().map(|(id, link)| (id, link.clone())).collect();
        connections.retain(|id, _| context.peers.supports(*id, CAPABILITY_PROCESS_TREES));
        let (handle, me, dir) = (self.raft.clone(), self.me.id, self.records_dir.clone());
        async move {
            let command = Command::Cancel { job: job.id, index, by: uid, at_unix_ms: unix_ms() };
            let proposed = propose(&handle, command).await;
            // If this node lags, further tasks may have ended and left processes, so killing some is no success.
            let is_unconfirmed = matches!(proposed, Err(ProposeError::NotApplied(_)));
            let mut result = match proposed {
                Ok(()) => Ok(JobResponse::Done),
                // A finished job may still have leftover processes, and so may one whose cancellation is unconfirmed.
                Err(
                    error @ (ProposeError::Refused(Queue(Refused::AlreadyFinished { .. }))
                    | ProposeError::NotApplied(_)),
                ) => Err(proposal_failure(&summary, &error)),
                Err(error) => return Err(proposal_failure(&summary, &error)),
            };
            // Reread the job: tasks may have finished while the command was being committed.
            let job = handle.state().borrow().queue.job(job.id).cloned().unwrap_or(job);
            let tasks = job.stored_tasks().filter(|(task_index, task)| {
                index.is_none_or(|index| index == *task_index) && task.state.result().is_some()
            });
            let homes: BTreeSet<NodeId> = tasks.filter_map(|(_, task)| task.state.last_home()).collect();
            let request = PeerRequest::KillLeftovers { job: job.id, index, uid };
            let mut failures = Vec::new();
            for home in homes {
                let killed = match connections.get(&home) {
                    _ if home == me => Ok(kill_local_leftovers(dir.clone(), Arc::clone(&job), index).await),
                    Some(connection) => kill_remote_leftovers(connection, &request).await,
                    None => Err(TaskError::NotConnected),
                };
                match (killed, homes_with_leftovers.get(&home)) {
                    (Ok(true), _) if !is_unconfirmed => result = Ok(JobResponse::Done),
                    (Err(reason), Some(name)) => {
                        failures.push(format!("it has left processes running at {name}: {reason}"))
                    }
                    _ => {}
                }
            }
            if failures.is_empty() {
                return result;
            }
            let failure = Failure::with_texts(ExitCode::Failed, summary, failures);
            Err(failure.with_advice("run homing cancel again on that node"))
        }
    }

    /// Kills the processes that a job's finished tasks have left running on this node, at the request of peer `from`.
    /// Resolves to whether there were any.
    pub(crate) fn kill_leftovers_for_peer(
        &self,
        from: NodeId,
        job: u64,
        index: Option<u32>,
        uid: u32,
    ) -> impl Future<Output = Result<bool, TaskError>> + use<> {
        let task = TaskId { job, index: index.unwrap_or(0) };
        let allowed = self.check_peer_may_act(from, task).and_then(|()| self.check_owner(task, uid));
        let (job, dir) = (self.cluster_state().queue.job(job).cloned(), self.records_dir.clone());
        async move {
            allowed?;
            Ok(kill_local_leftovers(dir, job.ok_or(TaskError::UnknownJob)?, index).await)
        }
    }
}

fn is_selected_task(job: u64, index: Option<u32>, task: TaskId) -> bool {
    task.job == job && index.is_none_or(|index| index == task.index)
}

/// Starts killing the processes that a job's finished tasks have left running on this node. Returns whether there are
/// any.
async fn kill_local_leftovers(dir: PathBuf, job: Arc<Job>, index: Option<u32>) -> bool {
    let find = move || -> Vec<(TaskRecord, StartedProcess)> {
        let records =
            TaskRecord::list(&dir).into_iter().filter(|(task, _)| is_selected_task(job.id, index, *task));
        let with_leftovers = records.filter_map(|(_, record)| {
            record.status().ok()?.filter(|status| status.has_leftovers)?;
            // Check the owner, because a record from another cluster can have the same job number.
            let started =
                record.read_started_process().ok()?.filter(|started| started.owner == Some(job.owner.uid))?;
            tree::has_processes(&started).then_some((record, started))
        });
        // Once the record is marked, the job's parent process kills the leftovers even if this agent dies.
        with_leftovers.inspect(|(record, _)| drop(record.request_stop())).collect()
    };
    let found = tokio::task::spawn_blocking(find).await.unwrap_or_default();
    let has_any = !found.is_empty();
    for (record, started) in found {
        tokio::spawn(async move { reconcile::stop_attempt(&record, &started).await });
    }
    has_any
}

async fn kill_remote_leftovers(connection: &Connection, request: &PeerRequest) -> Result<bool, TaskError> {
    match peers::send_request(connection, request).await? {
        PeerResponse::LeftoversKilled(killed) => killed.map_err(TaskError::FromPeer),
        _ => Err(TaskError::UnexpectedReply),
    }
}
