//! The shape of a tree, which is all that root learns of a checkpoint.

use itertools::Itertools;
use machine::pid::HomePid;
use machine::procfs;
use machine::time_namespace::Clocks;
use migration::process::reserved_region::ReservedRegion;
use serde::{Deserialize, Serialize};

use crate::description::{Description, Position, Process};
use crate::{PROCESSES_MAX, THREADS_MAX};

/// The processes and threads to create.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    pub(super) processes: Vec<PlannedProcess>,
    pub(super) executable_count: usize,
    /// Addresses that no process of the tree uses.
    pub(crate) reserved_region: ReservedRegion,
    pub(super) clocks: Clocks,
    /// Whether the clocks were read in this boot of this machine.
    pub(super) is_same_boot: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PlannedProcess {
    pub(super) position: Position,
    /// The threads besides the first.
    pub(super) threads: Vec<HomePid>,
    /// The index of the executable among those that follow the plan. A zombie has none.
    pub(super) executable: Option<usize>,
}

impl Plan {
    /// Returns the plan for a tree, and the indices of the files that must follow it. Returns `None` if the processes
    /// leave no addresses for homing.
    pub(crate) fn for_tree(tree: &Description) -> Option<(Plan, Vec<usize>)> {
        let running = tree.processes.iter().filter_map(Process::running);
        let executables: Vec<usize> = running.clone().map(|process| process.executable).unique().collect();
        let plan_process = |process: &Process| {
            let threads =
                process.running().into_iter().flat_map(|running| running.image.threads.iter().skip(1));
            PlannedProcess {
                position: process.position,
                threads: threads.map(|thread| thread.tid).collect(),
                executable: process
                    .running()
                    .and_then(|running| executables.iter().position(|file| *file == running.executable)),
            }
        };
        let plan = Plan {
            processes: tree.processes.iter().map(plan_process).collect(),
            executable_count: executables.len(),
            reserved_region: ReservedRegion::find_for_all(running.map(|process| &process.image.layout))?,
            clocks: tree.clocks,
            is_same_boot: tree.origin.boot_id == procfs::boot_id(),
        };
        Some((plan, executables))
    }

    pub(crate) fn is_valid(&self) -> bool {
        let is_valid_process = |(index, process): (usize, &PlannedProcess)| {
            let Position { parent, group, .. } = process.position;
            let leads =
                |other: &PlannedProcess| Some(other.position.pid) == group && other.position.group == group;
            parent.is_none_or(|parent| parent < index)
                && (group.is_none() || self.processes.iter().any(leads))
                && process.executable.is_none_or(|executable| executable < self.executable_count)
        };
        (1..=PROCESSES_MAX).contains(&self.processes.len())
            && self.executable_count <= self.processes.len()
            && self.ids().count() <= THREADS_MAX
            && self.ids().all(|id| (2..PID_MAX_LIMIT).contains(&id.get()))
            && self.ids().all_unique()
            && self.processes.iter().enumerate().all(is_valid_process)
    }

    /// Iterates over the IDs of all processes and threads.
    pub(super) fn ids(&self) -> impl Iterator<Item = HomePid> {
        self.processes
            .iter()
            .flat_map(|process| [process.position.pid].into_iter().chain(process.threads.iter().copied()))
    }
}

/// The kernel's upper bound for `pid_max`.
const PID_MAX_LIMIT: u32 = 1 << 22;
