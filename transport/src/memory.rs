//! A simulated in-process network with virtual time, for testing protocol state machines.
//!
//! The network carries datagrams between any number of hosts and injects the configured faults: loss, delay,
//! reordering, duplication and partitions. It has no clock and no sockets: the test passes the current time when it
//! sends, and advances its own clock to the time of each delivery. The same seed and the same sends produce the same
//! deliveries.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A point in virtual time, counted from the beginning of the test.
pub type Time = Duration;

/// Identifies a host on the simulated network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostId(pub u32);

/// A probability in thousandths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PerMille(pub u16);

/// The faults applied to each datagram. The default is a perfect network without delay.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Probability that a datagram is lost.
    pub loss: PerMille,
    /// Probability that a datagram arrives twice, each copy with its own delay.
    pub duplication: PerMille,
    /// Probability that a datagram is delayed by up to [`Faults::reorder_delay`] more, so that later ones overtake it.
    pub reorder: PerMille,
    /// Maximum extra delay of a reordered datagram.
    pub reorder_delay: Duration,
    /// The delay of every datagram.
    pub delay: Duration,
    /// Maximum random addition to the delay. Jitter alone does not reorder datagrams.
    pub jitter: Duration,
}

/// A delivered datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// Arrival time.
    pub at: Time,
    /// The sending host.
    pub from: HostId,
    /// The receiving host.
    pub to: HostId,
    /// Payload of the datagram.
    pub bytes: Vec<u8>,
}

/// The simulated network and its datagrams in flight.
#[derive(Debug)]
pub struct Network {
    rng: Rng,
    faults: Faults,
    /// Partitioned pairs of hosts, with the lower ID first.
    partitions: BTreeSet<(HostId, HostId)>,
    /// Datagrams in flight, keyed by arrival time and then by sequence number to break ties.
    in_flight: BTreeMap<(Time, u64), Delivery>,
    /// Sequence number of the last queued datagram.
    last_sequence: u64,
    /// For each direction, the arrival time of the last datagram that was not reordered.
    last_arrival: BTreeMap<(HostId, HostId), Time>,
}

impl Network {
    /// Creates an empty network.
    #[must_use]
    pub fn new(seed: u64, faults: Faults) -> Network {
        Network {
            rng: Rng(seed),
            faults,
            partitions: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            last_sequence: 0,
            last_arrival: BTreeMap::new(),
        }
    }

    /// Sets the faults for future datagrams. Those in flight are not affected.
    pub fn set_faults(&mut self, faults: Faults) {
        self.faults = faults;
    }

    /// Partitions two hosts from each other and drops the datagrams in flight between them.
    pub fn partition(&mut self, one: HostId, other: HostId) {
        self.partitions.insert(pair(one, other));
        let partitions = &self.partitions;
        self.in_flight.retain(|_, delivery| !partitions.contains(&pair(delivery.from, delivery.to)));
    }

    /// Removes the partition between two hosts.
    pub fn heal(&mut self, one: HostId, other: HostId) {
        self.partitions.remove(&pair(one, other));
    }

    /// Sends a datagram.
    pub fn send(&mut self, now: Time, from: HostId, to: HostId, bytes: Vec<u8>) {
        // Draw the same random numbers for every datagram, whatever happens to it, so that one fault more or less does
        // not affect later datagrams.
        let lost = self.rng.probability(self.faults.loss);
        let duplicated = self.rng.probability(self.faults.duplication);
        let first = self.arrival(now, from, to);
        let second = self.arrival(now, from, to);
        if lost || self.partitions.contains(&pair(from, to)) {
            return;
        }
        if duplicated {
            self.enqueue(second, from, to, bytes.clone());
        }
        self.enqueue(first, from, to, bytes);
    }

    /// Removes and returns the next datagram to arrive, or `None` if none is in flight.
    pub fn next_delivery(&mut self) -> Option<Delivery> {
        self.in_flight.pop_first().map(|(_, delivery)| delivery)
    }

    /// Returns when the next datagram arrives, so that the test can fire earlier timers first.
    #[must_use]
    pub fn next_time(&self) -> Option<Time> {
        self.in_flight.first_key_value().map(|(_, delivery)| delivery.at)
    }

    fn arrival(&mut self, now: Time, from: HostId, to: HostId) -> Time {
        let base_arrival = now + self.faults.delay + self.rng.up_to(self.faults.jitter);
        let held_back = self.rng.probability(self.faults.reorder);
        let extra = self.rng.up_to(self.faults.reorder_delay);
        // Jitter alone preserves order: a datagram never arrives before an earlier one in the same direction.
        let last_arrival = self.last_arrival.entry((from, to)).or_default();
        let in_order = base_arrival.max(*last_arrival);
        if held_back {
            return in_order + extra;
        }
        *last_arrival = in_order;
        in_order
    }

    fn enqueue(&mut self, at: Time, from: HostId, to: HostId, bytes: Vec<u8>) {
        self.last_sequence += 1;
        self.in_flight.insert((at, self.last_sequence), Delivery { at, from, to, bytes });
    }
}

fn pair(one: HostId, other: HostId) -> (HostId, HostId) {
    (one.min(other), one.max(other))
}

/// SplitMix64, a small generator that is good enough for fault injection.
#[derive(Debug)]
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn probability(&mut self, probability: PerMille) -> bool {
        self.next() % 1000 < u64::from(probability.0)
    }

    fn up_to(&mut self, max: Duration) -> Duration {
        let nanoseconds = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.next() % nanoseconds.saturating_add(1).max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: HostId = HostId(1);
    const B: HostId = HostId(2);
    const C: HostId = HostId(3);
    const MS: Duration = Duration::from_millis(1);

    /// Sends `count` numbered datagrams from A to B, one per millisecond.
    fn send_numbered(network: &mut Network, count: u32) {
        for n in 0..count {
            network.send(n * MS, A, B, n.to_le_bytes().to_vec());
        }
    }

    fn run(seed: u64, faults: Faults, count: u32) -> Vec<Delivery> {
        let mut network = Network::new(seed, faults);
        send_numbered(&mut network, count);
        std::iter::from_fn(|| network.next_delivery()).collect()
    }

    fn numbers(deliveries: &[Delivery]) -> Vec<u32> {
        deliveries.iter().map(|delivery| u32::from_le_bytes(delivery.bytes[..].try_into().unwrap())).collect()
    }

    fn all_faults() -> Faults {
        Faults {
            loss: PerMille(100),
            duplication: PerMille(100),
            reorder: PerMille(100),
            reorder_delay: 20 * MS,
            delay: 5 * MS,
            jitter: 3 * MS,
        }
    }

    #[test]
    fn the_same_seed_gives_the_same_deliveries() {
        assert_eq!(run(7, all_faults(), 1000), run(7, all_faults(), 1000));
        assert_ne!(run(7, all_faults(), 1000), run(8, all_faults(), 1000));
    }

    #[test]
    fn a_perfect_network_delivers_at_once_and_in_order() {
        let deliveries = run(1, Faults::default(), 100);
        assert_eq!(numbers(&deliveries), (0..100).collect::<Vec<_>>());
        assert!(deliveries.iter().zip(0..).all(|(delivery, n)| delivery.at == n * MS));
        assert!(deliveries.iter().all(|delivery| (delivery.from, delivery.to) == (A, B)));
    }

    #[test]
    fn the_loss_rate_matches_its_probability() {
        let arrived = run(1, Faults { loss: PerMille(300), ..Faults::default() }, 10_000).len();
        assert!((6_700..7_300).contains(&arrived), "{arrived}");
        assert!(run(1, Faults { loss: PerMille(1000), ..Faults::default() }, 100).is_empty());
    }

    #[test]
    fn the_duplication_rate_matches_its_probability() {
        let arrived = run(1, Faults { duplication: PerMille(300), ..Faults::default() }, 10_000).len();
        assert!((12_700..13_300).contains(&arrived), "{arrived}");
    }

    #[test]
    fn delay_and_jitter_keep_the_order() {
        let deliveries = run(1, Faults { delay: 10 * MS, jitter: 50 * MS, ..Faults::default() }, 1000);
        assert!(numbers(&deliveries).is_sorted());
        assert!(deliveries.iter().zip(0..).all(|(delivery, n)| delivery.at >= (n + 10) * MS));
        assert!(deliveries.is_sorted_by_key(|delivery| delivery.at));
    }

    #[test]
    fn reorder_lets_later_ones_overtake_and_loses_none() {
        let faults = Faults { reorder: PerMille(100), reorder_delay: 20 * MS, ..Faults::default() };
        let deliveries = run(1, faults, 1000);
        let mut numbers = numbers(&deliveries);
        let overtaken = numbers.windows(2).filter(|two| two[0] > two[1]).count();
        assert!(overtaken > 20, "{overtaken}");
        numbers.sort_unstable();
        assert_eq!(numbers, (0..1000).collect::<Vec<_>>());
    }

    #[test]
    fn a_partition_cuts_one_pair_in_both_directions_until_it_is_healed() {
        let mut network = Network::new(1, Faults { delay: 10 * MS, ..Faults::default() });
        network.send(Time::ZERO, A, B, b"under way".to_vec());
        network.partition(B, A);
        network.send(MS, A, B, b"forth".to_vec());
        network.send(MS, B, A, b"back".to_vec());
        network.send(MS, A, C, b"around".to_vec());
        assert_eq!(network.next_time(), Some(11 * MS));
        assert_eq!(network.next_delivery().unwrap().bytes, b"around");
        assert_eq!(network.next_delivery(), None);
        network.heal(A, B);
        network.send(20 * MS, A, B, b"again".to_vec());
        assert_eq!(network.next_delivery().unwrap().bytes, b"again");
    }

    #[test]
    fn one_fault_does_not_affect_other_datagrams() {
        let lossy = Faults { loss: PerMille(200), delay: MS, jitter: 5 * MS, ..Faults::default() };
        let cut_once = |cut: bool| {
            let mut network = Network::new(3, lossy);
            if cut {
                network.partition(A, B);
            }
            network.send(Time::ZERO, A, B, vec![9; 4]);
            network.heal(A, B);
            send_numbered(&mut network, 200);
            let deliveries: Vec<_> = std::iter::from_fn(|| network.next_delivery()).collect();
            deliveries.into_iter().filter(|delivery| delivery.bytes != [9; 4]).collect::<Vec<_>>()
        };
        assert_eq!(cut_once(true), cut_once(false));
    }
}
