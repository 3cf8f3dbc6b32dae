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
    pending: Arc<Mutex<Pending>>,
}

#[derive(Debug, Default)]
struct Pending {
    proved: Places,
    unproved: Places,
}

/// Slot usage of one pool: either validated or unvalidated addresses.
#[derive(Debug, Default)]
struct Places {
    total: usize,
    by_address: HashMap<IpAddr, usize>,
}

/// The decision about an incoming connection attempt.
#[derive(Debug)]
pub(super) enum Verdict {
    /// Start the handshake and keep the slot until it finishes.
    Enter(Slot),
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
    is_proved: bool,
}

impl Admission {
    /// Decides whether to admit a handshake from `address`, depending on whether that address is validated.
    pub(super) fn knock(&self, address: IpAddr, is_proved: bool) -> Verdict {
        let mut pending = self.lock();
        let (places, total_max, per_address_max, otherwise) = match is_proved {
            true => (&mut pending.proved, PROVED_MAX, PROVED_PER_ADDRESS_MAX, Verdict::Refuse),
            false => (&mut pending.unproved, UNPROVED_MAX, UNPROVED_PER_ADDRESS_MAX, Verdict::Retry),
        };
        let here = places.by_address.get(&address).copied().unwrap_or_default();
        if places.total >= total_max || here >= per_address_max {
            return otherwise;
        }
        places.total += 1;
        places.by_address.insert(address, here + 1);
        Verdict::Enter(Slot { admission: self.clone(), address, is_proved })
    }

    fn lock(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut pending = self.admission.lock();
        let places = if self.is_proved { &mut pending.proved } else { &mut pending.unproved };
        places.total -= 1;
        if let Some(here) = places.by_address.get_mut(&self.address) {
            *here -= 1;
            if *here == 0 {
                places.by_address.remove(&self.address);
            }
        }
    }
}

/// Maximum concurrent handshakes per endpoint with peers whose address is validated.
const PROVED_MAX: usize = 192;

/// Maximum concurrent handshakes from one validated address.
pub(super) const PROVED_PER_ADDRESS_MAX: usize = 16;

/// Maximum concurrent handshakes with unvalidated addresses. Further peers must validate first, which costs a round
/// trip.
const UNPROVED_MAX: usize = 64;

/// Maximum concurrent handshakes from one unvalidated address; allows for several nodes on one machine.
const UNPROVED_PER_ADDRESS_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: usize) -> IpAddr {
        IpAddr::from(u128::try_from(last).unwrap().to_be_bytes())
    }

    fn entered(verdicts: &[Verdict]) -> usize {
        verdicts.iter().filter(|verdict| matches!(verdict, Verdict::Enter(_))).count()
    }

    #[test]
    fn one_address_takes_only_its_share() {
        let admission = Admission::default();
        let mut slots: Vec<_> = (0..100).map(|_| admission.knock(address(1), true)).collect();
        assert_eq!(entered(&slots), PROVED_PER_ADDRESS_MAX);
        assert!(matches!(slots.last(), Some(Verdict::Refuse)));
        assert!(matches!(admission.knock(address(2), true), Verdict::Enter(_)));
        slots.remove(0);
        assert!(matches!(admission.knock(address(1), true), Verdict::Enter(_)));
    }

    /// Simulates an attacker who spoofs the address of a cluster member.
    #[test]
    fn forged_packets_take_no_place_of_the_one_whose_address_they_show() {
        let admission = Admission::default();
        let forged: Vec<_> = (0..1000).map(|_| admission.knock(address(1), false)).collect();
        assert_eq!(entered(&forged), UNPROVED_PER_ADDRESS_MAX);
        // The real peer is not refused but asked to validate its address, and then gets a slot.
        assert!(matches!(forged.last(), Some(Verdict::Retry)));
        assert!(matches!(admission.knock(address(1), true), Verdict::Enter(_)));
    }

    #[test]
    fn forged_addresses_cannot_take_all_places() {
        let admission = Admission::default();
        let forged: Vec<_> = (0..1000).map(|n| admission.knock(address(n), false)).collect();
        assert_eq!(entered(&forged), UNPROVED_MAX);
        assert!(matches!(forged.last(), Some(Verdict::Retry)));

        let proved: Vec<_> = (0..1000).map(|n| admission.knock(address(n), true)).collect();
        assert_eq!(entered(&proved), PROVED_MAX);
        assert!(matches!(proved.last(), Some(Verdict::Refuse)));

        drop((forged, proved));
        let pending = admission.lock();
        assert_eq!(pending.proved.total + pending.unproved.total, 0);
        assert!(pending.proved.by_address.is_empty() && pending.unproved.by_address.is_empty());
    }
}
