//! A process's affinity to its home and to the nodes of the processes with which it communicates.

use serde::{Deserialize, Serialize};

use super::distance::RttEstimates;
use super::load::NodeNumber;

/// Another process with which a process exchanges messages.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct MessagePeer {
    /// Node on which the peer runs.
    pub node: NodeNumber,
    /// Messages exchanged with this peer for each CPU-second that the process uses.
    pub messages_per_cpu_s: f64,
}

/// The home and the communication peers of one process.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Affinity<'a> {
    /// The home node.
    pub home: NodeNumber,
    /// System calls that would be forwarded home, per CPU-second.
    pub calls_per_cpu_s: f64,
    /// The processes with which this one exchanges messages.
    pub peers: &'a [MessagePeer],
}

impl<'a> Affinity<'a> {
    /// Returns the affinity of a process with no known calls or peers.
    #[must_use]
    pub fn home_only(home: NodeNumber) -> Affinity<'static> {
        Affinity { home, calls_per_cpu_s: 0.0, peers: &[] }
    }

    /// Returns the seconds that one CPU-second takes on `node`, including waits for calls and messages. This is 1 if
    /// all are local.
    #[must_use]
    pub fn network_slowdown_at(&self, node: NodeNumber, distance: &RttEstimates) -> f64 {
        let wait = |to: NodeNumber, per_cpu_s: f64| {
            if to == node { 0.0 } else { per_cpu_s.max(0.0) * distance.rtt_s(node, to) }
        };
        let peers = self.peers.iter().take(MESSAGE_PEERS_MAX);
        let messages: f64 = peers.map(|peer| wait(peer.node, peer.messages_per_cpu_s)).sum();
        1.0 + wait(self.home, self.calls_per_cpu_s) + messages
    }

    /// Returns whether the process, when on `node`, spends much of its time waiting for forwarded calls.
    pub(crate) fn is_forwarding_bound(&self, node: NodeNumber, distance: &RttEstimates) -> bool {
        node != self.home && self.calls_per_cpu_s * distance.rtt_s(node, self.home) > FORWARDING_BOUND_WAIT_S
    }

    /// Returns the process's home and the nodes of its peers, which are always considered as migration targets.
    pub fn home_and_peer_nodes(self) -> impl Iterator<Item = NodeNumber> + 'a {
        std::iter::once(self.home).chain(self.peers.iter().take(MESSAGE_PEERS_MAX).map(|peer| peer.node))
    }
}

/// Seconds of waiting per CPU-second above which a process counts as bound by forwarded calls.
const FORWARDING_BOUND_WAIT_S: f64 = 0.5;

/// Maximum number of a process's communication peers that the balancer considers. The caller sorts the busiest first.
pub const MESSAGE_PEERS_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_and_messages_take_time_only_across_nodes() {
        let peers = [MessagePeer { node: NodeNumber(2), messages_per_cpu_s: 1000.0 }];
        let affinity = Affinity { home: NodeNumber(1), calls_per_cpu_s: 20_000.0, peers: &peers };
        let distance = RttEstimates::new(NodeNumber(1), 100e-6);
        assert!((affinity.network_slowdown_at(NodeNumber(1), &distance) - 1.1).abs() < 1e-9);
        assert!((affinity.network_slowdown_at(NodeNumber(2), &distance) - 3.0).abs() < 1e-9);
        assert!((affinity.network_slowdown_at(NodeNumber(3), &distance) - 3.1).abs() < 1e-9);
    }
}
