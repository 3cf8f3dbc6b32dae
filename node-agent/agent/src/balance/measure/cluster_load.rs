//! The loads of the other nodes, the distances to them, and the gossip that exchanges the loads.

use std::collections::HashSet;
use std::time::Duration;

use cluster::membership::node_number;
use machine::clock::unix_ms;
use policy::balance::distance::RttEstimates;
use policy::balance::sent_load::RecentlySentLoad;
use policy::balance::{NodeLoad, NodeNumber, Tunables};
use policy::gossip::{Gossip, GossipRound, GossipSettings, LoadEntry, Message};

use super::meter::Measurement;
use crate::balance::{Action, Context};

#[derive(Debug)]
pub(crate) struct ClusterLoad {
    gossip: Gossip,
    sent: RecentlySentLoad,
    distance: RttEstimates,
}

impl ClusterLoad {
    pub(crate) fn new(me: NodeNumber, seed: u64) -> ClusterLoad {
        // If the clock was set back since the last start, peers keep the old entry until it expires after 30 s.
        let incarnation = u32::try_from(unix_ms() / 1000).unwrap_or(u32::MAX);
        let (gossip, distance) =
            (Gossip::new(GossipSettings::default(), me, incarnation, seed), RttEstimates::new(me, 0.0));
        ClusterLoad { gossip, sent: RecentlySentLoad::default(), distance }
    }

    /// Returns the load of another node, as it was gossiped.
    pub(crate) fn get(&self, node: NodeNumber, now: Duration) -> Option<NodeLoad> {
        self.gossip.table().get(node, now)?.load().ok()
    }

    /// Returns the load of every other node, as it was gossiped.
    pub(crate) fn all(&self, now: Duration) -> Vec<NodeLoad> {
        self.gossip.table().freshest(now, usize::MAX).iter().filter_map(|entry| entry.load().ok()).collect()
    }

    /// Returns another node's gossiped load, plus the families that this node has sent there since.
    pub(crate) fn candidate(&self, node: NodeNumber, now: Duration) -> Option<NodeLoad> {
        let entry = self.gossip.table().get(node, now)?;
        Some(self.sent.add_unreported(&entry.load().ok()?, entry.age(), now))
    }

    /// Returns those loads of the nodes with the most recent gossip.
    pub(crate) fn candidates(&self, now: Duration, tunables: &Tunables) -> Vec<NodeLoad> {
        let entries = self.gossip.table().freshest(now, tunables.candidate_nodes_max);
        entries.iter().filter_map(|entry| self.candidate(NodeNumber(entry.node), now)).collect()
    }

    pub(crate) fn distance(&self) -> &RttEstimates {
        &self.distance
    }

    pub(crate) fn own_entry(&self, load: &NodeLoad) -> LoadEntry {
        self.gossip.stamp_own_entry(LoadEntry::from_load(load))
    }

    pub(crate) fn next_round_at(&self) -> Duration {
        self.gossip.next_round_at().unwrap_or(Duration::MAX)
    }

    /// Returns the gossip round that is due. An urgent one is due at once.
    pub(crate) fn gossip(
        &mut self,
        context: &Context<'_>,
        own: LoadEntry,
        is_urgent: bool,
    ) -> Option<Action> {
        let members: Vec<NodeNumber> = context.peers.connections().map(|(id, _)| node_number(id)).collect();
        let GossipRound { recipients, message } = match is_urgent {
            true => self.gossip.urgent_round(context.now, own)?,
            false => self.gossip.tick(context.now, own, &members)?,
        };
        let bytes = message
            .encode()
            .inspect_err(|error| tracing::error!("cannot encode this node's load gossip: {error}"));
        Some(Action::SendGossip { to: recipients, bytes: bytes.ok()? })
    }

    /// Brings the next round forward for one node.
    pub(crate) fn request_report_to(&mut self, node: NodeNumber) {
        self.gossip.request_report_to(node);
    }

    pub(crate) fn receive(&mut self, context: &Context<'_>, mut message: Message) {
        // Peers may send stale entries for dead nodes, or entries for nodes that do not exist.
        let members: HashSet<u32> =
            context.peers.members.iter().map(|member| node_number(member.id).0).collect();
        message
            .entries
            .retain(|entry| members.contains(&entry.node) && !context.peers.is_dead(NodeNumber(entry.node)));
        self.gossip.receive(context.now, &message);
    }

    /// Records the load that a node has just reported itself.
    pub(crate) fn record_load(&mut self, entry: LoadEntry, now: Duration) {
        self.gossip.record_load(now, entry);
    }

    pub(crate) fn record_sent(&mut self, to: NodeNumber, family: &Measurement, now: Duration) {
        self.sent.record(to, family.demand, family.mem_mib, now);
    }

    pub(crate) fn forget(&mut self, node: NodeNumber) {
        self.gossip.remove_node(node);
    }

    pub(crate) fn measure_distance(&mut self, context: &Context<'_>) {
        let connections = context.peers.connections();
        self.distance
            .update(connections.map(|(id, connection)| (node_number(id), connection.rtt().as_secs_f64())));
    }
}
