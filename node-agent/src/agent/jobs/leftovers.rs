//! `homing cancel`: cancels waiting and running tasks, and kills the processes that finished tasks have left running.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use cluster::queue::{Command, Job, Refused, TaskId};
use cluster::{ProposeError, Refused as ClusterRefused};
use jobs::record::{Record, Started};
use jobs::{propose, tend, tree};
use machine::exit::{ExitCode, Failure};
use machine::proc::unix_ms;
use transport::NodeId;
use transport::endpoint::Connection;

use super::asks::respond;
use super::{Context, Jobs, intake, peers};
use crate::agent::Reply;
use crate::agent::details::MANAGES_TREES;
use crate::agent::protocol::{PeerRequest, PeerResponse};
use crate::api::jobs::JobResponse;

impl Jobs {
    /// Cancels a job or one task on behalf of user `uid`, whose permission has been checked.
    pub(super) fn cancel(
        &self,
        context: &Context<'_>,
        by: u32,
        (job, index): (Arc<Job>, Option<u32>),
        reply: Reply,
    ) {
        let what = format!("cannot cancel {}", index.map_or(job.id.to_string(), |index| job.label(index)));
        let usage =
            self.all_usage(context).filter(|(_, usage)| usage.is_over && selects(job.id, index, usage.task));
        let known: BTreeMap<NodeId, String> =
            usage.map(|(home, _)| (home, context.peers.name_of(home))).collect();
        let capable = context.peers.connections().filter(|(id, _)| context.peers.affirms(*id, MANAGES_TREES));
        let connections: BTreeMap<NodeId, Connection> =
            capable.map(|(id, line)| (id, line.clone())).collect();
        let (handle, me, dir) = (self.handle.clone(), self.me.id, self.dir.clone());
        tokio::spawn(async move {
            let cancelled =
                propose(&handle, Command::Cancel { job: job.id, index, by, at_unix_ms: unix_ms() }).await;
            let was_over = matches!(
                cancelled,
                Err(ProposeError::Refused(ClusterRefused::Queue(Refused::IsOver { .. })))
            );
            let mut result = cancelled.map_err(|error| intake::refused(&what, &error));
            if result.is_err() && !was_over {
                return respond(&reply, result.map(|()| JobResponse::Done));
            }
            // Reread the job: tasks may have finished while the command was being committed.
            let job = handle.state().borrow().queue.job(job.id).cloned().unwrap_or(job);
            let tasks = job
                .all_touched()
                .filter(|(at, task)| index.is_none_or(|index| index == *at) && task.state.end().is_some());
            let homes: BTreeSet<NodeId> = tasks.filter_map(|(_, task)| task.state.last_node()).collect();
            let mut failures = Vec::new();
            for home in homes {
                let ended = match connections.get(&home) {
                    _ if home == me => Ok(end_here(dir.clone(), Arc::clone(&job), index).await),
                    Some(connection) => {
                        end_there(connection, &PeerRequest::EndLeftovers { job: job.id, index, by }).await
                    }
                    None => Err("the node is not connected".to_owned()),
                };
                match (ended, known.get(&home)) {
                    (Ok(true), _) => result = Ok(()),
                    (Err(why), Some(name)) => {
                        failures.push(format!("it has left processes running at {name}: {why}"))
                    }
                    _ => {}
                }
            }
            if !failures.is_empty() {
                let failure = Failure::new(ExitCode::Failed, what, "").next("run the cancel again on that node");
                result = Err(Failure { why: failures, ..failure });
            }
            respond(&reply, result.map(|()| JobResponse::Done));
        });
    }

    /// Kills a job's leftover processes on this node at the request of peer `from`. Resolves to whether there were any.
    pub(in crate::agent) fn end_leftovers_for(
        &self,
        from: NodeId,
        job: u64,
        index: Option<u32>,
        by: u32,
    ) -> impl Future<Output = Result<bool, String>> + use<> {
        let task = TaskId { job, index: index.unwrap_or(0) };
        let allowed = self.check_peer(from, task).and_then(|()| self.check_owner(task, by));
        let (job, dir) = (self.agreed().queue.job(job).cloned(), self.dir.clone());
        async move {
            allowed?;
            Ok(end_here(dir, job.ok_or("the job is unknown to its home node")?, index).await)
        }
    }
}

fn selects(job: u64, index: Option<u32>, task: TaskId) -> bool {
    task.job == job && index.is_none_or(|index| index == task.index)
}

/// Starts killing a job's leftover processes on this node. Returns whether there are any.
async fn end_here(dir: PathBuf, job: Arc<Job>, index: Option<u32>) -> bool {
    let find = move || -> Vec<(Record, Started)> {
        let records = Record::all(&dir).into_iter().filter(|(task, _)| selects(job.id, index, *task));
        let with_leftovers = records.filter_map(|(_, record)| {
            record.status().ok()?.filter(|status| status.has_leftovers)?;
            // Check the owner, because a record from another cluster can have the same job number.
            let started = record.started().ok()?.filter(|started| started.owner == Some(job.owner.uid))?;
            tree::exists(&started).then_some((record, started))
        });
        // Once the record is marked, the job's parent process kills the leftovers even if this agent dies.
        with_leftovers.inspect(|(record, _)| drop(record.set_unwanted())).collect()
    };
    let found = tokio::task::spawn_blocking(find).await.unwrap_or_default();
    let has_any = !found.is_empty();
    for (record, started) in found {
        tokio::spawn(async move { tend::stop(&record, &started).await });
    }
    has_any
}

async fn end_there(connection: &Connection, request: &PeerRequest) -> Result<bool, String> {
    match peers::ask(connection, request).await {
        Ok(PeerResponse::LeftoversEnded(ended)) => ended,
        Ok(_) => Err("the node sent an unexpected reply".into()),
        Err(refusal) => Err(refusal.reason().text),
    }
}
