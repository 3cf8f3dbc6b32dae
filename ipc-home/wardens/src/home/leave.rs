//! The steps by which a program migrates away from home.

use std::rc::Rc;
use std::sync::Arc;

use handoff::Digest;
use ipc_home::deputy::{Deputy, Leases};
use machine::sys::signal;
use migration::cpu::{Level, linker};
use migration::leave::capture::{Injection, capture};
use migration::leave::deputize::deputize;
use migration::leave::sharers::Sharers;
use migration::process::call_site::RecoveryArea;
use migration::process::reserved_region::ReservedRegion;
use migration::travel::image::{FamilyImage, Layout, ProcessImage};
use migration::travel::layout::{self, Side};
use migration::travel::pages::DirtyCriterion;
use migration::travel::tracking::SharedWriteHistory;
use migration::travel::uffd_events::UffdEvents;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::departing::{DepartingProcess, DepartingProcesses, thaw_all};
use super::peer::COPY_TIMEOUT;
use super::{HomeWarden, claims};
use crate::bulk::{FinalPass, Source};
use crate::common::describe;

impl HomeWarden {
    /// Chooses the address range that homing reserves in every process of the family.
    pub(super) fn choose_reserved_region(&mut self) -> Result<(), String> {
        self.sharers = Sharers::for_process(self.pid).map_err(describe)?;
        self.current_move()?.claims = claims::take(&self.sharers.pids).map_err(|busy| busy.to_string())?;
        let mut occupied = Layout::default();
        for pid in &self.sharers.pids {
            let layout = movable_layout(*pid, &Side::Home);
            if layout.is_err() && self.is_exiting_sharer(*pid) {
                continue;
            }
            let mut layout = layout?;
            occupied.vmas.append(&mut layout.vmas);
            occupied.special.append(&mut layout.special);
        }
        self.reserved_region = Some(
            ReservedRegion::find(&occupied).ok_or("no free address range for homing's reserved region")?,
        );
        Ok(())
    }

    /// Pre-copies memory while the processes run.
    pub(super) async fn precopy_from_home(&mut self) -> Result<(), String> {
        let moving = self.current_move()?;
        let (pages, transfer) =
            (moving.pages.ok_or("the destination node has not been prepared")?, moving.transfer);
        let next =
            self.guests.at(self.placement().destination()).ok_or("the migration has no destination guest")?;
        let (pages, key) = (next.reachable_address(pages), next.accept.key);
        let dialled = self.bulk()?.dial(pages, key);
        self.wait_for_bulk(dialled).await?;
        let (mut processes, mut sources) = (Vec::new(), Vec::new());
        for pid in self.sharers.pids.clone() {
            // Yield, because this thread also serves the connections.
            tokio::task::yield_now().await;
            let tracked = self.track_writes(pid);
            if tracked.is_err() && self.is_exiting_sharer(pid) {
                continue;
            }
            let (tracker, area) = tracked?.map_or((None, None), |(reports, area)| (reports, Some(area)));
            sources.push(Source { reader_uid: self.reader_uid(), ..source(pid, area.as_ref(), tracker) });
            processes.push(DepartingProcess { pid, area, ..DepartingProcess::default() });
        }
        let copied = self.bulk()?.copy(transfer, sources);
        let sent = timeout(COPY_TIMEOUT, self.wait_for_bulk(copied)).await;
        let sent = sent.map_err(|_| {
            format!(
                "the network is too slow: copying memory did not finish within {} min",
                COPY_TIMEOUT.as_secs() / 60
            )
        })??;
        let moving = self.current_move()?;
        moving.sent += sent;
        moving.departing = DepartingProcesses(processes);
        self.check_downtime()
    }

    pub(super) fn stop_programs(&mut self) -> Result<(), String> {
        self.lease_mapped_files()?;
        let mut leaving = std::mem::take(&mut self.current_move()?.departing);
        let stopped = self.stop_all(&mut leaving);
        if stopped.is_err() {
            thaw_all(std::mem::take(&mut leaving));
        }
        self.current_move()?.departing = leaving;
        stopped
    }

    /// Captures the processes and sends their remaining memory. Returns the digest of the image and the memory.
    pub(super) async fn capture_and_send(&mut self) -> Result<Digest, String> {
        let mut leaving = std::mem::take(&mut self.current_move()?.departing);
        let captured = self.capture_programs(&mut leaving);
        let moving = self.current_move()?;
        let images = leaving.0.iter().filter_map(|process| process.image.clone());
        moving.family = FamilyImage { processes: images.collect() };
        moving.departing = leaving;
        self.rseq_bytes = moving.family.threads().map(|thread| thread.rseq.size).max().unwrap_or(0);
        let (sent, memory_digest) = self.wait_for_bulk(captured?).await?;
        let moving = self.current_move()?;
        moving.sent += sent;
        memory_digest.finish_with(&moving.family).map(Digest).map_err(describe)
    }

    fn capture_programs(
        &mut self,
        DepartingProcesses(processes): &mut DepartingProcesses,
    ) -> Result<oneshot::Receiver<Result<FinalPass, crate::bulk::TransferError>>, String> {
        self.lease_mapped_files()?;
        let reserved =
            self.reserved_region.ok_or("homing's reserved address range has not been chosen")?.range();
        let mut memory = Vec::new();
        for DepartingProcess { pid, area, .. } in &*processes {
            let layout = movable_layout(*pid, &Side::HomeTracked)?;
            if layout.vmas.iter().any(|vma| vma.start < reserved.end && reserved.start < vma.end) {
                return Err(
                    "the program has just mapped memory in homing's reserved address range; try again"
                        .to_owned(),
                );
            }
            linker::enlarge_save_area(*pid).map_err(describe)?;
            self.shared.open_mapped(*pid, &layout).map_err(describe)?;
            memory.push((source(*pid, area.as_ref(), None), layout));
        }
        let is_confined = !self.accepts_recall();
        self.shared
            .protect_all(self.pid, &mut self.leases, is_confined)
            .map_err(|reason| reason.to_string())?;
        self.watch_shared_opens();
        if self.shared.has_files() {
            // From here on, any process that opens the shared memory blocks.
            let has_grown = self.sharers.add_new_members().map_err(describe)?;
            if has_grown || !self.sharers.obstacles().is_empty() {
                return Err(
                    "another process has just opened the program's shared memory; try again".to_owned()
                );
            }
        }
        let layouts: Vec<Layout> = memory.iter().map(|(_, layout)| layout.clone()).collect();
        let transfer = self.current_move()?.transfer;
        // The pages thread reads memory while this one reads registers.
        let final_pass = self.bulk()?.send_final(transfer, memory);
        self.level = common_level(&self.sharers.pids).map_err(describe)?;
        for (process, layout) in processes.iter_mut().zip(layouts) {
            let stopped = process.frozen.as_mut().zip(process.area.as_ref());
            let (frozen, area) = stopped.ok_or("cannot capture the program because it is not frozen")?;
            let image =
                capture(frozen, layout, Injection::Recoverable(area), &self.waiter).map_err(describe)?;
            self.check_level(&image)?;
            process.image = Some(image);
        }
        self.bounds = self.bounds_at_home().map_err(describe)?;
        Ok(final_pass)
    }

    /// Resumes the processes at home and discards all state of the aborted migration.
    pub(super) fn resume_at_home(&mut self) {
        if let Ok(moving) = self.current_move() {
            thaw_all(std::mem::take(&mut moving.departing));
        }
        self.clear_migration_state();
    }

    pub(super) fn clear_migration_state(&mut self) {
        if let Some(bulk) = &self.bulk {
            bulk.stop();
        }
        self.reserved_region = None;
        self.leases = Leases::default();
        (self.shared, self.open_watcher) = Default::default();
        self.clear_deferred();
    }

    /// Turns the processes at home into deputies once their bodies run at the guest. They drop their memory and execute
    /// the bodies' calls.
    pub(super) fn become_deputies(&mut self) -> Result<(), String> {
        let DepartingProcesses(processes) = std::mem::take(&mut self.current_move()?.departing);
        let pids: Vec<u32> = processes.iter().map(|process| process.pid).collect();
        if let Err(reason) = self.deputize(processes) {
            tracing::error!(reason, "cannot turn the process at home into a deputy; terminating its family");
            // The processes here can no longer run the program, and the bodies cannot continue without deputies.
            for pid in pids {
                // The process may have exited already.
                let _ = signal::kill(pid, libc::SIGKILL);
            }
            if let Some(number) = self.current_guest().map(|guest| guest.number) {
                self.dismiss(number, self.placement().highest_issued());
            }
            return Err(reason);
        }
        self.shared().free();
        // A process may already be blocked opening the shared memory.
        self.on_shared_open();
        // Stop tracking only now: the kernel drops tracking at once for memory that was moved aside, but needs 14 ms
        // per 256 MiB otherwise.
        self.bulk()?.stop_tracking();
        Ok(())
    }

    /// Checks that a process uses no registers beyond the CPU level it was started with. Code that queries CPUID itself
    /// can exceed that level.
    pub(super) fn check_level(&self, image: &ProcessImage) -> Result<(), String> {
        let Some(level) = self.level else { return Ok(()) };
        if image.threads.iter().any(|thread| level.is_exceeded(&thread.xstate)) {
            return Err(format!(
                "it was started for {}, but is currently using CPU features beyond that level",
                level.name()
            ));
        }
        Ok(())
    }

    fn deputize(&mut self, processes: Vec<DepartingProcess>) -> Result<(), String> {
        let reserved_region =
            self.reserved_region.ok_or("homing's reserved address range has not been chosen")?;
        let (shared, leases) = (std::mem::take(&mut self.shared), std::mem::take(&mut self.leases));
        let mut deputy = Deputy::new(reserved_region, Rc::clone(&self.waiter), shared, leases);
        for DepartingProcess { frozen, image, area, .. } in processes {
            let all = frozen.zip(image).zip(area);
            let ((frozen, image), area) = all.ok_or("the program has not been captured")?;
            let shadows = deputize(frozen, &image, &area, reserved_region, &self.waiter).map_err(describe)?;
            deputy.adopt(&image, shadows).map_err(describe)?;
        }
        if let Some(bounds) = self.bounds.take() {
            deputy.confine(bounds);
        }
        self.deputy = Some(deputy);
        Ok(())
    }
}

fn movable_layout(pid: u32, side: &Side) -> Result<Layout, String> {
    let (layout, obstacles) = layout::read(pid, side).map_err(describe)?;
    obstacles.first().map_or(Ok(layout), |obstacle| Err(obstacle.to_string()))
}

/// Returns the CPU level that the processes were started with, if it is the same for all.
pub(super) fn common_level(pids: &[u32]) -> std::io::Result<Option<Level>> {
    let mut levels = pids.iter().map(|pid| Level::for_process(*pid));
    let first = levels.next().transpose()?.flatten();
    for level in levels {
        if level? != first {
            return Ok(None);
        }
    }
    Ok(first)
}

/// Describes a process at home for the pages thread.
pub(super) fn source(pid: u32, area: Option<&RecoveryArea>, reports: Option<UffdEvents>) -> Source {
    Source {
        pid,
        host_pid: pid,
        side: Side::HomeTracked,
        changed: DirtyCriterion::Copied,
        reports: reports.map(Arc::new),
        written: SharedWriteHistory::default(),
        excluded_pages: area.map_or_else(Vec::new, |area| area.pages().collect()),
        reader_uid: None,
    }
}
