//! The target's side of load balancing: decides whether to accept a family.

use std::time::Duration;

use cluster::membership::node_number;
use policy::balance::decision::Estimate;
use policy::balance::migration_history::MigrationHistory;
use policy::balance::reservations::{Refusal, ReservationKey, ReservationRequest};
use policy::balance::{Cause, memory_relief, migration, placement};
use protocol::balance::{CapacityReply, CapacityRequest};
use transport::{NodeId, ProcessId};

use crate::balance::measure::meter::Measurement;
use crate::balance::{Balancer, Context, ExpectedArrival};

impl Balancer {
    /// Handles a capacity request from a family's home.
    pub(crate) fn on_capacity_request(
        &mut self,
        context: &Context<'_>,
        from: NodeId,
        request: &CapacityRequest,
    ) -> Option<CapacityReply> {
        let result = if request.usage.process.home == from {
            self.reserve_capacity(context, request)
        } else {
            Err(Refusal::InvalidRequest)
        };
        Some(CapacityReply { load: self.own_load_entry(context)?, result })
    }

    fn reserve_capacity(
        &mut self,
        context: &Context<'_>,
        request: &CapacityRequest,
    ) -> Result<Estimate, Refusal> {
        let now = context.now;
        let CapacityRequest { usage, cause, source, benefit_min_s, previous_nodes } = request;
        if !usage.is_valid() {
            return Err(Refusal::InvalidRequest);
        }
        let measured = self.measured_load(context).ok_or(Refusal::Closed)?;
        let reported = source.load().map_err(|_| Refusal::InvalidRequest)?;
        let source = reported.with_speed_if_similar(&measured);
        let is_home = usage.process.home == context.me.id;
        let migration_history = MigrationHistory::from_previous_nodes(previous_nodes.iter().copied(), now);
        // Cap the demand at this node's cores, so that an inflated request cannot drive away the processes that run
        // here.
        let demand = usage.demand.min(measured.cores().max(1.0));
        let pressure = self.own_load.pressure;
        let Balancer { reservations, tunables, arrivals, rtt_estimates: distance, .. } = self;
        // A node under memory pressure would only pass the family on.
        if cause.is_load_balancing() && memory_relief::is_low_on_memory(&measured, pressure, tunables) {
            return Err(Refusal::Memory);
        }
        let wanted =
            ReservationRequest { key: reservation_key(&usage.process), demand, mem_mib: usage.mem_mib, now };
        let process = usage.as_migration_input(0, &migration_history, true);
        // The requester cannot lower the threshold below this node's own minimum.
        let threshold_s = benefit_min_s.max(tunables.benefit_min_s);
        let estimate = match cause {
            Cause::Memory => {
                memory_relief::admit_process(reservations, &wanted, &measured, tunables)?;
                migration::estimate(&process, &source, &measured, distance, threshold_s, tunables)
            }
            Cause::Benefit => migration::admit_process(
                reservations,
                &wanted,
                &measured,
                &process,
                &source,
                distance,
                threshold_s,
                tunables,
            )?,
            Cause::Start => {
                // Compute as home does: use home's speed for both nodes if they are similar, and home's load without
                // the program.
                let (program, target) =
                    (usage.as_placement_input(), measured.with_speed_if_similar(&reported));
                let home_cost = placement::cost(&program, &reported, distance, tunables);
                let cost_max = placement::acceptable_cost_max(home_cost, *benefit_min_s);
                placement::admit(reservations, &wanted, &target, cost_max, &program, distance, tunables)?;
                placement::estimate(home_cost, placement::cost(&program, &target, distance, tunables))
            }
            Cause::Owner | Cause::Drain | Cause::Recall => {
                // Home always accepts its own processes, and any node with capacity accepts evicted ones.
                let memory_max = tunables.memory_admit_max;
                let admitted = reservations.admit(&wanted, &measured, memory_max, tunables, |_| true);
                admitted.or_else(|refusal| if is_home { Ok(()) } else { Err(refusal) })?;
                migration::estimate(&process, &source, &measured, distance, threshold_s, tunables)
            }
        };
        // Convert the age to this node's CPU speed.
        let reported = Measurement::from_report(demand, usage.age_s / measured.speed());
        let arrival = ExpectedArrival {
            reported_usage: reported,
            dirty_mib_s: usage.dirty_mib_s,
            migration_history,
            reserved_or_started_at: now,
            in_transfer: false,
        };
        arrivals.insert(usage.process, arrival);
        Ok(estimate)
    }

    /// Records that the memory transfer of an incoming family has started, which keeps the capacity reserved for it. A
    /// family that a user moves has no reservation.
    pub(crate) fn on_transfer_started(&mut self, process: ProcessId, now: Duration) {
        if let Some(arrival) = self.arrivals.get_mut(&process)
            && self.reservations.mark_transfer_started(reservation_key(&process), now)
        {
            (arrival.reserved_or_started_at, arrival.in_transfer) = (now, true);
        }
    }
}

/// Returns the key of a family's reservation.
pub(crate) fn reservation_key(process: &ProcessId) -> ReservationKey {
    (node_number(process.home), u64::from(process.pid))
}
