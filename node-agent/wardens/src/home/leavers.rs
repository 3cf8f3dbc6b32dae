//! The processes that leave home together: stopped one after the other, and let go again.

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

/// What there is of the programs that leave home together: all who see each other's memory.
#[derive(Default)]
pub(super) struct Leaving(pub(super) Vec<Leaver>);

/// One of them.
#[derive(Default)]
pub(super) struct Leaver {
    pub(super) pid: u32,
    /// Room for injected code, once it was found.
    pub(super) area: Option<HealingArea>,
    pub(super) frozen: Option<Frozen>,
    pub(super) image: Option<ProcessImage>,
}

impl HomeWarden {
    /// Stops one after the other, and whoever they have started meanwhile.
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
                // The first process of a family comes first.
                leavers.sort_by_key(|leaver| (leaver.pid != self.pid, leaver.pid));
                self.sharers.pids = leavers.iter().map(|leaver| leaver.pid).collect();
                return self.check_sharers();
            }
        }
    }

    /// Who and what they share with is final only now that all stand still.
    fn check_sharers(&self) -> Result<(), String> {
        if !self.sharers.shares_memory() {
            return Ok(());
        }
        self.guests.at(self.residence().destination()).ok_or("the program is at home")?.check_sharing()?;
        let mut reasons = self.sharers.obstacles();
        for pid in &self.sharers.pids {
            let differences = self.differences(*pid).map_err(describe)?;
            reasons.extend(differences.iter().map(|reason| self.of_sharer(*pid, reason)));
        }
        reasons.into_iter().next().map_or(Ok(()), Err)
    }

    /// Whether a process that was to come along is ending: the others go without it.
    pub(super) fn has_dropped_out(&self, pid: u32) -> bool {
        pid != self.pid && sharers::is_ending(pid)
    }

    /// Stops a program where it is and finds room for injected code, unless that was found before.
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

    /// Has a program's writes tracked, if it has enough memory to make that worth a stop of a millisecond.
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

/// They run on as if nothing had been.
pub(super) fn go_on(Leaving(leavers): Leaving) {
    for Leaver { frozen, area, .. } in leavers {
        if let (Some(frozen), Some(area)) = (frozen, area) {
            // The page stays a private copy until a later move drops it.
            let _ = area.erase();
            thaw(frozen);
        }
    }
}

/// Resumes a program at home. Its waiting calls keep their deadlines.
pub(super) fn thaw(frozen: Frozen) {
    end_in_time(&frozen.thaw_with_waits());
}

/// Below this the whole memory goes faster than it is tracked.
const TRACKED_BYTES_MIN: u64 = 4 * BYTES_MIN;
