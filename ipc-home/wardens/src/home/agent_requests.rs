//! Serves the requests of agents. Those that take long are served one at a time.

use std::collections::VecDeque;
use std::time::Instant;

use machine::reason::ReasonCode;

use super::adoption::AdoptionRequest;
use super::moves::{Migration, MoveKind};
use super::{HomeWarden, MoveError};
use crate::control::{FromWarden, Sharing, ToWarden};
use crate::control_socket::{ActivityWatcher, AgentConnection, AgentRequest};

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
        let AgentRequest { request, replies } = &agent_request;
        // Ignore the error if the agent has disconnected.
        let reply = |message| drop(replies.send(message));
        let is_recovering =
            self.family.replay.is_some() || self.handoff.placement().is_lost() && self.recovery.has_point();
        match request {
            // These tasks can take minutes, for which an inspection does not wait.
            ToWarden::Prepare | ToWarden::PrepareAlone if is_recovering => {
                let reason = ReasonCode::Migrating.because("it is being recovered at home");
                return reply(FromWarden::Refused(vec![reason]));
            }
            ToWarden::Prepare | ToWarden::PrepareAlone | ToWarden::Recall
                if let Some(guest) = self.current_guest().filter(|_| self.family.rehearsal.is_some()) =>
            {
                let reason = ReasonCode::SilentGuest.because(guest.explain_silence(true));
                return reply(FromWarden::Refused(vec![reason]));
            }
            ToWarden::Prepare
            | ToWarden::PrepareAlone
            | ToWarden::Requirements { .. }
            | ToWarden::Move { .. }
            | ToWarden::Recall => {
                if self.current_move.is_migrating() {
                    return reply(self.failure_reply(MoveError::MigrationInProgress));
                }
                return self.agents.queued_requests.push_back(agent_request);
            }
            ToWarden::Watch => {
                self.agents.activity_watcher.replace(replies.clone());
                return reply(self.status());
            }
            ToWarden::SharerLost { reason } => {
                let is_held = self.loss.on_sharer_lost(
                    reason.clone(),
                    self.is_given_up(),
                    &mut self.family,
                    &self.guests,
                );
                return reply(if is_held { FromWarden::Held } else { self.status() });
            }
            ToWarden::Linger(lingers) => {
                self.adoptions.set_lingering(*lingers);
                if *lingers && !self.adoptions.is_warm(self.stay(), &mut self.family) {
                    return reply(FromWarden::Refused(vec![
                        ReasonCode::Other.because("the family adopts no processes"),
                    ]));
                }
                return reply(self.status());
            }
            ToWarden::Adopt { process, epoch } => {
                return self.on_adoption_request(AdoptionRequest::new(*process, *epoch, replies.clone()));
            }
            ToWarden::PeerGone { key } => self.guests.on_guest_killed(*key),
            ToWarden::NodeGone { node } => self.guests.on_node_restarted(node),
            ToWarden::NodeAt { node, ip } => self.guests.on_node_address(node, *ip),
            ToWarden::Split(may_split) => {
                self.family.detaches_new_processes = *may_split;
                self.guard_private_mappings();
            }
            ToWarden::Status
            | ToWarden::Partners
            | ToWarden::Traffic
            | ToWarden::CheckMemory
            | ToWarden::MustLeave => {}
        }
        // No event follows the unmapping of shared memory.
        self.family.update_sharer_record();
        reply(self.status());
    }

    /// Serves the oldest of the agents' queued requests, and sends the reply.
    pub(super) async fn serve_next_request(&mut self) {
        let Some(AgentRequest { request, replies }) = self.agents.queued_requests.pop_front() else { return };
        let (is_home, epoch) = (!self.handoff.is_away(), self.handoff.placement().epoch());
        let reply = match request {
            // The family came home by itself while the request was in flight.
            ToWarden::Recall if is_home && self.auto_recall.was_return_automatic(&self.context, epoch) => {
                let (nothing_sent, home) = (Migration::default(), &self.context.settings.node_name);
                nothing_sent.into_report(home, epoch, Instant::now()).map(FromWarden::Moved)
            }
            ToWarden::Recall if is_home => Err(MoveError::AlreadyHome),
            ToWarden::Recall
                if self.family.deputy.as_ref().is_some_and(|deputy| deputy.policy.is_confined()) =>
            {
                Ok(FromWarden::Refused(vec![MoveError::ConfinedCannotReturn.into_reason()]))
            }
            ToWarden::Prepare | ToWarden::PrepareAlone | ToWarden::Recall
                if let Some(reason) = self.probe_current_guest().await =>
            {
                Ok(FromWarden::Refused(vec![ReasonCode::SilentGuest.because(reason)]))
            }
            ToWarden::Recall => {
                let _reporter = self.transfers.report_progress(&replies);
                self.migrate_family(MoveKind::ToHome, None, Sharing::Together).await.map(FromWarden::Moved)
            }
            ToWarden::Move { node, accept, sharing, is_automatic } => {
                let was_automatic = std::mem::replace(&mut self.family.was_moved_automatically, is_automatic);
                self.guard_private_mappings();
                let _reporter = self.transfers.report_progress(&replies);
                let moved = self.migrate_family(MoveKind::ToGuest, Some((&node, accept)), sharing).await;
                if moved.is_err() {
                    self.family.was_moved_automatically = was_automatic;
                }
                let reply = moved.map_or_else(|error| self.failure_reply(error), FromWarden::Moved);
                self.guard_private_mappings();
                Ok(reply)
            }
            ToWarden::Prepare | ToWarden::PrepareAlone => {
                let sharing =
                    if matches!(request, ToWarden::Prepare) { Sharing::Together } else { Sharing::Alone };
                let _reporter = self.transfers.report_progress(&replies);
                Ok(self.family.make_offer(self.handoff.placement().issued_epoch_max().next(), sharing).await)
            }
            ToWarden::Requirements { with_rseq } => {
                Ok(FromWarden::Requirements(self.family.kernel_requirements(with_rseq)))
            }
            // No other request is queued.
            _ => Ok(self.status()),
        };
        // Ignore the error if the agent has disconnected.
        let _ = replies.send(reply.unwrap_or_else(|error| self.failure_reply(error)));
    }

    /// Probes the family's guest warden. Returns an explanation for the user if it does not respond.
    async fn probe_current_guest(&mut self) -> Option<String> {
        let guest = self.current_guest()?;
        let (incarnation, answer) = (guest.incarnation, self.guests.probe(guest, &self.transfers));
        let is_gone = |home: &mut HomeWarden| (!home.handoff.is_active_guest(incarnation)).then_some(false);
        if self.run_until(async { answer.await.is_ok() }, is_gone).await {
            return None;
        }
        Some(self.guests.get(incarnation)?.explain_silence(self.recovery.has_point()))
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
