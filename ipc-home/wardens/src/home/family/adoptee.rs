//! Checks, freezes and captures a process that is to join a family that is away.

use machine::pid::LocalPid;
use machine::procfs;
use machine::reason::ReasonCode;
use machine::sys::wait;
use migration::leave::capture::{InjectionMethod, capture};
use migration::leave::clone_vm::is_alone_in_memory;
use migration::leave::freeze::FrozenProcess;
use migration::process::call_site::RecoveryArea;
use migration::process::tracee::Running;
use migration::travel::image::Backing;
use migration::travel::layout::{self, InspectedAt};
use migration::travel::program::ProgramImage;

use super::Family;
use super::kinship::Kinship;
use super::mapped_files::mapped_file_obstacle;
use super::switches::Switches;
use crate::confined;
use crate::cooldown::ActiveCooldown;
use crate::home::error::MoveError;
use crate::home::moves::departure::require_movable;

impl Family {
    /// Records what later processes must have in common with the frozen one that is leaving home.
    pub(in crate::home) fn record_kinship(&mut self) {
        let is_eligible = self.was_moved_automatically && self.memory_sharers.pids == [self.context.pid];
        self.kinship = is_eligible.then(|| Kinship::read(self.context.pid)).flatten();
    }

    /// Returns whether the family is away, is placed by load balancing alone, and has nothing that must end with its
    /// last process.
    pub(in crate::home) fn may_adopt(&mut self) -> bool {
        self.kinship.is_some()
            && self.was_moved_automatically
            && self.detaches_new_processes
            && self.deputy.is_some()
            && self.may_come_home()
            && !self.is_alone()
            && !self.shared_memory().has_openable_objects()
    }

    /// Checks that a PID is the intended process of the family's user, and that it can be stopped without a wait, during
    /// which the family's calls would not be served. The result is final only once the process is frozen.
    pub(in crate::home) fn check_adoptee(&self, pid: LocalPid, start_ticks: u64) -> Result<(), MoveError> {
        let process =
            procfs::process(pid).filter(|process| process.start_ticks == start_ticks && !process.zombie);
        let process = process.ok_or(MoveError::ProcessExited)?;
        require(self.program_uid.is_some_and(|uid| process.belongs_to(uid)), "it belongs to another user")?;
        require([0, std::process::id()].contains(&process.tracer), "it is traced")?;
        require(procfs::state_letter(&pid.to_string())? != 'D', "it is in an uninterruptible wait")?;
        require(process.thread_count == 1 && procfs::children(pid).is_empty(), "it has threads or children")
    }

    /// Makes the checks of a departure that [`Family::freeze_process`] leaves out, and captures the process.
    pub(in crate::home) fn capture_adoptee(
        &mut self,
        frozen: &mut FrozenProcess,
        area: &RecoveryArea,
    ) -> Result<ProgramImage, MoveError> {
        let (pid, wardens) = (frozen.pid, self.context.wardens_dir());
        let is_kin = self.kinship.is_some() && Kinship::read(pid) == self.kinship;
        require(is_kin, "its run, credentials, namespaces, priority or CPU level differ from the family's")?;
        require(
            Switches::read([pid]).includes(self.switches),
            "it has turned off the file cache or recovery",
        )?;
        require(confined::policy_of(wardens, pid.get())?.is_none(), "it is confined")?;
        require(ActiveCooldown::of_process(wardens, pid).is_none(), "it has just come home")?;

        let layout = require_movable(layout::read(pid, &InspectedAt::Home)?)?;
        let is_private = |backing| matches!(backing, Backing::Anonymous | Backing::Stack | Backing::HomeFile);
        require(layout.vmas.iter().all(|vma| is_private(vma.backing)), "it has shared memory")?;
        let reserved = self.reserved_region.ok_or(MoveError::NoReservedRegion)?;
        if layout.vmas.iter().any(|vma| reserved.overlaps(vma.start..vma.end)) {
            return Err(MoveError::ReservedRegionOccupied);
        }
        mapped_file_obstacle(pid)?
            .map_or(Ok(()), |text| Err(MoveError::Obstacle(ReasonCode::Mapping.because(text))))?;
        self.file_leases().monitor_mappings(pid, &Default::default())??;
        self.file_leases().monitor_private_mappings(pid)?;

        let captured = capture(frozen, layout, InjectionMethod::Recoverable(area), &self.waiter)
            .and_then(|image| Ok((image, is_alone_in_memory(frozen, area, &self.waiter)?)));
        // After a failed injection the thread is no longer listed, and needs the code to recover.
        if !frozen.threads.is_empty() {
            area.erase()?;
        }
        let (image, is_alone) = captured?;
        require(is_alone, "it shares its address space")?;
        self.check_cpu_level(&image)?;
        self.rseq_bytes = image.threads.iter().map(|thread| thread.rseq.size).fold(self.rseq_bytes, u32::max);
        Ok(ProgramImage::read(pid, image, area.dirtied_pages().collect())?)
    }

    /// Detaches from a process that a failed freeze or capture has left traced, as soon as it stops. After a failed
    /// departure the warden's exit does that, but this warden goes on.
    pub(in crate::home) fn release_if_traced(&mut self, pid: LocalPid) {
        if procfs::tracer(pid) != Some(LocalPid::own()) {
            return;
        }
        let task = Running::attached(pid);
        // This fails only if the process has died.
        let _ = task.interrupt();
        let is_released = match wait::poll_task(pid) {
            Ok(Some(event)) => release_stray(pid, event),
            _ => task.stopped().detach(0).is_ok(),
        };
        if !is_released {
            self.strays.insert(pid);
        }
    }
}

/// Detaches from a process outside the family that has reported this event. Returns whether it is no longer traced.
pub(super) fn release_stray(pid: LocalPid, event: wait::Event) -> bool {
    let signal = if let wait::Event::Signal(signal) = event { signal } else { 0 };
    event.is_terminated() || Running::attached(pid).stopped().detach(signal).is_ok()
}

fn require(condition: bool, obstacle: &str) -> Result<(), MoveError> {
    if condition { Ok(()) } else { Err(MoveError::Obstacle(ReasonCode::Other.because(obstacle))) }
}
