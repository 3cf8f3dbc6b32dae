//! Failure detection: runs this node's part of SWIM and derives the state of each member from it.

use std::time::Duration;

use cluster::membership::node_number;
use cluster::swim::{Action, Event, Liveness};
use policy::balance::NodeNumber;
use protocol::view::NodeState;
use transport::NodeId;

use super::{Peer, PeerAction, Peers};

impl Peers {
    /// Returns when SWIM needs its next `Tick`, relative to the start of the agent.
    pub(crate) fn next_swim_tick(&self) -> Duration {
        self.swim.next_tick_at()
    }

    /// Sets the nodes that SWIM monitors to the current members.
    pub(crate) fn sync_swim_members(&mut self) {
        let members: Vec<NodeNumber> = self.members.iter().map(|member| node_number(member.id)).collect();
        self.step_swim(Event::MemberList(&members));
    }

    /// Passes an event to SWIM and sends the resulting datagrams.
    pub(crate) fn step_swim(&mut self, event: Event<'_>) {
        for action in self.swim.step(event) {
            match action {
                Action::Send { to, bytes } => {
                    if let Some((_, connection)) = self.connections().find(|(id, _)| node_number(*id) == to) {
                        connection.send_datagram(bytes);
                    }
                }
                // The node's wardens and guest processes may still be running: either their leases expire, or the node
                // returns.
                Action::Died(node) if self.has_recent_report(node) => {}
                Action::Died(node) => self.actions.push(PeerAction::ForgetLoad(node)),
            }
        }
    }

    /// Returns the state of a member, based on its own reports and on SWIM's verdict.
    pub(crate) fn state_of(&self, id: NodeId) -> NodeState {
        let Some(peer) = self.get(id) else { return NodeState::Lost };
        // If no peer is reporting to this node, SWIM's verdicts are stale.
        let verdict = self.swim.liveness(node_number(id)).filter(|_| self.has_any_recent_report());
        self.peer_state(peer, verdict)
    }

    /// Returns whether a member has recently sent this node a status report. If so, it is alive regardless of SWIM's
    /// verdict.
    pub(crate) fn has_recent_report(&self, node: NodeNumber) -> bool {
        let mut members = self.members.iter().filter(|member| node_number(member.id) == node);
        members.any(|member| self.state_of(member.id) == NodeState::Ok)
    }

    /// Returns whether SWIM has declared a member dead and it is not reporting to this node.
    pub(crate) fn is_dead(&self, node: NodeNumber) -> bool {
        self.swim.liveness(node) == Some(Liveness::Down) && !self.has_recent_report(node)
    }

    fn has_any_recent_report(&self) -> bool {
        let mut peers = self.members.iter().filter_map(|member| self.get(member.id));
        peers.any(|peer| self.peer_state(peer, None) == NodeState::Ok)
    }

    fn peer_state(&self, peer: &Peer, verdict: Option<Liveness>) -> NodeState {
        // In a large cluster, each node's reports arrive less often.
        let silence = peer.last_report_at.map(|at| at.elapsed() / self.report_cycle_s());
        derive_node_state(peer.is_connected(), silence, verdict)
    }
}

/// Derives a node's state from this node's own observations and SWIM's verdict.
fn derive_node_state(connected: bool, silence: Option<Duration>, verdict: Option<Liveness>) -> NodeState {
    let reported_within = |time| silence.is_some_and(|silence| silence <= time);
    match verdict {
        // A node that is reporting is alive, regardless of SWIM's verdict.
        _ if connected && reported_within(SUSPECT_AFTER_SILENCE) => NodeState::Ok,
        Some(Liveness::Down) => NodeState::Lost,
        Some(Liveness::Suspect) => NodeState::Suspect,
        _ if reported_within(LOST_AFTER_SILENCE) || connected && silence.is_none() => NodeState::Suspect,
        Some(Liveness::Alive) => NodeState::Unreached,
        None => NodeState::Lost,
    }
}

/// Time without a status report after which a node is suspected to have failed: three missed reports.
const SUSPECT_AFTER_SILENCE: Duration = Duration::from_secs(3);

/// Time without a status report after which a node counts as lost, unless SWIM still considers it alive or only
/// suspect.
const LOST_AFTER_SILENCE: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_observations_override_the_swim_verdict() {
        let verdicts = [None, Some(Liveness::Alive), Some(Liveness::Suspect), Some(Liveness::Down)];
        let states = |connected, silence_s: Option<u64>| {
            verdicts.map(|verdict| derive_node_state(connected, silence_s.map(Duration::from_secs), verdict))
        };
        use NodeState::{Lost, Ok, Suspect, Unreached};
        assert_eq!(states(true, Some(1)), [Ok; 4]);
        assert_eq!(states(false, Some(1)), [Suspect, Suspect, Suspect, Lost]);
        assert_eq!(states(true, Some(5)), [Suspect, Suspect, Suspect, Lost]);
        assert_eq!(states(true, Some(11)), [Lost, Unreached, Suspect, Lost]);
        assert_eq!(states(true, None), [Suspect, Suspect, Suspect, Lost]);
        assert_eq!(states(false, None), [Lost, Unreached, Suspect, Lost]);
    }
}
