//! Tracks whether this node's replicated state includes everything committed before its agent started.
//!
//! An agent that was killed just after acknowledging a job may restart with an older state. Until it has seen a new
//! proposal of its own committed, it delays requests about jobs instead of replying that the job does not exist.
//! It claims no task either: that task may have run here before a power cut that lost its record.

use std::sync::Arc;
use std::time::Duration;

use cluster::{ClusterHandle, State};
use machine::exit::{ExitCode, Failure};
use protocol::peer::Member;
use tokio::sync::watch;
use tokio::time::sleep;

use super::Jobs;
use crate::consensus::set_address_command;

/// How up to date this node's replicated state is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReplicaFreshness {
    /// This node's copy of the replicated state may lack changes that it had before the agent restarted.
    MaybeStale,
    /// No Raft quorum is reachable, so this node's copy of the replicated state cannot be brought up to date.
    NoQuorum,
    /// This node's copy of the replicated state includes everything committed before the agent started.
    UpToDate,
}

impl Jobs {
    /// Returns the replicated state once it is up to date, or once it is known that there is no quorum.
    pub(crate) fn settled_cluster_state(&self) -> impl Future<Output = Arc<State>> + Send + use<> {
        let (mut freshness, raft) = (self.replica_freshness.clone(), self.raft.clone());
        async move {
            // This fails only if the agent is shutting down.
            let _ = freshness.wait_for(|state| *state != ReplicaFreshness::MaybeStale).await;
            raft.state().borrow().clone()
        }
    }
}

/// Returns the failure of a request that needs a queue which is up to date. `summary` is its first line.
pub(super) fn stale_queue_failure(summary: &str) -> Failure {
    let reason = "Raft has had no quorum since this agent started, so the node may lack jobs";
    Failure::new(ExitCode::NoAgent, summary, reason)
        .with_advice("retry once Raft has a quorum: homing raft status")
}

pub(super) fn watch_freshness(handle: ClusterHandle, me: Member) -> watch::Receiver<ReplicaFreshness> {
    let (sender, receiver) = watch::channel(ReplicaFreshness::MaybeStale);
    tokio::spawn(async move {
        while !sender.is_closed() {
            if handle.read_barrier(set_address_command(&me)).await.is_ok() {
                sender.send_replace(ReplicaFreshness::UpToDate);
                return;
            }
            sender.send_replace(ReplicaFreshness::NoQuorum);
            sleep(RAFT_BARRIER_RETRY_DELAY).await;
        }
    });
    receiver
}

/// Delay before retrying a failed Raft barrier, which waits until this node has applied all committed entries.
const RAFT_BARRIER_RETRY_DELAY: Duration = Duration::from_secs(1);
