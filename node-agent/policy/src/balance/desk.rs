//! Admission control at the target of a migration. Only the target knows its current load, so it makes the final
//! decision, and the capacity that it reserves counts as load from then on.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::load::{NodeLoad, NodeNumber};
use super::tunables::{self, Tunables};

/// Key of a reservation: the requesting node and that node's ID for the process.
pub type Key = (NodeNumber, u64);

/// A request to reserve capacity for an incoming process.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Claim {
    /// The process for which the capacity is requested.
    pub key: Key,
    /// CPU demand, in cores.
    pub demand: f64,
    /// Memory, in MiB.
    pub mem_mib: f64,
    /// Time of the request, on the target's clock.
    pub now: Duration,
}

/// Reason why a target refuses a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The node is draining or blocked, or its owner is using it.
    Closed,
    /// All slots for incoming migrations are in use.
    NoSlot,
    /// Too little memory would remain free.
    Memory,
    /// At the target's actual load, the migration is not worthwhile.
    NotWorthIt,
    /// The request contains invalid figures or comes from the wrong node.
    BadClaim,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refusal::Closed => "it currently accepts no guest processes",
            Refusal::NoSlot => "too many migrations are arriving at once",
            Refusal::Memory => "too little free memory would remain",
            Refusal::NotWorthIt => "its actual load is higher than the source assumed",
            Refusal::BadClaim => "the capacity request is invalid",
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Promise {
    claim: Claim,
    /// Expiry time; `None` once the transfer has started, because the receiving warden then keeps the reservation
    /// alive.
    expires: Option<Duration>,
}

/// The capacity that a node has reserved for incoming processes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Desk {
    promises: Vec<Promise>,
}

impl Desk {
    /// Returns the total reserved for processes that have not arrived yet: cores, and memory in MiB.
    #[must_use]
    pub fn promised(&self, now: Duration) -> (f64, f64) {
        let valid = self.promises.iter().filter(|promise| promise.valid(now));
        valid.fold((0.0, 0.0), |sum, promise| (sum.0 + promise.claim.demand, sum.1 + promise.claim.mem_mib))
    }

    /// Returns the number of unexpired reservations.
    #[must_use]
    pub fn arriving(&self, now: Duration) -> usize {
        self.promises.iter().filter(|promise| promise.valid(now)).count()
    }

    /// Returns the node's measured load plus all reservations.
    #[must_use]
    pub fn load(&self, measured: &NodeLoad, now: Duration) -> NodeLoad {
        let (demand, mem_mib) = self.promised(now);
        measured.with(demand, mem_mib)
    }

    /// Reserves capacity if the node is open, a slot is free, memory use stays within `memory_max`, and `is_worthwhile`
    /// accepts the node's load including reservations. `measured` is the load without them.
    ///
    /// # Errors
    /// Returns the refusal for the first of these checks that fails.
    pub fn admit(
        &mut self,
        claim: &Claim,
        measured: &NodeLoad,
        memory_max: f64,
        tunables: &Tunables,
        worth_it: impl FnOnce(&NodeLoad) -> bool,
    ) -> Result<(), Refusal> {
        let Claim { key, demand, mem_mib, now } = *claim;
        if !(demand.is_finite() && mem_mib.is_finite() && demand >= 0.0 && mem_mib >= 0.0) {
            return Err(Refusal::BadClaim);
        }
        // A retried request must not be counted against its own earlier reservation.
        self.promises.retain(|promise| promise.valid(now) && promise.claim.key != key);
        let truth = self.load(measured, now);
        let taken: f64 = self.promises.iter().map(|promise| tunables.slot_share(promise.claim.mem_mib)).sum();
        let slots = u32::try_from(tunables::in_slots(measured.cores())).unwrap_or(u32::MAX);
        if !measured.doors.open() {
            Err(Refusal::Closed)
        } else if taken >= f64::from(slots) {
            Err(Refusal::NoSlot)
        } else if truth.with(demand, mem_mib).memory_share() > memory_max {
            Err(Refusal::Memory)
        } else if !worth_it(&truth) {
            Err(Refusal::NotWorthIt)
        } else {
            self.promises.push(Promise { claim: *claim, expires: Some(now + tunables.reservation) });
            Ok(())
        }
    }

    /// Marks the transfer as started. Returns false if the reservation has expired, in which case the process must not
    /// come.
    pub fn begin(&mut self, key: Key, now: Duration) -> bool {
        let promise = self.promises.iter_mut().find(|promise| promise.claim.key == key && promise.valid(now));
        promise.map(|promise| promise.expires = None).is_some()
    }

    /// Returns whether the migration may still be committed: the reservation is valid, the node is open, and memory use
    /// including all reservations is within `memory_max`.
    #[must_use]
    pub fn may_commit(&self, key: Key, measured: &NodeLoad, memory_max: f64, now: Duration) -> bool {
        let promised = self.promises.iter().any(|promise| promise.claim.key == key && promise.valid(now));
        promised && measured.doors.open() && self.load(measured, now).memory_share() <= memory_max
    }

    /// Releases a reservation, because the process has arrived and is now measured, or is not coming.
    pub fn release(&mut self, key: Key) {
        self.promises.retain(|promise| promise.claim.key != key);
    }
}

impl Promise {
    fn valid(&self, now: Duration) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(process: u64, now_s: u64) -> Claim {
        let now = Duration::from_secs(now_s);
        Claim { key: (NodeNumber(9), process), demand: 1.0, mem_mib: 100.0, now }
    }

    fn admit(desk: &mut Desk, claim: &Claim) -> Result<(), Refusal> {
        let node = NodeLoad::new(NodeNumber(1), 4.0, 1.0, 1000.0).unwrap();
        desk.admit(claim, &node, 0.9, &Tunables::default(), |_| true)
    }

    #[test]
    fn a_repeated_question_takes_one_slot() {
        let mut desk = Desk::default();
        assert_eq!(admit(&mut desk, &claim(1, 0)), Ok(()));
        assert_eq!(admit(&mut desk, &claim(1, 1)), Ok(()));
        assert_eq!(desk.arriving(Duration::from_secs(1)), 1);
        assert_eq!(desk.promised(Duration::from_secs(1)), (1.0, 100.0));
    }

    #[test]
    fn a_transfer_that_has_begun_keeps_its_promise() {
        let mut desk = Desk::default();
        admit(&mut desk, &claim(1, 0)).unwrap();
        admit(&mut desk, &claim(2, 0)).unwrap();
        assert!(desk.begin(claim(1, 0).key, Duration::from_secs(4)));
        assert_eq!(desk.arriving(Duration::from_secs(60)), 1);
        assert!(!desk.begin(claim(2, 0).key, Duration::from_secs(60)), "an expired reservation must not be usable");
        desk.release(claim(1, 0).key);
        assert_eq!(desk.arriving(Duration::from_secs(60)), 0);
    }

    #[test]
    fn small_arrivals_share_a_slot() {
        let admitted = |mem_mib| {
            let mut desk = Desk::default();
            (0..40)
                .filter(|process| admit(&mut desk, &Claim { mem_mib, ..claim(*process, 0) }).is_ok())
                .count()
        };
        assert_eq!([admitted(200.0), admitted(50.0), admitted(1.0)], [2, 4, 32]);
    }

    #[test]
    fn claims_that_make_no_sense_are_refused() {
        let mut desk = Desk::default();
        for (demand, mem_mib) in [(f64::NAN, 1.0), (1.0, f64::INFINITY), (-1.0, 1.0)] {
            assert_eq!(admit(&mut desk, &Claim { demand, mem_mib, ..claim(1, 0) }), Err(Refusal::BadClaim));
        }
    }
}
