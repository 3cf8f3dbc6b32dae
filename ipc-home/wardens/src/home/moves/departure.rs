//! Takes the processes that leave home together from running, through frozen and captured, to deputies.

use std::sync::Arc;

use ipc_home::confinement::ConfinementPolicy;
use machine::pid::LocalPid;
use machine::reason::{Reason, ReasonCode};
use migration::leave::capture::{InjectionMethod, capture};
use migration::leave::deputize::turn_into_deputy;
use migration::leave::freeze::FrozenProcess;
use migration::process::call_site::RecoveryArea;
use migration::process::reserved_region::ReservedRegion;
use migration::travel::home_shared;
use migration::travel::image::{Backing, FamilyImage, Layout, ProcessImage};
use migration::travel::layout::{self, InspectedAt};
use migration::travel::pages::DirtyCriterion;
use migration::travel::tracking::SharedWriteHistory;
use migration::travel::uffd_events::UffdEvents;

use super::transfers::Transfers;
use crate::bulk::{FinalRoundSummary, PendingReply, Source};
use crate::control::Sharing;
use crate::home::family::claims::{AloneMark, MigrationLocks};
use crate::home::family::{Family, thaw};
use crate::home::{CallStreams, MoveError, MoveResult};
use crate::{describe, failpoints};

/// The state of a migration whose source is home.
#[derive(Default)]
pub(in crate::home) struct Departure {
    /// How the agent wants the process to leave.
    sharing: Sharing,
    processes: Vec<DepartingProcess>,
    migration_locks: MigrationLocks,
    alone_mark: Option<AloneMark>,
    /// The restrictions that will apply to the program's calls at home, if it is confined.
    confinement: Option<ConfinementPolicy>,
}

/// A process that is leaving home.
struct DepartingProcess {
    pid: LocalPid,
    /// Space in the process for the code that homing injects, once it has been found.
    recovery_area: Option<RecoveryArea>,
    frozen: Option<FrozenProcess>,
    image: Option<ProcessImage>,
}

impl Departure {
    pub(crate) fn new(sharing: Sharing) -> Departure {
        Departure { sharing, ..Departure::default() }
    }

    /// Locks the processes against migration by another warden, and chooses the address range that homing reserves in
    /// every process of the family.
    pub(super) fn lock_and_reserve_region(&mut self, family: &mut Family) -> MoveResult {
        let pid = family.context.pid;
        family.alone_mark = None;
        family.memory_sharers = family.find_departing(self.sharing)?;
        if family.memory_sharers.is_alone() {
            self.alone_mark = Some(AloneMark::for_process(pid)?);
            family.alone_mark = Some(AloneMark::for_tracees(pid)?);
        }
        self.migration_locks.lock(&family.memory_sharers.pids)?;
        let mut occupied = Layout::default();
        for pid in &family.memory_sharers.pids {
            let layout = read_movable_layout(*pid, &InspectedAt::Home);
            if layout.is_err() && family.context.is_exiting_memory_sharer(*pid) {
                continue;
            }
            let mut layout = layout?;
            occupied.vmas.append(&mut layout.vmas);
            occupied.special_vmas.append(&mut layout.special_vmas);
        }
        family.reserved_region =
            Some(ReservedRegion::find(&occupied).ok_or(MoveError::NoSpaceForReservedRegion)?);
        Ok(())
    }

    /// Starts tracking the writes of the running processes, and returns them as sources for pre-copy.
    pub(crate) async fn start_write_tracking(&mut self, family: &Family) -> MoveResult<Vec<Source>> {
        let (site, mut sources) = (InspectedAt::HomeWriteTracked(family.memory_sharers.plan()), Vec::new());
        for pid in family.memory_sharers.pids.clone() {
            // Yield, because this thread also serves the connections.
            tokio::task::yield_now().await;
            let tracked = family.track_writes(pid);
            if tracked.is_err() && family.context.is_exiting_memory_sharer(pid) {
                continue;
            }
            let (tracker, area) = tracked?.map_or((None, None), |(reports, area)| (reports, Some(area)));
            let source = memory_source(pid, &site, area.as_ref(), tracker);
            sources.push(Source { reader_uid: family.reader_uid(), ..source });
            self.processes.push(DepartingProcess { pid, recovery_area: area, frozen: None, image: None });
        }
        Ok(sources)
    }

    /// Freezes all processes, or none.
    pub(crate) fn freeze(&mut self, family: &mut Family) -> MoveResult {
        family.lease_mapped_files()?;
        self.freeze_all(family).inspect_err(|_| self.thaw())
    }

    /// Freezes the processes one at a time, including any that they start in the meantime.
    fn freeze_all(&mut self, family: &mut Family) -> MoveResult {
        let processes = &mut self.processes;
        loop {
            // A process that has joined the group since the start may be leaving alone.
            self.migration_locks.lock(&family.memory_sharers.pids)?;
            for pid in &family.memory_sharers.pids {
                let index = processes.iter().position(|process| process.pid == *pid);
                if index.is_some_and(|index| processes[index].frozen.is_some()) {
                    continue;
                }
                let area = index.and_then(|index| processes.remove(index).recovery_area);
                match family.freeze_process(*pid, area) {
                    Ok((frozen, area)) => {
                        let (frozen, recovery_area) = (Some(frozen), Some(area));
                        processes.push(DepartingProcess { pid: *pid, frozen, recovery_area, image: None });
                    }
                    Err(_) if family.context.is_exiting_memory_sharer(*pid) => {}
                    Err(error) => return Err(family.context.name_process_in_error(*pid, error)),
                }
            }
            if !family.memory_sharers.add_new_members()? {
                // The family's first process must come first in the list.
                processes.sort_by_key(|process| (process.pid != family.context.pid, process.pid));
                family.memory_sharers.pids = processes.iter().map(|process| process.pid).collect();
                return check_shared_memory_users(family);
            }
        }
    }

    /// Captures the frozen processes and starts sending their remaining memory.
    pub(crate) fn capture(
        &mut self,
        family: &mut Family,
        transfers: &mut Transfers,
        transfer: u64,
    ) -> MoveResult<PendingReply<FinalRoundSummary>> {
        family.lease_mapped_files()?;
        let reserved = family.reserved_region.ok_or(MoveError::NoReservedRegion)?;
        transfers.ensure_thread()?.begin_final_round(transfer);
        let (site, mut memory) = (InspectedAt::HomeWriteTracked(family.memory_sharers.plan()), Vec::new());
        for DepartingProcess { pid, recovery_area: area, .. } in &self.processes {
            let layout = read_movable_layout(*pid, &site)?;
            if layout.vmas.iter().any(|vma| reserved.overlaps(vma.start..vma.end)) {
                return Err(MoveError::ReservedRegionOccupied);
            }
            family.shared_memory().open_mapped_objects(*pid, &layout)?;
            memory.push((memory_source(*pid, &site, area.as_ref(), None), layout));
        }
        family.block_shm_opens()?;
        family.reserve_shm_space()?;
        let layouts: Vec<Layout> = memory.iter().map(|(_, layout)| layout.clone()).collect();

        // The pages thread reads memory while this one reads registers.
        let final_pass = transfers.ensure_thread()?.send_final_round(transfer, memory);
        family.record_cpu_level()?;
        family.record_kinship();
        for (process, layout) in self.processes.iter_mut().zip(layouts) {
            let stopped = process.frozen.as_mut().zip(process.recovery_area.as_ref());
            let (frozen, area) = stopped.ok_or(MoveError::NotFrozen)?;
            let image = capture(frozen, layout, InjectionMethod::Recoverable(area), &family.waiter)?;
            family.check_cpu_level(&image)?;
            home_shared::check_image(&image)?;
            process.image = Some(image);
        }
        self.confinement = family.context.confinement()?;
        if self.confinement.is_some() && family.memory_sharers.is_alone() {
            return Err(MoveError::ConfinedCannotLeaveAlone);
        }
        Ok(final_pass)
    }

    /// Returns the image of the processes that have been captured.
    pub(crate) fn image(&self) -> FamilyImage {
        FamilyImage { processes: self.processes.iter().filter_map(|process| process.image.clone()).collect() }
    }

    /// Resumes frozen processes and removes the injected code.
    pub(crate) fn thaw(&mut self) {
        for DepartingProcess { frozen, recovery_area: area, .. } in std::mem::take(&mut self.processes) {
            if let (Some(frozen), Some(area)) = (frozen, area) {
                // The page stays a private copy until a later migration drops it.
                let _ = area.erase();
                thaw(frozen);
            }
        }
    }

    /// Turns the processes into deputies once their bodies run at the guest. They drop their memory and execute the
    /// bodies' calls. If that fails, they are killed.
    pub(crate) fn become_deputies(&mut self, family: &mut Family) -> MoveResult {
        let pids: Vec<LocalPid> = self.processes.iter().map(|process| process.pid).collect();
        // A deputy dies with this warden, so the records must exist first.
        family.mark_jobs(&pids);
        let mut vmas =
            self.processes.iter().flat_map(|process| &process.image).flat_map(|image| &image.layout.vmas);
        if vmas.any(|vma| vma.backing == Backing::HomeShared) {
            family.record_sharers(&pids);
        }
        self.try_become_deputies(family).inspect_err(|error| {
            let reason = describe(error);
            tracing::error!(reason, "cannot turn the process at home into a deputy; terminating its family");
            family.kill_failed_deputies(&pids, error);
        })
    }

    fn try_become_deputies(&mut self, family: &mut Family) -> MoveResult {
        let processes = std::mem::take(&mut self.processes);
        let reserved_region = family.reserved_region.ok_or(MoveError::NoReservedRegion)?;
        failpoints::check_last_step("deputize")?;
        let mut deputy = family.new_deputy(reserved_region);
        let adopt = |DepartingProcess { frozen, image, recovery_area: area, .. }| -> MoveResult {
            let ((frozen, image), area) = frozen.zip(image).zip(area).ok_or(MoveError::NotCaptured)?;
            let shadows = turn_into_deputy(frozen, &image, Some(&area), reserved_region, &family.waiter)?;
            Ok(deputy.adopt_process(&image, shadows)?)
        };
        processes.into_iter().try_for_each(adopt).inspect_err(|_| deputy.shared_memory().release_space())?;
        if let Some(policy) = self.confinement.take() {
            deputy.policy.confine(policy);
        }
        family.deputy = Some(deputy);
        family.update_sharer_record();
        Ok(())
    }
}

/// Discards the state of an aborted departure.
pub(in crate::home) fn discard(transfers: &Transfers, family: &mut Family, calls: &mut CallStreams) {
    transfers.stop_sending();
    family.abort_departure();
    calls.clear_deferred();
}

/// Checks that the family's shared memory and the processes that map it can leave home. The set of those processes is
/// only final once all of them are frozen.
fn check_shared_memory_users(family: &Family) -> MoveResult {
    if !family.memory_sharers.shares_memory() {
        return Ok(());
    }
    let shared = |text| ReasonCode::SharedMemory.because(text);
    let mut reasons: Vec<_> = family.memory_sharers.obstacles().into_iter().map(shared).collect();
    for pid in &family.memory_sharers.pids {
        for reason in family.context.obstacles_to_joining_family(*pid)? {
            reasons.push(family.context.name_process_in_obstacle(*pid, shared(reason)));
        }
    }
    reasons.into_iter().next().map_or(Ok(()), |reason| Err(MoveError::Obstacle(reason)))
}

fn read_movable_layout(pid: LocalPid, side: &InspectedAt) -> MoveResult<Layout> {
    require_movable(layout::read(pid, side)?)
}

/// Returns a layout unless it has an obstacle.
pub(in crate::home) fn require_movable((layout, obstacles): (Layout, Vec<Reason>)) -> MoveResult<Layout> {
    obstacles.into_iter().next().map_or(Ok(layout), |obstacle| Err(MoveError::UnmovableMapping(obstacle)))
}

/// Describes a process at home for the thread that sends its memory.
fn memory_source(
    pid: LocalPid,
    site: &InspectedAt,
    area: Option<&RecoveryArea>,
    uffd_events: Option<UffdEvents>,
) -> Source {
    Source {
        pid: pid.to_home_pid_at_home(),
        local_pid: pid,
        site: site.clone(),
        dirty_criterion: DirtyCriterion::CopyOnWrite,
        uffd_events: uffd_events.map(Arc::new),
        write_history: SharedWriteHistory::default(),
        excluded_pages: area.map_or_else(Vec::new, |area| area.dirtied_pages().collect()),
        reader_uid: None,
    }
}
