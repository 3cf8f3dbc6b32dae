//! Freezes and resumes the processes that leave home together.

use migration::leave::freeze::Frozen;
use migration::leave::{sharers, watch};
use migration::process::landing::HealingArea;
use migration::travel::image::ProcessImage;
use migration::travel::precopy::BYTES_MIN;
use migration::travel::reports::Reports;

use super::HomeWarden;
use super::footprint::Footprint;
use super::recall::end_in_time;
use crate::common::describe;

/// The processes that leave home together because they share memory.
#[derive(Default)]
pub(super) struct Leaving(pub(super) Vec<Leaver>);

/// A process that is leaving home.
#[derive(Default)]
pub(super) struct Leaver {
    pub(super) pid: u32,
    /// Space for injected code, once it has been found.
    pub(super) area: Option<HealingArea>,
    pub(super) frozen: Option<Frozen>,
    pub(super) image: Option<ProcessImage>,
}

impl HomeWarden {
    /// Freezes the processes one at a time, including any that they start in the meantime.
    pub(super) fn stop_all(&mut self, Leaving(leavers): &mut Leaving) -> Result<(), String> {
        loop {
            for pid in &self.sharers.pids {
                let at = leavers.iter().position(|leaver| leaver.pid == *pid);
                if at.is_some_and(|at| leavers[at].frozen.is_some()) {
                    continue;
                }
                let area = at.and_then(|at| leavers.remove(at).area);
                match self.stop_at_home(*pid, area) {
                    Ok((frozen, area)) => {
                        let (frozen, area) = (Some(frozen), Some(area));
                        leavers.push(Leaver { pid: *pid, frozen, area, image: None });
                    }
                    Err(_) if self.has_dropped_out(*pid) => {}
                    Err(reason) => return Err(self.of_sharer(*pid, &reason)),
                }
            }
            if !self.sharers.have_grown().map_err(describe)? {
                // The family's first process must come first in the list.
                leavers.sort_by_key(|leaver| (leaver.pid != self.pid, leaver.pid));
                self.sharers.pids = leavers.iter().map(|leaver| leaver.pid).collect();
                return self.check_sharers();
            }
        }
    }

    /// Checks the shared memory and its users, which are only final once all processes are frozen.
    fn check_sharers(&self) -> Result<(), String> {
        if !self.sharers.shares_memory() {
            return Ok(());
        }
        self.guests.at(self.residence().destination()).ok_or("the migration has no destination guest")?.check_sharing()?;
        let mut reasons = self.sharers.obstacles();
        for pid in &self.sharers.pids {
            let differences = self.differences(*pid).map_err(describe)?;
            reasons.extend(differences.iter().map(|reason| self.of_sharer(*pid, reason)));
        }
        reasons.into_iter().next().map_or(Ok(()), Err)
    }

    /// Returns whether a process other than the first is exiting. The others then migrate without it.
    pub(super) fn has_dropped_out(&self, pid: u32) -> bool {
        pid != self.pid && sharers::is_ending(pid)
    }

    /// Freezes a process at home, and finds space for injected code unless `area` is given.
    pub(super) fn stop_at_home(
        &self,
        pid: u32,
        area: Option<HealingArea>,
    ) -> Result<(Frozen, HealingArea), String> {
        let frozen = Frozen::new(pid, &self.waiter).map_err(describe)?;
        let area = self
            .check_frozen(&frozen)
            .and_then(|()| area.map_or_else(|| HealingArea::find_unused(&frozen), Ok).map_err(describe));
        match area {
            Ok(area) => Ok((frozen, area)),
            Err(reason) => {
                thaw(frozen);
                Err(reason)
            }
        }
    }

    /// Starts tracking a process's writes, if it has enough memory to justify stopping it for a millisecond.
    pub(super) fn track(&self, pid: u32) -> Result<Option<(Option<Reports>, HealingArea)>, String> {
        if Footprint::of(pid).map_err(describe)?.private_bytes < TRACKED_BYTES_MIN {
            return Ok(None);
        }
        let (mut frozen, area) = self.stop_at_home(pid, None)?;
        let tracker = watch::writes(&mut frozen, &area, &self.waiter).map_err(describe);
        // Some kernels let only the tracer write to program text.
        let erased = area.erase();
        thaw(frozen);
        erased.map_err(describe)?;
        Ok(Some((tracker?, area)))
    }
}

/// Resumes frozen processes and removes the injected code.
pub(super) fn go_on(Leaving(leavers): Leaving) {
    for Leaver { frozen, area, .. } in leavers {
        if let (Some(frozen), Some(area)) = (frozen, area) {
            // The page stays a private copy until a later migration drops it.
            let _ = area.erase();
            thaw(frozen);
        }
    }
}

/// Resumes a program at home. Its waiting calls keep their deadlines.
pub(super) fn thaw(frozen: Frozen) {
    end_in_time(&frozen.thaw_with_waits());
}

/// Below this size, sending all memory is faster than tracking it.
const TRACKED_BYTES_MIN: u64 = 4 * BYTES_MIN;
