//! Simulates only the real gossip protocol on very many nodes, to measure the staleness of load entries and the
//! traffic.

use policy::balance::{NodeNumber, Random};
use policy::gossip::{Gossip, GossipRound, GossipSettings, LoadEntry};

use super::outcome::{mean, quantile};
use super::world::node_number;

/// Measured entry ages and traffic.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GossipStats {
    /// Mean age of the freshest 32 entries of a node, in intervals.
    pub mean: f64,
    /// 99th percentile of the age of those entries, in intervals.
    pub p99: f64,
    /// Mean age of all entries in the nodes' tables, in intervals.
    pub mean_of_all: f64,
    /// Mean bytes that a node sends per interval.
    pub bytes_sent: f64,
    /// Bytes per interval received by the node that received the most.
    pub bytes_received_max: f64,
}

/// Runs gossip among `nodes` nodes for `intervals` intervals with the given message loss rate, then inspects the
/// tables.
#[must_use]
pub fn measure(nodes: usize, intervals: u32, loss_rate: f64, seed: u64) -> GossipStats {
    let mut random = Random::new(seed);
    let settings = GossipSettings::default();
    let members: Vec<NodeNumber> = (0..nodes).map(node_number).collect();
    let new = |node: &NodeNumber| Gossip::new(settings, *node, 1, random.next_bits());
    let mut all: Vec<Gossip> = members.iter().map(new).collect();
    let own_load =
        LoadEntry { cores_x64: 256, speed_permille: 1000, mem_total_mib: 1024, ..LoadEntry::default() };
    let (mut sent, mut received) = (0_usize, vec![0_usize; nodes]);
    // Time advances in steps. Nodes whose rounds fall into the same step gossip in arbitrary order, as real ones would.
    let step = settings.interval / STEPS_PER_INTERVAL;
    let mut due: Vec<Vec<usize>> = vec![(0..nodes).collect()];
    let steps = intervals * STEPS_PER_INTERVAL;
    due.resize(steps as usize + 1, Vec::new());
    for number in 0..steps {
        let now = step * number;
        for node in std::mem::take(&mut due[number as usize]) {
            let round = all[node].tick(now, own_load, &members);
            let next = all[node].next_round_at().map_or(0, |next| next.as_nanos().div_ceil(step.as_nanos()));
            let next = usize::try_from(next).unwrap_or(usize::MAX).max(number as usize + 1);
            if let Some(due) = due.get_mut(next) {
                due.push(node);
            }
            if let Some(GossipRound { recipients: to, message }) = round {
                for peer in to {
                    sent += message.encoded_len();
                    if random.next_fraction() >= loss_rate {
                        received[peer.0 as usize] += message.encoded_len();
                        all[peer.0 as usize].receive(now, &message);
                    }
                }
            }
        }
    }
    let now = step * steps;
    let age = |entry: &LoadEntry| entry.age().as_secs_f64() / settings.interval.as_secs_f64();
    let sampled_nodes = || all.iter().step_by((nodes / SAMPLED_NODES).max(1));
    let freshest: Vec<f64> =
        sampled_nodes().flat_map(|node| node.table().freshest(now, 32)).map(|entry| age(&entry)).collect();
    let all_ages: Vec<f64> = sampled_nodes()
        .flat_map(|node| node.table().freshest(now, usize::MAX))
        .map(|entry| age(&entry))
        .collect();
    #[expect(clippy::cast_precision_loss, reason = "the value only feeds a mean")]
    let bytes = |bytes: usize| bytes as f64 / f64::from(intervals);
    #[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
    let count = nodes as f64;
    GossipStats {
        mean: mean(&freshest),
        p99: quantile(&freshest, 0.99),
        mean_of_all: mean(&all_ages),
        bytes_sent: bytes(sent) / count,
        bytes_received_max: bytes(received.into_iter().max().unwrap_or(0)),
    }
}

/// Number of nodes whose tables are sampled.
const SAMPLED_NODES: usize = 512;

/// Simulation steps per gossip interval.
const STEPS_PER_INTERVAL: u32 = 100;
