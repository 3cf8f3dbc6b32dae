//! The guest's side: grants slots, and counts the occupied ones as load.

use std::collections::BTreeMap;
use std::time::Duration;

use policy::balance::adoption;
use policy::gossip::LoadEntry;
use protocol::balance::{SlotGrant, SlotRequest};
use protocol::control::FAMILY_SLOTS_MAX;
use transport::{NodeId, ProcessId};

use super::run::GRANT_LIFETIME;
use crate::balance::measure::meter::Meter;
use crate::balance::state::State;
use crate::balance::{Context, to_mib};

/// The hosted families that have slots, each with the number that its home has last reported as occupied, and when.
#[derive(Debug, Default)]
pub(crate) struct HostedSlots(BTreeMap<ProcessId, (u8, Duration)>);

impl HostedSlots {
    /// Records the occupied slots in a request of the home `from`, and returns those of the families that it has here.
    pub(crate) fn record(
        &mut self,
        context: &Context<'_>,
        from: NodeId,
        request: &SlotRequest,
    ) -> BTreeMap<ProcessId, u8> {
        let (now, families) = (context.now, &context.programs.families);
        let own = request
            .families
            .iter()
            .filter(|(first, _)| first.home == from && families.hosted_by_first_process(first).is_some());
        let own: BTreeMap<_, _> = own.map(|(first, count)| (*first, FAMILY_SLOTS_MAX.min(*count))).collect();
        self.0.retain(|_, (_, at)| now < *at + GRANT_LIFETIME);
        self.0.extend(own.iter().map(|(first, count)| (*first, (*count, now))));
        own
    }

    /// Returns the slots and the memory for the families `own`.
    pub(crate) fn grant(
        &self,
        context: &Context<'_>,
        state: &State,
        own: &BTreeMap<ProcessId, u8>,
    ) -> Option<SlotGrant> {
        let (measured, supervisor) =
            (state.load(context).filter(|_| !own.is_empty())?, &context.programs.supervisor);
        let mib_of = |is_counted: &dyn Fn(&ProcessId) -> bool| -> f64 {
            state.meter.iter().filter(|(first, _)| is_counted(first)).map(|(_, family)| family.mem_mib).sum()
        };
        // The demand of further threads remains, and so takes slots away.
        let occupied: f64 = own.values().copied().map(f64::from).sum();
        let load = measured.plus_load(-occupied, 0.0);
        let share = own.len() as f64 / self.0.len() as f64;
        let limit_mib = to_mib(wardens::usable_family_bytes(supervisor.family_memory_limit));
        let mut spare_mib = state.tunables.avoid_memory_fraction * load.mem_total_mib() - load.mem_used_mib();
        if supervisor.withheld_resources.memory_limit_bytes.is_some() {
            spare_mib = spare_mib.min(limit_mib - mib_of(&|first| first.home != context.me.id));
        }
        let allowance_mib = limit_mib.min(mib_of(&|first| own.contains_key(first)) + share * spare_mib);
        let slots = if measured.is_low_on_memory() { 0 } else { adoption::slots_to_grant(&load) };
        Some(SlotGrant { slots, allowance_mib, load: LoadEntry::from_load(&load) })
    }

    /// Returns the CPU demand of all families here, in cores. Adopted processes often end before they are measured, so
    /// each occupied slot counts as one, unless its family is idle.
    pub(crate) fn total_demand(&self, context: &Context<'_>, meter: &Meter) -> f64 {
        let family = |first| context.programs.families.hosted_by_first_process(first);
        let is_idle = |first| family(first).is_some_and(|family| family.activity.is_idle());
        let current =
            self.0.iter().filter(|(first, (_, at))| context.now < *at + GRANT_LIFETIME && !is_idle(*first));
        let measured = |first| meter.get(first).map_or(0.0, |family| family.demand);
        let unmeasured = current.map(|(first, (count, _))| (f64::from(*count) - measured(first)).max(0.0));
        meter.total_demand() + unmeasured.sum::<f64>()
    }
}
