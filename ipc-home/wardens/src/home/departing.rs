//! Freezes and resumes the processes that leave home together.

use migration::leave::freeze::FrozenProcess;
use migration::leave::{sharers, watch};
use migration::process::call_site::RecoveryArea;
use migration::travel::image::ProcessImage;
use migration::travel::precopy::BYTES_MIN;
use migration::travel::uffd_events::UffdEvents;

use super::HomeWarden;
use super::footprint::Footprint;
use super::recall::spawn_deadline_helper;
use crate::common::describe;

/// The processes that leave home together because they share memory.
#[derive(Default)]
pub(super) struct DepartingProcesses(pub(super) Vec<DepartingProcess>);

/// A process that is leaving home.
#[derive(Default)]
pub(super) struct DepartingProcess {
    pub(super) pid: u32,
    /// Space for injected code, once it has been found.
    pub(super) area: Option<RecoveryArea>,
    pub(super) frozen: Option<FrozenProcess>,
    pub(super) image: Option<ProcessImage>,
}

impl HomeWarden {
    /// Freezes the processes one at a time, including any that they start in the meantime.
    pub(super) fn stop_all(
        &mut self,
        DepartingProcesses(processes): &mut DepartingProcesses,
    ) -> Result<(), String> {
        loop {
            for pid in &self.sharers.pids {
                let index = processes.iter().position(|process| process.pid == *pid);
                if index.is_some_and(|index| processes[index].frozen.is_some()) {
                    continue;
                }
                let area = index.and_then(|index| processes.remove(index).area);
                match self.stop_at_home(*pid, area) {
                    Ok((frozen, area)) => {
                        let (frozen, area) = (Some(frozen), Some(area));
                        processes.push(DepartingProcess { pid: *pid, frozen, area, image: None });
                    }
                    Err(_) if self.is_exiting_sharer(*pid) => {}
                    Err(reason) => return Err(self.sharer_reason(*pid, &reason)),
                }
            }
            if !self.sharers.add_new_members().map_err(describe)? {
                // The family's first process must come first in the list.
                processes.sort_by_key(|process| (process.pid != self.pid, process.pid));
                self.sharers.pids = processes.iter().map(|process| process.pid).collect();
                return self.check_sharers();
            }
        }
    }

    /// Checks the shared memory and its users, which are only final once all processes are frozen.
    fn check_sharers(&self) -> Result<(), String> {
        if !self.sharers.shares_memory() {
            return Ok(());
        }
        let mut reasons = self.sharers.obstacles();
        for pid in &self.sharers.pids {
            let differences = self.differences(*pid).map_err(describe)?;
            reasons.extend(differences.iter().map(|reason| self.sharer_reason(*pid, reason)));
        }
        reasons.into_iter().next().map_or(Ok(()), Err)
    }

    /// Returns whether a process other than the first is exiting. The others then migrate without it.
    pub(super) fn is_exiting_sharer(&self, pid: u32) -> bool {
        pid != self.pid && sharers::is_exiting(pid)
    }

    /// Freezes a process at home, and finds space for injected code unless `area` is given.
    pub(super) fn stop_at_home(
        &self,
        pid: u32,
        area: Option<RecoveryArea>,
    ) -> Result<(FrozenProcess, RecoveryArea), String> {
        let frozen = FrozenProcess::new(pid, &self.waiter).map_err(describe)?;
        let area = self
            .check_frozen(&frozen)
            .and_then(|()| area.map_or_else(|| RecoveryArea::find_unused(&frozen), Ok).map_err(describe));
        match area {
            Ok(area) => Ok((frozen, area)),
            Err(reason) => {
                thaw(frozen);
                Err(reason)
            }
        }
    }

    /// Starts tracking a process's writes, if it has enough memory to justify stopping it for a millisecond.
    pub(super) fn track_writes(
        &self,
        pid: u32,
    ) -> Result<Option<(Option<UffdEvents>, RecoveryArea)>, String> {
        if Footprint::read(pid).map_err(describe)?.private_bytes < TRACKED_BYTES_MIN {
            return Ok(None);
        }
        let (mut frozen, area) = self.stop_at_home(pid, None)?;
        let tracker = watch::start_write_tracking(&mut frozen, &area, &self.waiter).map_err(describe);
        // Some kernels let only the tracer write to program text.
        let erased = area.erase();
        thaw(frozen);
        erased.map_err(describe)?;
        Ok(Some((tracker?, area)))
    }
}

/// Resumes frozen processes and removes the injected code.
pub(super) fn thaw_all(DepartingProcesses(processes): DepartingProcesses) {
    for DepartingProcess { frozen, area, .. } in processes {
        if let (Some(frozen), Some(area)) = (frozen, area) {
            // The page stays a private copy until a later migration drops it.
            let _ = area.erase();
            thaw(frozen);
        }
    }
}

/// Resumes a program at home. Its waiting calls keep their deadlines.
pub(super) fn thaw(frozen: FrozenProcess) {
    spawn_deadline_helper(&frozen.thaw_with_waits());
}

/// Below this size, sending all memory is faster than tracking it.
const TRACKED_BYTES_MIN: u64 = 4 * BYTES_MIN;
