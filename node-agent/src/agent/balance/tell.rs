//! Gossips this node's load to other nodes.

use cluster::membership::node_number;
use policy::balance::NodeNumber;
use policy::gossip::{self, LoadEntry};

use super::{Action, Balancer, Context};

impl Balancer {
    /// Returns this node's load entry for gossip, including reservations.
    pub(super) fn entry(&self, context: &Context<'_>) -> Option<LoadEntry> {
        let now = context.now;
        let Balancer { desk, brake, gossip, tunables, .. } = self;
        let load = LoadEntry::of(&desk.load(&self.load(context)?, now));
        Some(gossip.signed(LoadEntry { moves_30s: brake.recent(now, tunables), ..load }))
    }

    /// Sends a gossip round if one is due.
    pub(super) fn tell_load(&mut self, context: &Context<'_>) {
        let now = context.now;
        let Some(own) = self.entry(context) else { return };
        let members: Vec<NodeNumber> = context.peers.connections().map(|(id, _)| node_number(id)).collect();
        let tick = gossip::Event::Tick { now, own, members: &members };
        let actions = self.gossip.step(tick);
        self.send_gossip(actions);
    }

    fn send_gossip(&mut self, actions: Vec<gossip::Action>) {
        for action in actions {
            // Ignore connect and disconnect actions: agents keep a connection to every member anyway.
            let gossip::Action::Send { to, message } = action else { continue };
            match message.encode() {
                Ok(bytes) => self.wanted.push(Action::Send { to, bytes }),
                Err(error) => tracing::error!("cannot encode this node's load gossip: {error}"),
            }
        }
    }

    /// Sends an urgent gossip round immediately.
    pub(super) fn tell_at_once(&mut self, context: &Context<'_>) {
        let now = context.now;
        if let Some(own) = self.entry(context) {
            let actions = self.gossip.step(gossip::Event::Urgent { now, own });
            self.send_gossip(actions);
        }
    }
}
