//! Tracks peers whose address has changed from the one that QUIC knows.
//!
//! QUIC lets only the client change its address: the client drops packets from any address other than the one it
//! dialled. But the server can get a new address too, or a NAT in front of it can lose its mapping. This module
//! therefore reports the original address to QUIC and sends the datagrams to the peer's actual address.
//!
//! An address becomes a candidate when a datagram for this endpoint arrives from it, or when the caller suggests it.
//! Every outgoing datagram is copied to all candidates. Once the peer acknowledges a packet that was sent after that,
//! the source of its last datagram becomes the current address. This module does not authenticate datagrams: QUIC drops
//! those that the peer did not encrypt.

use std::net::SocketAddr;
use std::time::Instant;

use crate::addr::KeyHash;

/// The address translations of one endpoint, for peers whose address may differ from the one that QUIC knows.
#[derive(Debug, Default)]
pub(super) struct PeerAddrTable(Vec<PeerAddrs>);

#[derive(Debug)]
struct PeerAddrs {
    peer: KeyHash,
    /// The address by which QUIC knows the peer.
    quic_addr: SocketAddr,
    /// The address to which datagrams for the peer are sent.
    current: SocketAddr,
    /// Possible new addresses of the peer, newest last. They get a copy of each datagram until one is acknowledged.
    candidates: Vec<SocketAddr>,
    /// Time at which the newest possible address of the peer was added to `candidates`.
    probing_since: Instant,
    /// Source address of the peer's last datagram.
    last_source: SocketAddr,
    /// Whether the peer may change its address, so that datagrams from unknown addresses are attributed to it.
    may_roam: bool,
}

impl PeerAddrTable {
    /// Allows this peer, the server side of a connection, to change its address. It replaces any peer that was allowed
    /// to do so before.
    pub(super) fn allow_roaming(&mut self, peer: KeyHash, quic_addr: SocketAddr, now: Instant) {
        self.0.retain(|path| path.peer != peer && !path.may_roam);
        self.0.push(PeerAddrs { may_roam: true, ..PeerAddrs::new(peer, quic_addr, now) });
    }

    /// Adds a possible new address of the peer, to which outgoing datagrams are copied until one is acknowledged.
    pub(super) fn add_candidate(
        &mut self,
        peer: KeyHash,
        quic_addr: SocketAddr,
        candidate: SocketAddr,
        now: Instant,
    ) {
        // Drop the entry if QUIC itself has seen the peer, a client, migrate to a new address.
        self.0.retain(|path| path.peer != peer || path.quic_addr == quic_addr);
        let index = self.0.iter().position(|path| path.peer == peer).unwrap_or_else(|| {
            self.0.push(PeerAddrs::new(peer, quic_addr, now));
            self.0.len() - 1
        });
        self.0[index].add_candidate(candidate, now);
    }

    /// Records a datagram received for a connection of this endpoint. Returns the address by which QUIC knows the
    /// sender.
    pub(super) fn on_datagram(&mut self, from: SocketAddr, now: Instant) -> SocketAddr {
        let Some(path) = self.0.iter_mut().find(|path| path.may_roam) else { return from };
        path.last_source = from;
        path.add_candidate(from, now);
        path.quic_addr
    }

    /// Returns whether a datagram from this address can go to QUIC unchanged: either no peer may change its address, or
    /// the one that may is still at its original address.
    pub(super) fn needs_no_translation(&self, from: SocketAddr) -> bool {
        self.0.iter().all(|path| !path.may_roam || path.last_source == from && path.quic_addr == from)
    }

    /// Returns where to send a datagram that QUIC addresses to `quic_addr`: the current address and the candidates.
    pub(super) fn destinations(&self, quic_addr: SocketAddr) -> (SocketAddr, Vec<SocketAddr>) {
        let path = self.0.iter().find(|path| path.quic_addr == quic_addr);
        path.map_or((quic_addr, Vec::new()), |path| (path.current, path.candidates.clone()))
    }

    /// Records that the peer has acknowledged a packet sent at time `sent`.
    pub(super) fn on_ack(&mut self, peer: KeyHash, sent: Instant) {
        let Some(path) = self.0.iter_mut().find(|path| path.peer == peer) else { return };
        if !path.candidates.is_empty() && sent > path.probing_since {
            path.current = path.last_source;
            path.candidates.clear();
        }
    }
}

impl PeerAddrs {
    fn new(peer: KeyHash, quic_addr: SocketAddr, now: Instant) -> PeerAddrs {
        let (current, last_source, candidates) = (quic_addr, quic_addr, Vec::new());
        PeerAddrs { peer, quic_addr, current, candidates, probing_since: now, last_source, may_roam: false }
    }

    fn add_candidate(&mut self, candidate: SocketAddr, now: Instant) {
        if candidate == self.current || self.candidates.contains(&candidate) {
            return;
        }
        if self.candidates.len() >= CANDIDATE_ADDRS_MAX {
            self.candidates.remove(0);
        }
        self.candidates.push(candidate);
        self.probing_since = now;
    }
}

/// Maximum number of candidate addresses per peer. Each one costs a copy of every outgoing datagram.
const CANDIDATE_ADDRS_MAX: usize = 3;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const PEER: KeyHash = KeyHash([1; 32]);

    fn host_addr(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 7750).into()
    }

    fn after(start: Instant, ms: u64) -> Instant {
        start + Duration::from_millis(ms)
    }

    #[test]
    fn a_roaming_peer_switches_to_the_address_it_replies_from() {
        let (mut paths, start) = (PeerAddrTable::default(), Instant::now());
        paths.allow_roaming(PEER, host_addr(1), start);
        assert!(paths.needs_no_translation(host_addr(1)) && !paths.needs_no_translation(host_addr(2)));
        assert_eq!(
            paths.on_datagram(host_addr(2), after(start, 10)),
            host_addr(1),
            "QUIC must see the original address"
        );
        assert_eq!(
            paths.destinations(host_addr(1)),
            (host_addr(1), vec![host_addr(2)]),
            "both addresses must be probed"
        );
        // This packet was sent before the candidate was added.
        paths.on_ack(PEER, after(start, 5));
        assert_eq!(paths.destinations(host_addr(1)).1, [host_addr(2)]);
        paths.on_ack(PEER, after(start, 20));
        assert_eq!(paths.destinations(host_addr(1)), (host_addr(2), vec![]));
        // The peer returns to its original address.
        assert!(!paths.needs_no_translation(host_addr(1)));
        assert_eq!(paths.on_datagram(host_addr(1), after(start, 30)), host_addr(1));
        paths.on_ack(PEER, after(start, 40));
        assert_eq!(paths.destinations(host_addr(1)), (host_addr(1), vec![]));
        assert!(paths.needs_no_translation(host_addr(1)));
    }

    #[test]
    fn a_candidate_that_never_replies_is_dropped() {
        let (mut paths, start) = (PeerAddrTable::default(), Instant::now());
        paths.add_candidate(PEER, host_addr(1), host_addr(2), start);
        assert_eq!(paths.destinations(host_addr(1)), (host_addr(1), vec![host_addr(2)]));
        assert_eq!(
            paths.destinations(host_addr(3)),
            (host_addr(3), vec![]),
            "other peers must not be affected"
        );
        paths.on_ack(PEER, after(start, 10));
        assert_eq!(paths.destinations(host_addr(1)), (host_addr(1), vec![]));
        // If no peer may roam, datagrams from unknown addresses are passed to QUIC unchanged.
        assert!(paths.needs_no_translation(host_addr(2)));
        assert_eq!(paths.on_datagram(host_addr(2), start), host_addr(2));
    }

    #[test]
    fn quic_migration_replaces_the_old_entry() {
        let (mut paths, start) = (PeerAddrTable::default(), Instant::now());
        paths.add_candidate(PEER, host_addr(1), host_addr(2), start);
        paths.add_candidate(PEER, host_addr(2), host_addr(3), start);
        assert_eq!(
            (paths.destinations(host_addr(1)).1, paths.destinations(host_addr(2)).1),
            (vec![], vec![host_addr(3)])
        );
    }

    #[test]
    fn only_the_newest_addresses_are_tried() {
        let (mut paths, start) = (PeerAddrTable::default(), Instant::now());
        paths.allow_roaming(PEER, host_addr(1), start);
        for host in 2..100 {
            paths.on_datagram(host_addr(host), start);
        }
        assert_eq!(
            paths.destinations(host_addr(1)),
            (host_addr(1), vec![host_addr(97), host_addr(98), host_addr(99)])
        );
    }
}
