//! Serves the requests of agents. Those that take long are served one at a time.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedSender;

use super::HomeWarden;
use super::adoption::AdoptionRequest;
use super::error::MoveError;
use crate::bulk::TransferStats;
use crate::control::{FromWarden, GuestWardenEndpoint, Sharing, ToWarden};
use crate::control_socket::{ActivityWatcher, AgentConnection, AgentRequest};
use crate::describe;

/// The agents that are connected to this warden, and their requests.
#[derive(Debug, Default)]
pub(super) struct Agents {
    /// Long-running requests that are waiting to be served.
    pub(super) queued_requests: VecDeque<AgentRequest>,
    pub(super) activity_watcher: ActivityWatcher,
    open_connections: usize,
    /// Whether any agent has connected yet. The first is the agent that started this warden.
    has_had_connection: bool,
}

impl Agents {
    pub(super) fn on_connection(&mut self, change: AgentConnection) {
        self.has_had_connection = true;
        match change {
            AgentConnection::Opened => self.open_connections += 1,
            AgentConnection::Closed => self.open_connections -= 1,
        }
    }

    /// Returns whether all agents have disconnected. A warden whose family is at home is then no longer needed.
    pub(super) fn have_all_disconnected(&self) -> bool {
        self.has_had_connection && self.open_connections == 0
    }
}

impl HomeWarden {
    /// Handles an agent's request. Long-running requests are queued, or refused during a migration.
    pub(super) fn on_agent_request(&mut self, agent_request: AgentRequest) {
        let reply = match &agent_request.request {
            ToWarden::Prepare
            | ToWarden::PrepareAlone
            | ToWarden::Requirements { .. }
            | ToWarden::Move { .. }
            | ToWarden::Recall => {
                if !self.is_migrating() {
                    return self.agents.queued_requests.push_back(agent_request);
                }
                self.failure_reply(MoveError::MigrationInProgress)
            }
            ToWarden::Watch => {
                self.agents.activity_watcher.replace(agent_request.replies.clone());
                FromWarden::Status(self.status())
            }
            ToWarden::SharerLost { reason } => self.on_sharer_lost(reason),
            ToWarden::Linger(lingers) => self.set_lingering(*lingers),
            ToWarden::Adopt { process, epoch } => {
                return self.on_adoption_request(AdoptionRequest::new(
                    *process,
                    *epoch,
                    agent_request.replies,
                ));
            }
            request => self.apply_agent_update(request),
        };
        // Ignore the error if the agent has disconnected.
        let _ = agent_request.replies.send(reply);
    }

    /// Applies a notification or setting from an agent, and returns the warden's status.
    fn apply_agent_update(&mut self, update: &ToWarden) -> FromWarden {
        match update {
            ToWarden::PeerGone { key } => self.guests.on_guest_killed(*key),
            ToWarden::NodeGone { node } => self.guests.on_node_restarted(node),
            ToWarden::NodeAt { node, ip } => self.guests.on_node_address(node, *ip),
            ToWarden::Split(may_split) => {
                self.family.detaches_new_processes = *may_split;
                self.guard_private_mappings();
            }
            ToWarden::Status
            | ToWarden::Watch
            | ToWarden::Partners
            | ToWarden::Traffic
            | ToWarden::CheckMemory
            | ToWarden::MustLeave
            | ToWarden::Linger(_)
            | ToWarden::Adopt { .. }
            | ToWarden::SharerLost { .. }
            | ToWarden::Prepare
            | ToWarden::PrepareAlone
            | ToWarden::Requirements { .. }
            | ToWarden::Move { .. }
            | ToWarden::Recall => {}
        }
        // No event follows the unmapping of shared memory.
        self.family.update_sharer_record();
        FromWarden::Status(self.status())
    }

    /// Serves the oldest of the agents' queued requests, and sends the reply.
    pub(super) async fn serve_next_request(&mut self) {
        let Some(AgentRequest { request, replies }) = self.agents.queued_requests.pop_front() else { return };
        let (is_home, epoch) = (!self.handoff_state.is_away(), self.handoff_state.placement().epoch());
        let reply = match request {
            // The family came home by itself while the request was in flight.
            ToWarden::Recall if is_home && self.auto_recall.was_return_automatic(&self.context, epoch) => {
                let nothing_sent = TransferStats::default();
                FromWarden::Moved(self.move_report(None, Instant::now(), Duration::ZERO, nothing_sent))
            }
            ToWarden::Recall if is_home => self.failure_reply(MoveError::AlreadyHome),
            ToWarden::Recall
                if self.family.deputy.as_ref().is_some_and(|deputy| deputy.policy.is_confined()) =>
            {
                FromWarden::Refused(vec![describe(MoveError::ConfinedCannotReturn).into()])
            }
            ToWarden::Prepare | ToWarden::PrepareAlone | ToWarden::Recall
                if let Some(reason) = self.probe_current_guest().await =>
            {
                FromWarden::Refused(vec![reason.into()])
            }
            ToWarden::Recall => self.serve_move(None, Sharing::Together, &replies).await,
            ToWarden::Move { node, accept, sharing, is_automatic } => {
                let was_automatic = std::mem::replace(&mut self.family.was_moved_automatically, is_automatic);
                self.guard_private_mappings();
                let reply = self.serve_move(Some((&node, accept)), sharing, &replies).await;
                if !matches!(reply, FromWarden::Moved(_)) {
                    self.family.was_moved_automatically = was_automatic;
                }
                self.guard_private_mappings();
                reply
            }
            ToWarden::Prepare => self.serve_prepare(Sharing::Together, &replies).await,
            ToWarden::PrepareAlone => self.serve_prepare(Sharing::Alone, &replies).await,
            ToWarden::Requirements { with_rseq } => {
                FromWarden::Requirements(self.family.kernel_requirements(with_rseq))
            }
            update => self.apply_agent_update(&update),
        };
        // Ignore the error if the agent has disconnected.
        let _ = replies.send(reply);
    }

    /// Inspects the family for a migration, and reports the progress to the agent meanwhile.
    async fn serve_prepare(&mut self, sharing: Sharing, replies: &UnboundedSender<FromWarden>) -> FromWarden {
        let _reporter = self.transfers.report_progress(replies);
        self.family.make_offer(self.handoff_state.placement().issued_epoch_max().next(), sharing).await
    }

    /// Migrates the family to a guest, or home if `to` is `None`, and reports the progress to the agent meanwhile.
    async fn serve_move(
        &mut self,
        to: Option<(&str, GuestWardenEndpoint)>,
        sharing: Sharing,
        replies: &UnboundedSender<FromWarden>,
    ) -> FromWarden {
        let _reporter = self.transfers.report_progress(replies);
        match self.migrate_family(to, sharing).await {
            Ok(report) => FromWarden::Moved(report),
            Err(error @ (MoveError::WallClockSkew(_) | MoveError::UnsuitableGuest(_))) => {
                FromWarden::Refused(vec![describe(error).into()])
            }
            Err(error) => self.failure_reply(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_count_as_left_only_after_one_has_connected() {
        let mut connections = Agents::default();
        assert!(!connections.have_all_disconnected());
        connections.on_connection(AgentConnection::Opened);
        connections.on_connection(AgentConnection::Opened);
        connections.on_connection(AgentConnection::Closed);
        assert!(!connections.have_all_disconnected());
        connections.on_connection(AgentConnection::Closed);
        assert!(connections.have_all_disconnected());
    }
}
