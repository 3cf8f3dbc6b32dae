//! The target's side of load balancing: decides whether to accept a family, and keeps its capacity until it is here.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::membership::node_number;
use policy::balance::decision::Estimate;
use policy::balance::migration_history::MigrationHistory;
use policy::balance::reservations::{Applicant, Refusal, ReservationKey, ReservationRequest, Reservations};
use policy::balance::{NodeLoad, RttEstimates, Tunables};
use protocol::balance::CapacityRequest;
use transport::{NodeId, ProcessId};

use super::MIGRATION_START_TIMEOUT;
use crate::balance::Context;
use crate::balance::measure::meter::{Measurement, Meter};

#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    reservations: Reservations,
    expected: BTreeMap<ProcessId, Arrival>,
}

/// A family for which this node has reserved capacity.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) usage: Measurement,
    pub(crate) dirty_mib_s: f64,
    pub(crate) history: MigrationHistory,
    /// When capacity was reserved for the family or, once its memory transfer has started, when that started.
    since: Duration,
    in_transfer: bool,
}

impl Arrivals {
    pub(crate) fn get(&self, process: &ProcessId) -> Option<&Arrival> {
        self.expected.get(process)
    }

    pub(crate) fn add_to_load(&self, measured: &NodeLoad, now: Duration) -> NodeLoad {
        self.reservations.add_to_load(measured, now)
    }

    /// Reserves capacity for a request of the node `from`, given this node's load without reservations.
    pub(crate) fn reserve(
        &mut self,
        context: &Context<'_>,
        from: NodeId,
        request: &CapacityRequest,
        measured: NodeLoad,
        distance: &RttEstimates,
        tunables: &Tunables,
    ) -> Result<Estimate, Refusal> {
        let CapacityRequest { ref usage, cause, source, benefit_min_s, ref previous_nodes } = *request;
        let reported = source.load().ok().filter(|_| usage.process.home == from && usage.is_valid());
        let source = reported.ok_or(Refusal::InvalidRequest)?;
        let now = context.now;
        let history = MigrationHistory::from_previous_nodes(previous_nodes.iter().copied(), now);
        // Cap the demand at this node's cores, so that an inflated request cannot drive away the processes that run
        // here.
        let demand = usage.demand.min(measured.cores().max(1.0));
        let wanted = ReservationRequest { key: key_of(&usage.process), demand, mem_mib: usage.mem_mib, now };
        let applicant =
            Applicant { cause, process: usage.as_migration_input(&history), source, benefit_min_s };
        let estimate =
            self.reservations.admit_migration(&wanted, &measured, &applicant, distance, tunables)?;
        // Convert the age to this node's CPU speed.
        let (dirty_mib_s, here) =
            (usage.dirty_mib_s, Measurement::from_report(demand, usage.age_s / measured.speed()));
        self.expected.insert(
            usage.process,
            Arrival { usage: here, dirty_mib_s, history, since: now, in_transfer: false },
        );
        Ok(estimate)
    }

    /// Keeps the capacity of a family whose memory transfer has started. One that a user moves has no reservation.
    pub(crate) fn on_transfer_started(&mut self, process: &ProcessId, now: Duration) {
        if let Some(arrival) = self.expected.get_mut(process)
            && self.reservations.mark_transfer_started(key_of(process), now)
        {
            (arrival.since, arrival.in_transfer) = (now, true);
        }
    }

    /// A short family can come and go between two measurements. A reservation without a transfer is for its next visit.
    pub(crate) fn on_warden_exited(&mut self, process: &ProcessId) {
        if self.get(process).is_some_and(|arrival| arrival.in_transfer) {
            self.expected.remove(process);
            self.reservations.release(key_of(process));
        }
    }

    /// Releases the capacity of the families that have arrived or are overdue.
    pub(crate) fn release_finished(&mut self, context: &Context<'_>, meter: &Meter, tunables: &Tunables) {
        let finished = self.expected.extract_if(.., |process, arrival| {
            let timeout =
                if arrival.in_transfer { MIGRATION_START_TIMEOUT } else { tunables.reservation_timeout };
            meter.get(process).is_some()
                || context.now > arrival.since + timeout && !context.is_arriving(process)
        });
        finished.for_each(|(process, _)| self.reservations.release(key_of(&process)));
    }
}

fn key_of(process: &ProcessId) -> ReservationKey {
    (node_number(process.home), u64::from(process.pid))
}
