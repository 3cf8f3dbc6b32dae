//! Limits concurrent handshakes, which bounds the resources that unauthenticated peers can use.
//!
//! The source address of an initial packet can be spoofed. Peers that have validated their address, by replying to a
//! packet sent there, therefore have a separate pool of slots that spoofed packets cannot exhaust.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// Limits the number of handshakes in progress, in total and per source address.
#[derive(Clone, Debug, Default)]
pub(super) struct HandshakeLimiter {
    /// The source of each handshake in progress. The limits keep this list short.
    pending: Arc<Mutex<Vec<HandshakeSource>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct HandshakeSource {
    address: IpAddr,
    /// Whether the peer has proved that it receives packets at `address`.
    is_validated: bool,
}

/// The decision about an incoming connection attempt.
#[derive(Debug)]
pub(super) enum HandshakeVerdict {
    /// Start the handshake. It counts against the limits until this guard is dropped.
    Accept(HandshakePermit),
    /// Send a QUIC Retry, so that the peer validates its address first.
    SendQuicRetry,
    /// Refuse the connection.
    Refuse,
}

/// Counts one handshake against the limits until it is dropped.
#[derive(Debug)]
pub(super) struct HandshakePermit {
    limiter: HandshakeLimiter,
    source: HandshakeSource,
}

impl HandshakeLimiter {
    /// Decides whether to admit a handshake from `address`, depending on whether that address is validated.
    pub(super) fn try_admit(&self, address: IpAddr, is_validated: bool) -> HandshakeVerdict {
        let mut pending = self.pending.lock();
        let (total_max, per_address_max) = match is_validated {
            true => (VALIDATED_HANDSHAKES_MAX, VALIDATED_PER_ADDRESS_MAX),
            false => (UNVALIDATED_HANDSHAKES_MAX, UNVALIDATED_PER_ADDRESS_MAX),
        };
        let source = HandshakeSource { address, is_validated };
        let total = pending.iter().filter(|other| other.is_validated == is_validated).count();
        if total >= total_max || pending.iter().filter(|other| **other == source).count() >= per_address_max {
            return if is_validated { HandshakeVerdict::Refuse } else { HandshakeVerdict::SendQuicRetry };
        }
        pending.push(source);
        HandshakeVerdict::Accept(HandshakePermit { limiter: self.clone(), source })
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut pending = self.limiter.pending.lock();
        if let Some(index) = pending.iter().position(|source| *source == self.source) {
            pending.swap_remove(index);
        }
    }
}

/// Maximum concurrent handshakes per endpoint with peers whose address is validated.
const VALIDATED_HANDSHAKES_MAX: usize = 192;

/// Maximum concurrent handshakes from one validated address.
pub(super) const VALIDATED_PER_ADDRESS_MAX: usize = 16;

/// Maximum concurrent handshakes with unvalidated addresses. Further peers must validate first, which costs a round
/// trip.
const UNVALIDATED_HANDSHAKES_MAX: usize = 64;

/// Maximum concurrent handshakes from one unvalidated address; allows for several nodes on one machine.
const UNVALIDATED_PER_ADDRESS_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: usize) -> IpAddr {
        IpAddr::from(u128::try_from(last).unwrap().to_be_bytes())
    }

    fn count_accepted(verdicts: &[HandshakeVerdict]) -> usize {
        verdicts.iter().filter(|verdict| matches!(verdict, HandshakeVerdict::Accept(_))).count()
    }

    #[test]
    fn slots_are_limited_per_address() {
        let limiter = HandshakeLimiter::default();
        let mut slots: Vec<_> = (0..100).map(|_| limiter.try_admit(address(1), true)).collect();
        assert_eq!(count_accepted(&slots), VALIDATED_PER_ADDRESS_MAX);
        assert!(matches!(slots.last(), Some(HandshakeVerdict::Refuse)));
        assert!(matches!(limiter.try_admit(address(2), true), HandshakeVerdict::Accept(_)));
        slots.remove(0);
        assert!(matches!(limiter.try_admit(address(1), true), HandshakeVerdict::Accept(_)));
    }

    /// Simulates an attacker who spoofs the address of a cluster member.
    #[test]
    fn spoofed_packets_do_not_lock_out_the_real_address_owner() {
        let limiter = HandshakeLimiter::default();
        let forged: Vec<_> = (0..1000).map(|_| limiter.try_admit(address(1), false)).collect();
        assert_eq!(count_accepted(&forged), UNVALIDATED_PER_ADDRESS_MAX);
        // The real peer is not refused but asked to validate its address, and then gets a slot.
        assert!(matches!(forged.last(), Some(HandshakeVerdict::SendQuicRetry)));
        assert!(matches!(limiter.try_admit(address(1), true), HandshakeVerdict::Accept(_)));
    }

    #[test]
    fn spoofed_addresses_cannot_take_all_slots() {
        let limiter = HandshakeLimiter::default();
        let forged: Vec<_> = (0..1000).map(|n| limiter.try_admit(address(n), false)).collect();
        assert_eq!(count_accepted(&forged), UNVALIDATED_HANDSHAKES_MAX);
        assert!(matches!(forged.last(), Some(HandshakeVerdict::SendQuicRetry)));

        let validated: Vec<_> = (0..1000).map(|n| limiter.try_admit(address(n), true)).collect();
        assert_eq!(count_accepted(&validated), VALIDATED_HANDSHAKES_MAX);
        assert!(matches!(validated.last(), Some(HandshakeVerdict::Refuse)));

        drop((forged, validated));
        assert!(limiter.pending.lock().is_empty());
    }
}
