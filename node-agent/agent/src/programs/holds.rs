//! Holds, which keep processes from leaving home while a helper saves them.

use std::collections::{HashMap, HashSet};

use machine::mark::RunMark;
use machine::procfs::{self, Process};

use super::ProcessRegistry;

/// The holds of this node, by the PID and start time of their helper. A hold ends with that process.
#[derive(Debug, Default)]
pub(crate) struct Holds(HashMap<(u32, u64), Hold>);

#[derive(Debug, PartialEq, Eq)]
struct Hold {
    pids: HashSet<u32>,
    /// The runs of those processes, whose new processes must stay too.
    runs: HashSet<RunMark>,
}

impl Holds {
    pub(super) fn has_process(&self, pid: u32) -> bool {
        self.0.values().any(|hold| hold.pids.contains(&pid))
    }

    pub(super) fn has_run(&self, mark: RunMark) -> bool {
        self.0.values().any(|hold| hold.runs.contains(&mark))
    }

    /// Returns whether a hold has ended.
    pub(crate) fn remove_ended(&mut self) -> bool {
        self.0.extract_if(|(pid, start_ticks), _| !procfs::is_alive(*pid, *start_ticks)).count() > 0
    }
}

impl ProcessRegistry {
    /// Replaces the hold of a helper. Returns whether that has changed the runs that are held.
    pub(crate) fn hold(&mut self, helper: &Process, processes: &[Process]) -> bool {
        let pids: HashSet<u32> = processes.iter().map(|process| process.pid).collect();
        let runs: HashSet<RunMark> = pids.iter().filter_map(|pid| self.run_of(*pid)).collect();
        let earlier =
            self.holds.0.insert((helper.pid, helper.start_ticks), Hold { pids, runs: runs.clone() });
        earlier.is_none_or(|earlier| earlier.runs != runs)
    }
}
