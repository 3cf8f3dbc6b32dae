//! Limits concurrent handshakes, which bounds the resources that unauthenticated peers can use.
//!
//! The source address of an initial packet can be spoofed. Peers that have validated their address, by replying to a
//! packet sent there, therefore have a separate pool of slots that spoofed packets cannot exhaust.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Counter of the handshakes in progress.
#[derive(Clone, Debug, Default)]
pub(super) struct Admission {
    pending: Arc<Mutex<PendingHandshakes>>,
}

#[derive(Debug, Default)]
struct PendingHandshakes {
    validated: SlotPool,
    unvalidated: SlotPool,
}

/// Slot usage of one pool: either validated or unvalidated addresses.
#[derive(Debug, Default)]
struct SlotPool {
    total: usize,
    by_address: HashMap<IpAddr, usize>,
}

/// The decision about an incoming connection attempt.
#[derive(Debug)]
pub(super) enum Verdict {
    /// Start the handshake and keep the slot until it finishes.
    Accept(Slot),
    /// Send a QUIC Retry, so that the peer validates its address first.
    Retry,
    /// Refuse the connection.
    Refuse,
}

/// A slot for one handshake. It is released on drop.
#[derive(Debug)]
pub(super) struct Slot {
    admission: Admission,
    address: IpAddr,
    is_validated: bool,
}

impl Admission {
    /// Decides whether to admit a handshake from `address`, depending on whether that address is validated.
    pub(super) fn admit(&self, address: IpAddr, is_validated: bool) -> Verdict {
        let mut pending = self.lock();
        let (pool, total_max, per_address_max, verdict_if_full) = match is_validated {
            true => (&mut pending.validated, VALIDATED_MAX, VALIDATED_PER_ADDRESS_MAX, Verdict::Refuse),
            false => (&mut pending.unvalidated, UNVALIDATED_MAX, UNVALIDATED_PER_ADDRESS_MAX, Verdict::Retry),
        };
        let from_address = pool.by_address.get(&address).copied().unwrap_or_default();
        if pool.total >= total_max || from_address >= per_address_max {
            return verdict_if_full;
        }
        pool.total += 1;
        pool.by_address.insert(address, from_address + 1);
        Verdict::Accept(Slot { admission: self.clone(), address, is_validated })
    }

    fn lock(&self) -> MutexGuard<'_, PendingHandshakes> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut pending = self.admission.lock();
        let pool = if self.is_validated { &mut pending.validated } else { &mut pending.unvalidated };
        pool.total -= 1;
        if let Some(from_address) = pool.by_address.get_mut(&self.address) {
            *from_address -= 1;
            if *from_address == 0 {
                pool.by_address.remove(&self.address);
            }
        }
    }
}

/// Maximum concurrent handshakes per endpoint with peers whose address is validated.
const VALIDATED_MAX: usize = 192;

/// Maximum concurrent handshakes from one validated address.
pub(super) const VALIDATED_PER_ADDRESS_MAX: usize = 16;

/// Maximum concurrent handshakes with unvalidated addresses. Further peers must validate first, which costs a round
/// trip.
const UNVALIDATED_MAX: usize = 64;

/// Maximum concurrent handshakes from one unvalidated address; allows for several nodes on one machine.
const UNVALIDATED_PER_ADDRESS_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: usize) -> IpAddr {
        IpAddr::from(u128::try_from(last).unwrap().to_be_bytes())
    }

    fn count_accepted(verdicts: &[Verdict]) -> usize {
        verdicts.iter().filter(|verdict| matches!(verdict, Verdict::Accept(_))).count()
    }

    #[test]
    fn slots_are_limited_per_address() {
        let admission = Admission::default();
        let mut slots: Vec<_> = (0..100).map(|_| admission.admit(address(1), true)).collect();
        assert_eq!(count_accepted(&slots), VALIDATED_PER_ADDRESS_MAX);
        assert!(matches!(slots.last(), Some(Verdict::Refuse)));
        assert!(matches!(admission.admit(address(2), true), Verdict::Accept(_)));
        slots.remove(0);
        assert!(matches!(admission.admit(address(1), true), Verdict::Accept(_)));
    }

    /// Simulates an attacker who spoofs the address of a cluster member.
    #[test]
    fn spoofed_packets_do_not_lock_out_the_real_address_owner() {
        let admission = Admission::default();
        let forged: Vec<_> = (0..1000).map(|_| admission.admit(address(1), false)).collect();
        assert_eq!(count_accepted(&forged), UNVALIDATED_PER_ADDRESS_MAX);
        // The real peer is not refused but asked to validate its address, and then gets a slot.
        assert!(matches!(forged.last(), Some(Verdict::Retry)));
        assert!(matches!(admission.admit(address(1), true), Verdict::Accept(_)));
    }

    #[test]
    fn spoofed_addresses_cannot_take_all_slots() {
        let admission = Admission::default();
        let forged: Vec<_> = (0..1000).map(|n| admission.admit(address(n), false)).collect();
        assert_eq!(count_accepted(&forged), UNVALIDATED_MAX);
        assert!(matches!(forged.last(), Some(Verdict::Retry)));

        let validated: Vec<_> = (0..1000).map(|n| admission.admit(address(n), true)).collect();
        assert_eq!(count_accepted(&validated), VALIDATED_MAX);
        assert!(matches!(validated.last(), Some(Verdict::Refuse)));

        drop((forged, validated));
        let pending = admission.lock();
        assert_eq!(pending.validated.total + pending.unvalidated.total, 0);
        assert!(pending.validated.by_address.is_empty() && pending.unvalidated.by_address.is_empty());
    }
}
