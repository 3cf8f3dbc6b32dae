//! The relations between the managed processes of this home.

use std::collections::{HashMap, HashSet};

use policy::balance::role::{BUSY_DEMAND_MIN, Descendants};
use transport::{NodeId, ProcessId};

use super::meter::Meter;
use crate::programs::ProcessRegistry;
use crate::programs::families::Family;

/// Returns the descendants of each managed process that has children.
pub(crate) fn descendants(
    programs: &ProcessRegistry,
    meter: &Meter,
    home: NodeId,
) -> HashMap<u32, Descendants> {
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
