//! Reports of the ends of attempts, on their way to the queue.
//!
//! A commit takes longer than a short task runs. So the agent first decides which tasks can take the place of those that
//! have ended, and then proposes the ends together with a claim, which lets the Raft log store them in one write.

use cluster::queue::{Command, TaskId};
use cluster::{ClusterHandle, ProposeError};
use futures::future::join_all;
use tokio::sync::oneshot;

use crate::propose;

/// The result of an attempt, which is recorded on disk and has yet to be proposed.
#[derive(Debug)]
pub struct EndReport {
    /// The task whose attempt has ended.
    pub task: TaskId,
    /// The command that reports the result.
    pub command: Command,
    pub(crate) reply: oneshot::Sender<Result<(), ProposeError>>,
}

/// Proposes the reports in order, without waiting in between, and passes each outcome to the attempt's reconciler.
pub async fn propose_all(handle: &ClusterHandle, reports: Vec<EndReport>) {
    let proposals = reports.into_iter().map(|EndReport { command, reply, .. }| async move {
        // The reconciler waits for this unless the agent is shutting down.
        let _ = reply.send(propose(handle, command).await);
    });
    join_all(proposals).await;
}
