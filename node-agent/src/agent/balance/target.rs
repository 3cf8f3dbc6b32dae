//! The target's side of load balancing: decides whether to accept a family.

use std::time::Duration;

use cluster::membership::node_number;
use policy::balance::decision::Estimate;
use policy::balance::desk::{Claim, Key, Refusal};
use policy::balance::journey::Journey;
use policy::balance::placement;
use policy::balance::{Cause, migration, usher};
use transport::{NodeId, ProcessId};

use super::meter::Appetite;
use super::talk::{Room, RoomAnswer};
use super::{Arrival, Balancer, Context};

impl Balancer {
    /// Handles a capacity request from a family's home.
    pub(in crate::agent) fn on_room_asked(
        &mut self,
        context: &Context<'_>,
        from: NodeId,
        room: &Room,
    ) -> Option<RoomAnswer> {
        let promise = if room.facts.process.home == from {
            self.promise(context, room)
        } else {
            Err(Refusal::BadClaim)
        };
        Some(RoomAnswer { load: self.entry(context)?, promise })
    }

    fn promise(&mut self, context: &Context<'_>, room: &Room) -> Result<Estimate, Refusal> {
        let now = context.now;
        let Room { facts, cause, here, benefit_min_s, left } = room;
        if !facts.is_possible() {
            return Err(Refusal::BadClaim);
        }
        let measured = self.load(context).ok_or(Refusal::Closed)?;
        let told = here.load().map_err(|_| Refusal::BadClaim)?;
        let here = told.beside(&measured);
        let (distance, is_home) = (self.distances(context), facts.process.home == context.me.id);
        let journey = Journey::arrived(left.iter().copied(), now);
        // Cap the demand at this node's cores, so that an inflated request cannot drive away the processes that run
        // here.
        let demand = facts.demand.min(measured.cores().max(1.0));
        let pressure = self.own_load.pressure();
        let Balancer { desk, tunables, arrivals, .. } = self;
        // A node under memory pressure would only pass the family on.
        if cause.is_load() && usher::needed(&measured, pressure, tunables) {
            return Err(Refusal::Memory);
        }
        let claim = Claim { key: key(&facts.process), demand, mem_mib: facts.mem_mib, now };
        let process = facts.process(0, &journey, true);
        // The requester cannot lower the threshold below this node's own minimum.
        let worth_a_move_s = benefit_min_s.max(tunables.benefit_min_s);
        let estimate = match cause {
            Cause::Memory => {
                usher::answer(desk, &claim, &measured, tunables)?;
                migration::estimate(&process, &here, &measured, &distance, worth_a_move_s, tunables)
            }
            Cause::Benefit => migration::answer(
                desk,
                &claim,
                &measured,
                &process,
                &here,
                &distance,
                worth_a_move_s,
                tunables,
            )?,
            Cause::Start => {
                // Compute as home does: use home's speed for both nodes if they are similar, and home's load without
                // the program.
                let (program, there) = (facts.program(), measured.beside(&told));
                let at_home = placement::cost(&program, &told, &distance, tunables);
                let cost_max = placement::cost_max(at_home, *benefit_min_s);
                placement::answer(desk, &claim, &there, cost_max, &program, &distance, tunables)?;
                placement::estimate(at_home, placement::cost(&program, &there, &distance, tunables))
            }
            Cause::Owner | Cause::Drain | Cause::Recall => {
                // Home always accepts its own processes, and any node with capacity accepts evicted ones.
                let taken = desk.admit(&claim, &measured, tunables.memory_hard, tunables, |_| true);
                taken.or_else(|refusal| if is_home { Ok(()) } else { Err(refusal) })?;
                migration::estimate(&process, &here, &measured, &distance, worth_a_move_s, tunables)
            }
        };
        // Convert the age to this node's CPU speed.
        let told = Appetite::told(demand, facts.age_s / measured.speed());
        arrivals.insert(
            facts.process,
            Arrival { told, dirty_mib_s: facts.dirty_mib_s, journey, since: now, on_its_way: false },
        );
        Ok(estimate)
    }

    /// Marks the reservation of an incoming family as in transfer. A family moved by a user has no reservation.
    pub(in crate::agent) fn sets_out(&mut self, process: ProcessId, now: Duration) {
        if let Some(arrival) = self.arrivals.get_mut(&process)
            && self.desk.begin(key(&process), now)
        {
            (arrival.since, arrival.on_its_way) = (now, true);
        }
    }
}

/// Returns the key of a family's reservation.
pub(super) fn key(process: &ProcessId) -> Key {
    (node_number(process.home), u64::from(process.pid))
}
