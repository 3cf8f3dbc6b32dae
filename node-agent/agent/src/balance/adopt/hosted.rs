//! The guest's side: grants slots, and counts the occupied ones as load.

use std::collections::BTreeMap;
use std::time::Duration;

use policy::balance::{adoption, memory_relief};
use policy::gossip::LoadEntry;
use protocol::balance::{SlotGrant, SlotRequest};
use protocol::control::FAMILY_SLOTS_MAX;
use transport::{NodeId, ProcessId};

use super::run::GRANT_LIFETIME;
use crate::balance::{Balancer, Context, to_mib};

/// The hosted families that have slots, each with the number that its home has last reported as occupied, and when.
#[derive(Debug, Default)]
pub(crate) struct HostedSlots(BTreeMap<ProcessId, (u8, Duration)>);

impl Balancer {
    /// Answers the slot request of the home `from`.
    pub(crate) fn grant_slots(
        &mut self,
        context: &Context<'_>,
        from: NodeId,
        request: &SlotRequest,
    ) -> Option<SlotGrant> {
        let (now, supervisor) = (context.now, &context.programs.supervisor);
        let is_hosted = |first: &ProcessId| {
            first.home == from && context.programs.families.hosted_by_first_process(first).is_some()
        };
        let own = request.families.iter().filter(|(first, _)| is_hosted(first));
        let own: BTreeMap<ProcessId, u8> =
            own.map(|(first, count)| (*first, FAMILY_SLOTS_MAX.min(*count))).collect();
        self.hosted_slots.0.retain(|_, (_, at)| now < *at + GRANT_LIFETIME);
        self.hosted_slots.0.extend(own.iter().map(|(first, count)| (*first, (*count, now))));
        let measured = self.load_with_reservations(context).filter(|_| !own.is_empty())?;

        let mib_of = |is_counted: &dyn Fn(&ProcessId) -> bool| -> f64 {
            self.meter.iter().filter(|(first, _)| is_counted(first)).map(|(_, family)| family.mem_mib).sum()
        };
        // The demand of further threads remains, and so takes slots away.
        let occupied: f64 = own.values().copied().map(f64::from).sum();
        let load = measured.plus_load(-occupied, 0.0);
        let share = own.len() as f64 / self.hosted_slots.0.len() as f64;
        let limit_mib = to_mib(wardens::usable_family_bytes(supervisor.family_memory_limit));
        let mut spare_mib = self.tunables.avoid_memory_fraction * load.mem_total_mib() - load.mem_used_mib();
        if supervisor.withheld_resources.memory_limit_bytes.is_some() {
            spare_mib = spare_mib.min(limit_mib - mib_of(&|first| first.home != context.me.id));
        }
        let allowance_mib = limit_mib.min(mib_of(&|first| own.contains_key(first)) + share * spare_mib);
        let is_short = memory_relief::is_low_on_memory(&measured, self.own_load.pressure, &self.tunables);
        let slots = if is_short { 0 } else { adoption::slots_to_grant(&load) };
        Some(SlotGrant { slots, allowance_mib, load: LoadEntry::from_load(&load) })
    }

    /// Returns the CPU demand of all families here, in cores. Adopted processes often end before they are measured, so
    /// each occupied slot counts as one, unless its family is idle.
    pub(crate) fn demand_with_slots(&self, context: &Context<'_>) -> f64 {
        let is_idle = |first: &ProcessId| {
            context
                .programs
                .families
                .hosted_by_first_process(first)
                .is_some_and(|family| family.activity.is_idle())
        };
        let current = self
            .hosted_slots
            .0
            .iter()
            .filter(|(first, (_, at))| context.now < *at + GRANT_LIFETIME && !is_idle(first));
        let measured = |first| self.meter.get(first).map_or(0.0, |family| family.demand);
        let unmeasured = current.map(|(first, (count, _))| (f64::from(*count) - measured(first)).max(0.0));
        self.meter.total_demand() + unmeasured.sum::<f64>()
    }
}
