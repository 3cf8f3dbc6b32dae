//! Gossips this node's load to other nodes.

use std::time::Duration;

use cluster::membership::node_number;
use policy::balance::NodeNumber;
use policy::gossip::{GossipRound, LoadEntry};

use crate::balance::{Action, Balancer, Context};

impl Balancer {
    /// Returns this node's load as it is gossiped, including the capacity that is reserved for incoming families.
    pub(crate) fn own_load_entry(&self, context: &Context<'_>) -> Option<LoadEntry> {
        let load = LoadEntry::from_load(&self.load_with_reservations(context)?);
        let moves_30s = self.migration_damper.recent_migrations(context.now, &self.tunables);
        Some(self.gossip.stamp_own_entry(LoadEntry { moves_30s, ..load }))
    }

    /// Sends a gossip round if one is due.
    pub(crate) fn gossip_if_due(&mut self, context: &Context<'_>) {
        let Some(own) = self.own_load_entry(context) else { return };
        let members: Vec<NodeNumber> = context.peers.connections().map(|(id, _)| node_number(id)).collect();
        let round = self.gossip.tick(context.now, own, &members);
        self.send_gossip(round);
    }

    fn send_gossip(&mut self, round: Option<GossipRound>) {
        let Some(GossipRound { recipients: to, message }) = round else { return };
        match message.encode() {
            Ok(bytes) => self.pending_actions.push(Action::SendGossip { to, bytes }),
            Err(error) => tracing::error!("cannot encode this node's load gossip: {error}"),
        }
    }

    /// Sends this node's load to one node without waiting for the next round.
    pub(super) fn report_load_to(&mut self, node: NodeNumber) {
        self.gossip.request_report_to(node);
        self.next_wakeup = self.next_wakeup.min(self.gossip.next_round_at().unwrap_or(Duration::MAX));
    }

    /// Gossips this node's load now, without waiting for the next round.
    pub(crate) fn gossip_now(&mut self, context: &Context<'_>) {
        if let Some(own) = self.own_load_entry(context) {
            let round = self.gossip.urgent_round(context.now, own);
            self.send_gossip(round);
        }
    }
}
