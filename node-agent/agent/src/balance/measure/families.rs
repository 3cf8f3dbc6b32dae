//! Lists the families that run on this node, and finds the relations between the managed processes of this home.

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use machine::procfs;
use policy::balance::role::{BUSY_DEMAND_MIN, Descendants};
use transport::{NodeId, ProcessId};

use super::meter::{FamilyToMeasure, Meter};
use crate::balance::Context;
use crate::balance::state::State;
use crate::programs::ProcessRegistry;
use crate::programs::families::Family;

/// Returns the families that run here: managed local processes, each with the sharers that migrate with it, and guest
/// families.
pub(crate) fn to_measure(context: &Context<'_>, state: &State) -> Vec<FamilyToMeasure> {
    let since_start = |at: Instant| at.saturating_duration_since(context.started_at);
    let reported = |process: &ProcessId| state.arrivals.get(process).map(|arrival| arrival.usage);
    let non_leading_sharers: HashSet<u32> =
        state.sharers.groups().flat_map(|group| &group[1..]).copied().collect();
    let at_home =
        context.programs.pids_at_home().into_iter().filter(|pid| !non_leading_sharers.contains(pid));
    let descendants = descendants(context.programs, &state.meter, context.me.id);
    let local_families = at_home.filter_map(|pid| {
        let start_ticks = context.programs.managed.get(pid)?.start_ticks;
        let process = ProcessId { home: context.me.id, pid, start_ticks };
        let reported = reported(&process);
        // The age of a process that has come home says nothing about how long it has run here.
        let lifetime = procfs::process_age(start_ticks).filter(|_| reported.is_none());
        let pids: Vec<u32> = std::iter::once(pid).chain(state.sharers.group_of(pid).skip(1)).collect();
        let readings = || pids.iter().map(|pid| context.programs.managed.last_reading(*pid));
        let is_idle = readings().all(|reading| reading.is_some_and(|reading| !reading.has_changed()));
        let idle_until = readings().map(|reading| reading?.last_idle_at).min().flatten();
        Some(FamilyToMeasure {
            process,
            pids,
            calls_per_s: None,
            previous_node_usage: reported,
            process_age: lifetime,
            is_idle,
            descendants: descendants.get(&pid).copied().unwrap_or_default(),
            idle_ended_at: idle_until.map(since_start),
        })
    });
    let guests = context.programs.families.hosted().filter(|family| !family.status.processes.is_empty());
    let guests = guests.map(|family| FamilyToMeasure {
        process: family.status.process,
        pids: family.status.processes.iter().map(|process| process.local_pid).collect(),
        calls_per_s: Some(f64::from(family.calls_per_s)),
        previous_node_usage: reported(&family.status.process),
        process_age: None,
        descendants: Descendants::default(),
        is_idle: family.activity.is_idle(),
        idle_ended_at: family.activity.last_idle_at.map(since_start),
    });
    local_families.chain(guests).collect()
}

/// Returns the descendants of each managed process that has children.
fn descendants(programs: &ProcessRegistry, meter: &Meter, home: NodeId) -> HashMap<u32, Descendants> {
    let away: HashSet<u32> = programs.families.away_or_moving().flat_map(Family::pids).collect();
    let mut all: HashMap<u32, Descendants> = HashMap::new();
    for (pid, managed) in programs.managed.iter() {
        let Some(parent) = ancestors(programs, pid).next() else { continue };
        let youngest = &mut all.entry(parent).or_default().youngest_child;
        *youngest = (*youngest).max(Some((managed.start_ticks, pid)));
        let measurement = meter.get(&ProcessId { home, pid, start_ticks: managed.start_ticks });
        if away.contains(&pid) || measurement.is_some_and(|measurement| measurement.demand >= BUSY_DEMAND_MIN)
        {
            ancestors(programs, pid).for_each(|ancestor| all.entry(ancestor).or_default().busy += 1);
        }
    }
    all
}

/// Iterates over the nearest managed ancestors of a process, starting with its parent.
pub(crate) fn ancestors(programs: &ProcessRegistry, pid: u32) -> impl Iterator<Item = u32> {
    let parent = |pid: &u32| {
        let parent = programs.managed.last_reading(*pid)?.process.parent;
        programs.managed.get(parent).map(|_| parent)
    };
    std::iter::successors(parent(&pid), parent).take(ANCESTORS_MAX)
}

/// Enough for a build tool, a shell, a wrapper and a compiler driver. Users choose the real depth.
const ANCESTORS_MAX: usize = 6;
