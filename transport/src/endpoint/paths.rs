//! Where peers are that have left the address by which QUIC knows them.
//!
//! QUIC lets only the side that has dialled change its address: what comes to that side from anywhere but the address
//! that it dialled is dropped. But whoever was dialled may be given another address just as well, or a router in front of
//! it forgets what it has mapped where. So QUIC is told the address that it knows, and the datagrams go where the peer is.
//!
//! An address from which something comes for this endpoint, or that somebody names, is tried beside the present one, with
//! all that is sent. When the peer has acknowledged something that was sent since, the address from which its datagrams
//! come is the present one. Nothing here decides whose they are: QUIC drops what the peer has not encrypted.

use std::net::SocketAddr;
use std::time::Instant;

use crate::addr::KeyHash;

/// The paths to the peers of one endpoint, as far as they differ from what QUIC knows.
#[derive(Debug, Default)]
pub(super) struct Paths(Vec<Path>);

#[derive(Debug)]
struct Path {
    peer: KeyHash,
    /// By which QUIC knows the peer.
    known: SocketAddr,
    present: SocketAddr,
    /// Tried beside it, the newest one last.
    others: Vec<SocketAddr>,
    /// When the newest of them was added.
    tried_since: Instant,
    /// Where its last datagram came from.
    last: SocketAddr,
    /// What comes from an unknown address is taken for this peer's.
    is_followed: bool,
}

impl Paths {
    /// From now on this peer, which was dialled, may change its address. An endpoint follows one peer.
    pub(super) fn follow(&mut self, peer: KeyHash, known: SocketAddr, now: Instant) {
        self.0.retain(|path| path.peer != peer && !path.is_followed);
        self.0.push(Path { is_followed: true, ..Path::new(peer, known, now) });
    }

    /// Somebody says that this peer is there.
    pub(super) fn try_also(&mut self, peer: KeyHash, known: SocketAddr, at: SocketAddr, now: Instant) {
        // A peer that has dialled has moved before QUIC's own eyes.
        self.0.retain(|path| path.peer != peer || path.known == known);
        let place = self.0.iter().position(|path| path.peer == peer).unwrap_or_else(|| {
            self.0.push(Path::new(peer, known, now));
            self.0.len() - 1
        });
        self.0[place].add(at, now);
    }

    /// Something has come for a connection of this endpoint; by which address QUIC knows the sender.
    pub(super) fn came(&mut self, from: SocketAddr, now: Instant) -> SocketAddr {
        let Some(path) = self.0.iter_mut().find(|path| path.is_followed) else { return from };
        path.last = from;
        path.add(from, now);
        path.known
    }

    /// Whether something from there is to be passed on as it is, or comes from where the peer that is followed is.
    pub(super) fn is_usual(&self, from: SocketAddr) -> bool {
        self.0.iter().all(|path| !path.is_followed || path.last == from && path.known == from)
    }

    /// Where a datagram goes that QUIC sends to `known`: there, and to these as well.
    pub(super) fn to(&self, known: SocketAddr) -> (SocketAddr, Vec<SocketAddr>) {
        let path = self.0.iter().find(|path| path.known == known);
        path.map_or((known, Vec::new()), |path| (path.present, path.others.clone()))
    }

    /// The peer has acknowledged something that was sent at this time.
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

/// Addresses that are tried at once beside the present one: each costs a copy of what is sent.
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
        assert_eq!(paths.came(at(2), after(start, 10)), at(1), "QUIC knows no other address");
        assert_eq!(paths.to(at(1)), (at(1), vec![at(2)]), "both are tried at once");
        // It was on its way before.
        paths.answered(PEER, after(start, 5));
        assert_eq!(paths.to(at(1)).1, [at(2)]);
        paths.answered(PEER, after(start, 20));
        assert_eq!(paths.to(at(1)), (at(2), vec![]));
        // And back.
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
        assert_eq!(paths.to(at(3)), (at(3), vec![]), "others are where they were");
        paths.answered(PEER, after(start, 10));
        assert_eq!(paths.to(at(1)), (at(1), vec![]));
        // What comes from unknown addresses is QUIC's business where nobody is followed.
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
