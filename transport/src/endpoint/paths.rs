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
pub(super) struct Paths(Vec<Path>);

#[derive(Debug)]
struct Path {
    peer: KeyHash,
    /// The address by which QUIC knows the peer.
    known: SocketAddr,
    present: SocketAddr,
    /// Candidate addresses that are probed in addition to the current one, newest last.
    others: Vec<SocketAddr>,
    /// Time at which the newest candidate was added.
    tried_since: Instant,
    /// Source address of the peer's last datagram.
    last: SocketAddr,
    /// Whether datagrams from unknown addresses are attributed to this peer.
    is_followed: bool,
}

impl Paths {
    /// Allows this peer, the server side of a connection, to change its address. An endpoint follows at most one peer.
    pub(super) fn follow(&mut self, peer: KeyHash, known: SocketAddr, now: Instant) {
        self.0.retain(|path| path.peer != peer && !path.is_followed);
        self.0.push(Path { is_followed: true, ..Path::new(peer, known, now) });
    }

    /// Adds an address where the peer is reported to be as a candidate.
    pub(super) fn try_also(&mut self, peer: KeyHash, known: SocketAddr, at: SocketAddr, now: Instant) {
        // Drop the entry if QUIC itself has seen the peer, a client, migrate to a new address.
        self.0.retain(|path| path.peer != peer || path.known == known);
        let place = self.0.iter().position(|path| path.peer == peer).unwrap_or_else(|| {
            self.0.push(Path::new(peer, known, now));
            self.0.len() - 1
        });
        self.0[place].add(at, now);
    }

    /// Records a datagram received for a connection of this endpoint. Returns the address by which QUIC knows the
    /// sender.
    pub(super) fn came(&mut self, from: SocketAddr, now: Instant) -> SocketAddr {
        let Some(path) = self.0.iter_mut().find(|path| path.is_followed) else { return from };
        path.last = from;
        path.add(from, now);
        path.known
    }

    /// Returns whether a datagram from this address needs no translation: either no peer is followed, or the followed
    /// peer is still at its original address.
    pub(super) fn is_usual(&self, from: SocketAddr) -> bool {
        self.0.iter().all(|path| !path.is_followed || path.last == from && path.known == from)
    }

    /// Returns where to send a datagram that QUIC addresses to `quic_addr`: the current address and the candidates.
    pub(super) fn to(&self, known: SocketAddr) -> (SocketAddr, Vec<SocketAddr>) {
        let path = self.0.iter().find(|path| path.known == known);
        path.map_or((known, Vec::new()), |path| (path.present, path.others.clone()))
    }

    /// Records that the peer has acknowledged a packet sent at time `sent`.
    pub(super) fn answered(&mut self, peer: KeyHash, sent: Instant) {
        let Some(path) = self.0.iter_mut().find(|path| path.peer == peer) else { return };
        if !path.others.is_empty() && sent > path.tried_since {
            path.present = path.last;
            path.others.clear();
        }
    }
}

impl Path {
    fn new(peer: KeyHash, known: SocketAddr, now: Instant) -> Path {
        let (present, last, others) = (known, known, Vec::new());
        Path { peer, known, present, others, tried_since: now, last, is_followed: false }
    }

    fn add(&mut self, at: SocketAddr, now: Instant) {
        if at == self.present || self.others.contains(&at) {
            return;
        }
        if self.others.len() >= OTHERS_MAX {
            self.others.remove(0);
        }
        self.others.push(at);
        self.tried_since = now;
    }
}

/// Maximum number of candidate addresses per peer. Each one costs a copy of every outgoing datagram.
const OTHERS_MAX: usize = 3;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const PEER: KeyHash = KeyHash([1; 32]);

    fn at(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 7750).into()
    }

    fn after(start: Instant, ms: u64) -> Instant {
        start + Duration::from_millis(ms)
    }

    #[test]
    fn a_peer_is_followed_to_where_it_answers() {
        let (mut paths, start) = (Paths::default(), Instant::now());
        paths.follow(PEER, at(1), start);
        assert!(paths.is_usual(at(1)) && !paths.is_usual(at(2)));
        assert_eq!(paths.came(at(2), after(start, 10)), at(1), "QUIC must see the original address");
        assert_eq!(paths.to(at(1)), (at(1), vec![at(2)]), "both addresses must be probed");
        // This packet was sent before the candidate was added.
        paths.answered(PEER, after(start, 5));
        assert_eq!(paths.to(at(1)).1, [at(2)]);
        paths.answered(PEER, after(start, 20));
        assert_eq!(paths.to(at(1)), (at(2), vec![]));
        // The peer returns to its original address.
        assert!(!paths.is_usual(at(1)));
        assert_eq!(paths.came(at(1), after(start, 30)), at(1));
        paths.answered(PEER, after(start, 40));
        assert_eq!(paths.to(at(1)), (at(1), vec![]));
        assert!(paths.is_usual(at(1)));
    }

    #[test]
    fn an_address_that_nobody_answers_from_changes_nothing() {
        let (mut paths, start) = (Paths::default(), Instant::now());
        paths.try_also(PEER, at(1), at(2), start);
        assert_eq!(paths.to(at(1)), (at(1), vec![at(2)]));
        assert_eq!(paths.to(at(3)), (at(3), vec![]), "other peers must not be affected");
        paths.answered(PEER, after(start, 10));
        assert_eq!(paths.to(at(1)), (at(1), vec![]));
        // If no peer is followed, datagrams from unknown addresses are passed to QUIC unchanged.
        assert!(paths.is_usual(at(2)));
        assert_eq!(paths.came(at(2), start), at(2));
    }

    #[test]
    fn a_peer_that_has_moved_by_itself_is_looked_for_from_there() {
        let (mut paths, start) = (Paths::default(), Instant::now());
        paths.try_also(PEER, at(1), at(2), start);
        paths.try_also(PEER, at(2), at(3), start);
        assert_eq!((paths.to(at(1)).1, paths.to(at(2)).1), (vec![], vec![at(3)]));
    }

    #[test]
    fn only_the_newest_addresses_are_tried() {
        let (mut paths, start) = (Paths::default(), Instant::now());
        paths.follow(PEER, at(1), start);
        for host in 2..100 {
            paths.came(at(host), start);
        }
        assert_eq!(paths.to(at(1)), (at(1), vec![at(97), at(98), at(99)]));
    }
}
