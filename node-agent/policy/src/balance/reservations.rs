//! Admission control at the target of a migration. Only the target knows its current load, so it makes the final
//! decision, and the capacity that it reserves counts as load from then on.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::decision::{Cause, Estimate};
use super::distance::RttEstimates;
use super::load::{NodeLoad, NodeNumber};
use super::memory_relief;
use super::migration::{self, Process};
use super::placement::{self, Program};
use super::tunables::{self, Tunables};

/// Key of a reservation: the requesting node and that node's ID for the process.
pub type ReservationKey = (NodeNumber, u64);

/// A request to reserve capacity for an incoming process.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ReservationRequest {
    /// The process for which the capacity is requested.
    pub key: ReservationKey,
    /// CPU demand, in cores.
    pub demand: f64,
    /// Memory, in MiB.
    pub mem_mib: f64,
    /// Time of the request, on the target's clock.
    pub now: Duration,
}

/// A migration as its source describes it to the target.
#[derive(Clone, Copy, Debug)]
pub struct Applicant<'a> {
    /// Reason for the migration.
    pub cause: Cause,
    /// The process that would come.
    pub process: Process<'a>,
    /// The load that the source has reported. It includes the process, unless that is a new program.
    pub source: NodeLoad,
    /// Seconds that the migration must save; for a new program, seconds per CPU-second.
    pub benefit_min_s: f64,
}

/// Reason why a target refuses a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The node is draining or blocked, or its owner is using it.
    Closed,
    /// The node has reached its limit on concurrent incoming migrations.
    NoSlot,
    /// Too little memory would remain free.
    Memory,
    /// At the target's actual load, the migration is not worthwhile.
    NotWorthIt,
    /// The request contains invalid figures or comes from the wrong node.
    InvalidRequest,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Reservation {
    request: ReservationRequest,
    /// When the reservation expires; `None` once the memory transfer has started, because the receiving warden then
    /// keeps the reservation alive.
    expires: Option<Duration>,
}

/// The capacity that a node has reserved for incoming processes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reservations {
    entries: Vec<Reservation>,
}

impl Reservations {
    /// Returns the total reserved for processes that have not arrived yet: cores, and memory in MiB.
    pub(super) fn total_cores_and_mib(&self, now: Duration) -> (f64, f64) {
        let requests = self.entries.iter().filter(|entry| entry.is_valid(now)).map(|entry| entry.request);
        requests.fold((0.0, 0.0), |sum, request| (sum.0 + request.demand, sum.1 + request.mem_mib))
    }

    /// Returns the node's measured load plus all reservations.
    #[must_use]
    pub fn add_to_load(&self, measured: &NodeLoad, now: Duration) -> NodeLoad {
        let (demand, mem_mib) = self.total_cores_and_mib(now);
        measured.plus_load(demand, mem_mib)
    }

    /// Decides at the target whether to accept a migration, and reserves capacity if so. Returns the target's own estimate,
    /// which is empty unless the migration is for CPU load.
    ///
    /// # Errors
    /// Returns the reason if the target refuses.
    pub fn admit_migration(
        &mut self,
        request: &ReservationRequest,
        measured: &NodeLoad,
        &Applicant { cause, ref process, ref source, benefit_min_s }: &Applicant<'_>,
        distance: &RttEstimates,
        tunables: &Tunables,
    ) -> Result<Estimate, Refusal> {
        let memory_max =
            if cause == Cause::Memory { tunables.avoid_memory_fraction } else { tunables.memory_admit_max };
        let mut estimate = Estimate::default();
        let admitted = self.admit(request, measured, memory_max, tunables, |load| match cause {
            Cause::Benefit => {
                // The requester cannot lower the threshold below this node's own minimum.
                let tunables =
                    Tunables { benefit_min_s: benefit_min_s.max(tunables.benefit_min_s), ..*tunables };
                let source = source.with_speed_if_similar(load);
                estimate = migration::estimate(process, &source, load, distance, &tunables);
                estimate.is_worthwhile()
            }
            Cause::Start => {
                let program =
                    Program { demand: process.demand, mem_mib: process.mem_mib, affinity: process.affinity };
                // Compute as home does, with home's speed for both nodes if they are similar.
                let cost = |node: &NodeLoad| {
                    placement::cost(&program, &node.with_speed_if_similar(source), distance, tunables)
                };
                estimate = placement::estimate(cost(source), cost(measured));
                cost(load) <= placement::acceptable_cost_max(estimate.here_s, benefit_min_s)
            }
            Cause::Memory => memory_relief::has_capacity(load, request.demand, request.mem_mib, tunables),
            Cause::Owner | Cause::Drain | Cause::Recall => true,
        });
        // An evicted process must go somewhere, so its home never refuses it.
        let is_evicted_to_home = !cause.is_load_balancing() && process.affinity.home == measured.node;
        if is_evicted_to_home { Ok(estimate) } else { admitted.map(|()| estimate) }
    }

    /// Reserves capacity if the node is open, it can take another concurrent migration, memory use stays within
    /// `memory_max`, and `is_worthwhile` accepts the node's load including reservations. `measured` is the load without
    /// them.
    ///
    /// # Errors
    /// Returns the refusal for the first of these checks that fails.
    pub fn admit(
        &mut self,
        request: &ReservationRequest,
        measured: &NodeLoad,
        memory_max: f64,
        tunables: &Tunables,
        is_worthwhile: impl FnOnce(&NodeLoad) -> bool,
    ) -> Result<(), Refusal> {
        let ReservationRequest { key, demand, mem_mib, now } = *request;
        if !(demand.is_finite() && mem_mib.is_finite() && demand >= 0.0 && mem_mib >= 0.0) {
            return Err(Refusal::InvalidRequest);
        }
        // A retried request must not be counted against its own earlier reservation.
        self.entries.retain(|reservation| reservation.is_valid(now) && reservation.request.key != key);
        let actual_load = self.add_to_load(measured, now);
        let slots_in_use =
            tunables.weighted_migration_count(self.entries.iter().map(|entry| entry.request.mem_mib));
        if !measured.admission.is_open() {
            Err(Refusal::Closed)
        } else if slots_in_use >= tunables::concurrent_migrations_max(measured.cores()) {
            Err(Refusal::NoSlot)
        } else if actual_load.memory_used_fraction_with(mem_mib) > memory_max {
            Err(Refusal::Memory)
        } else if !is_worthwhile(&actual_load) {
            Err(Refusal::NotWorthIt)
        } else {
            self.entries
                .push(Reservation { request: *request, expires: Some(now + tunables.reservation_timeout) });
            Ok(())
        }
    }

    /// Records that the memory transfer for a reservation has started, so that it no longer expires. Returns false if
    /// it has already expired, in which case the process must not come.
    pub fn mark_transfer_started(&mut self, key: ReservationKey, now: Duration) -> bool {
        let reservation =
            self.entries.iter_mut().find(|entry| entry.request.key == key && entry.is_valid(now));
        reservation.map(|reservation| reservation.expires = None).is_some()
    }

    /// Releases a reservation, because the process has arrived and is now measured, or is not coming.
    pub fn release(&mut self, key: ReservationKey) {
        self.entries.retain(|reservation| reservation.request.key != key);
    }
}

impl Reservation {
    fn is_valid(&self, now: Duration) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Reservations {
        /// Returns the number of unexpired reservations.
        pub(crate) fn active_count(&self, now: Duration) -> usize {
            self.entries.iter().filter(|reservation| reservation.is_valid(now)).count()
        }
    }

    fn request(process: u64, now_s: u64) -> ReservationRequest {
        let now = Duration::from_secs(now_s);
        ReservationRequest { key: (NodeNumber(9), process), demand: 1.0, mem_mib: 100.0, now }
    }

    fn admit(reservations: &mut Reservations, request: &ReservationRequest) -> Result<(), Refusal> {
        let node = NodeLoad::new(NodeNumber(1), 4.0, 1.0, 1000.0).unwrap();
        reservations.admit(request, &node, 0.9, &Tunables::default(), |_| true)
    }

    #[test]
    fn retried_request_takes_one_slot() {
        let mut reservations = Reservations::default();
        assert_eq!(admit(&mut reservations, &request(1, 0)), Ok(()));
        assert_eq!(admit(&mut reservations, &request(1, 1)), Ok(()));
        assert_eq!(reservations.active_count(Duration::from_secs(1)), 1);
        assert_eq!(reservations.total_cores_and_mib(Duration::from_secs(1)), (1.0, 100.0));
    }

    #[test]
    fn started_transfer_keeps_its_reservation() {
        let mut reservations = Reservations::default();
        admit(&mut reservations, &request(1, 0)).unwrap();
        admit(&mut reservations, &request(2, 0)).unwrap();
        assert!(reservations.mark_transfer_started(request(1, 0).key, Duration::from_secs(4)));
        assert_eq!(reservations.active_count(Duration::from_secs(60)), 1);
        assert!(
            !reservations.mark_transfer_started(request(2, 0).key, Duration::from_secs(60)),
            "an expired reservation must not be usable"
        );
        reservations.release(request(1, 0).key);
        assert_eq!(reservations.active_count(Duration::from_secs(60)), 0);
    }

    #[test]
    fn small_arrivals_share_a_slot() {
        let admitted = |mem_mib| {
            let mut reservations = Reservations::default();
            (0..40)
                .filter(|process| {
                    admit(&mut reservations, &ReservationRequest { mem_mib, ..request(*process, 0) }).is_ok()
                })
                .count()
        };
        assert_eq!([admitted(200.0), admitted(50.0), admitted(1.0)], [2, 4, 32]);
    }

    #[test]
    fn invalid_requests_are_refused() {
        let mut reservations = Reservations::default();
        for (demand, mem_mib) in [(f64::NAN, 1.0), (1.0, f64::INFINITY), (-1.0, 1.0)] {
            assert_eq!(
                admit(&mut reservations, &ReservationRequest { demand, mem_mib, ..request(1, 0) }),
                Err(Refusal::InvalidRequest)
            );
        }
    }
}
