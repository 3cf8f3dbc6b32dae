//! Serves agents' long-running requests to a home warden, one at a time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ipc_home::deputy::Deputy;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::HomeWarden;
use super::auto_recall::CONFINED;
use crate::bulk::TransferStats;
use crate::common::{AgentConnection, AgentRequest};
use crate::control::{FromWarden, ToWarden};

impl HomeWarden {
    pub(super) async fn serve_request(&mut self, AgentRequest { request, replies }: AgentRequest) {
        let reply = match request {
            ToWarden::Prepare => match self.unreachable_reason().await {
                Some(reason) => FromWarden::Refused(vec![reason.into()]),
                None => {
                    let _reporter = self.report_progress(&replies);
                    self.offer().await
                }
            },
            ToWarden::Requirements { with_rseq } => FromWarden::Requirements(self.requirements(with_rseq)),
            ToWarden::Move { ref node, accept } => {
                let _reporter = self.report_progress(&replies);
                let moved = self.relocate(Some((node, accept))).await;
                moved.map_or_else(|reason| self.failure(reason), FromWarden::Moved)
            }
            // The family came home by itself while the request was in flight.
            ToWarden::Recall if !self.is_away() && self.was_auto_recalled() => {
                FromWarden::Moved(self.report(
                    &self.settings.node_name,
                    Instant::now(),
                    Duration::ZERO,
                    TransferStats::default(),
                ))
            }
            ToWarden::Recall if !self.is_away() => self.failure("the family is already at home".to_owned()),
            ToWarden::Recall if self.deputy.as_ref().is_some_and(Deputy::is_confined) => {
                FromWarden::Refused(vec![CONFINED.into()])
            }
            ToWarden::Recall => match self.unreachable_reason().await {
                Some(reason) => FromWarden::Refused(vec![reason.into()]),
                None => {
                    let _reporter = self.report_progress(&replies);
                    let moved = self.relocate(None).await;
                    moved.map_or_else(|reason| self.failure(reason), FromWarden::Moved)
                }
            },
            update => self.apply_agent_update(&update),
        };
        // Ignore the error if the agent has disconnected.
        let _ = replies.send(reply);
    }

    /// Reports progress once a second until the result is dropped. Large transfers take time, and the agent needs to
    /// know that this warden is alive.
    fn report_progress(&self, replies: &mpsc::UnboundedSender<FromWarden>) -> JoinSet<()> {
        self.progress.reset();
        let (progress, replies) = (Arc::clone(&self.progress), replies.clone());
        let mut reporter = JoinSet::new();
        reporter.spawn_local(async move {
            loop {
                sleep(PROGRESS_INTERVAL).await;
                let (round, bytes) = progress.get();
                // Ignore the error if the agent has disconnected.
                let _ = replies.send(FromWarden::Progress { round, bytes });
            }
        });
        reporter
    }
}

/// Tracks the agents that are connected to this warden.
#[derive(Debug, Default)]
pub(super) struct AgentConnections {
    open: usize,
    /// Whether any agent has connected yet. The first is the agent that started this warden.
    had_one: bool,
}

impl AgentConnections {
    pub(super) fn step(&mut self, change: AgentConnection) {
        match change {
            AgentConnection::Opened => (self.open, self.had_one) = (self.open + 1, true),
            AgentConnection::Closed => self.open -= 1,
        }
    }

    /// Returns whether all agents have disconnected. A warden whose family is at home is then no longer needed.
    pub(super) fn have_left(&self) -> bool {
        self.had_one && self.open == 0
    }
}

/// Interval between progress reports during a migration.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_count_as_left_only_after_one_has_connected() {
        let mut connections = AgentConnections::default();
        assert!(!connections.have_left());
        connections.step(AgentConnection::Opened);
        connections.step(AgentConnection::Opened);
        connections.step(AgentConnection::Closed);
        assert!(!connections.have_left());
        connections.step(AgentConnection::Closed);
        assert!(connections.have_left());
    }
}
