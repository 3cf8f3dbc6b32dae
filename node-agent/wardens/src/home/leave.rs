//! The steps by which a program migrates away from home.

use std::rc::Rc;
use std::sync::Arc;

use ipc_home::deputy::{Deputy, Leases};
use migration::cpu::{Level, linker};
use migration::leave::capture::{Access, capture};
use migration::leave::deputize::deputize;
use migration::leave::sharers::Sharers;
use migration::process::foothold::Foothold;
use migration::process::landing::HealingArea;
use migration::sys::signal;
use migration::travel::handoff::Digest;
use migration::travel::image::{FamilyImage, Layout, ProcessImage};
use migration::travel::layout::{self, Side};
use migration::travel::pages::Changed;
use migration::travel::reports::Reports;
use migration::travel::tracking::SharedWritten;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::leavers::{Leaver, Leaving, go_on};
use super::peer::COPY_LIMIT;
use super::{HomeWarden, claims};
use crate::bulk::{Rest, Source};
use crate::common::describe;

impl HomeWarden {
    /// Chooses the address range that homing reserves in every process of the family.
    pub(super) fn choose_foothold(&mut self) -> Result<(), String> {
        self.sharers = Sharers::of(self.pid).map_err(describe)?;
        self.under_way()?.claims = claims::take(&self.sharers.pids).map_err(|busy| busy.to_string())?;
        let mut taken = Layout::default();
        for pid in &self.sharers.pids {
            let layout = movable_layout(*pid, &Side::Home);
            if layout.is_err() && self.has_dropped_out(*pid) {
                continue;
            }
            let mut layout = layout?;
            taken.vmas.append(&mut layout.vmas);
            taken.special.append(&mut layout.special);
        }
        self.foothold = Some(Foothold::find(&taken).ok_or("no free address range for homing's reserved region")?);
        Ok(())
    }

    /// Pre-copies memory while the processes run.
    pub(super) async fn copy_out(&mut self) -> Result<(), String> {
        let moving = self.under_way()?;
        let (pages, transfer) = (moving.pages.ok_or("the destination node has not been prepared")?, moving.transfer);
        let next = self.guests.at(self.residence().destination()).ok_or("the migration has no destination guest")?;
        if self.sharers.shares_memory() {
            next.check_sharing()?;
        }
        let (pages, key) = (next.reach(pages), next.accept.key);
        let dialled = self.bulk()?.dial(pages, key);
        self.sent(dialled).await?;
        let (mut leavers, mut sources) = (Vec::new(), Vec::new());
        for pid in self.sharers.pids.clone() {
            // Yield, because this thread also serves the connections.
            tokio::task::yield_now().await;
            let tracked = self.track(pid);
            if tracked.is_err() && self.has_dropped_out(pid) {
                continue;
            }
            let (tracker, area) = tracked?.map_or((None, None), |(reports, area)| (reports, Some(area)));
            sources.push(Source { reader: self.reader(), ..source(pid, area.as_ref(), tracker) });
            leavers.push(Leaver { pid, area, ..Leaver::default() });
        }
        let copied = self.bulk()?.copy(transfer, sources);
        let sent = timeout(COPY_LIMIT, self.sent(copied)).await;
        let sent = sent.map_err(|_| format!("the network is too slow: copying memory did not finish within {} min", COPY_LIMIT.as_secs() / 60))??;
        let moving = self.under_way()?;
        moving.sent += sent;
        moving.leaving = Leaving(leavers);
        self.is_soon_sent()
    }

    pub(super) fn stop_programs(&mut self) -> Result<(), String> {
        self.keep_files()?;
        let mut leaving = std::mem::take(&mut self.under_way()?.leaving);
        let stopped = self.stop_all(&mut leaving);
        if stopped.is_err() {
            go_on(std::mem::take(&mut leaving));
        }
        self.under_way()?.leaving = leaving;
        stopped
    }

    /// Captures the processes and sends their remaining memory. Returns the digest of the image and the memory.
    pub(super) async fn take_programs_out(&mut self) -> Result<Digest, String> {
        let mut leaving = std::mem::take(&mut self.under_way()?.leaving);
        let taken = self.capture_programs(&mut leaving);
        let moving = self.under_way()?;
        let images = leaving.0.iter().filter_map(|leaver| leaver.image.clone());
        moving.family = FamilyImage { processes: images.collect() };
        moving.leaving = leaving;
        self.rseq_bytes = moving.family.threads().map(|thread| thread.rseq.size).max().unwrap_or(0);
        let (sent, sum) = self.sent(taken?).await?;
        let moving = self.under_way()?;
        moving.sent += sent;
        sum.with(&moving.family).map(Digest).map_err(describe)
    }

    fn capture_programs(
        &mut self,
        Leaving(leavers): &mut Leaving,
    ) -> Result<oneshot::Receiver<Result<Rest, String>>, String> {
        self.keep_files()?;
        let taken = self.foothold.ok_or("homing's reserved address range has not been chosen")?.range();
        let mut memory = Vec::new();
        for Leaver { pid, area, .. } in &*leavers {
            let layout = movable_layout(*pid, &Side::HomeTracked)?;
            if layout.vmas.iter().any(|vma| vma.start < taken.end && taken.start < vma.end) {
                return Err(
                    "the program has just mapped memory in homing's reserved address range; try again".to_owned()
                );
            }
            linker::make_room(*pid).map_err(describe)?;
            self.shared.keep(*pid, &layout).map_err(describe)?;
            memory.push((source(*pid, area.as_ref(), None), layout));
        }
        let is_confined = !self.takes_back();
        self.shared
            .protect_all(self.pid, &mut self.leases, is_confined)
            .map_err(|reason| reason.to_string())?;
        self.hear_of_openings();
        if self.shared.has_files() {
            // From here on, any process that opens the shared memory blocks.
            let has_grown = self.sharers.have_grown().map_err(describe)?;
            if has_grown || !self.sharers.obstacles().is_empty() {
                return Err("another process has just opened the program's shared memory; try again".to_owned());
            }
        }
        let layouts: Vec<Layout> = memory.iter().map(|(_, layout)| layout.clone()).collect();
        let transfer = self.under_way()?.transfer;
        // The pages thread reads memory while this one reads registers.
        let rest = self.bulk()?.rest(transfer, memory);
        self.level = common_level(&self.sharers.pids).map_err(describe)?;
        for (leaver, layout) in leavers.iter_mut().zip(layouts) {
            let standing = leaver.frozen.as_mut().zip(leaver.area.as_ref());
            let (frozen, area) = standing.ok_or("cannot capture the program because it is not frozen")?;
            let image = capture(frozen, layout, Access::Healing(area), &self.waiter).map_err(describe)?;
            self.check_level(&image)?;
            leaver.image = Some(image);
        }
        self.bounds = self.bounds_at_home().map_err(describe)?;
        Ok(rest)
    }

    /// Resumes the processes at home and discards all state of the aborted migration.
    pub(super) fn go_on_at_home(&mut self) {
        if let Ok(moving) = self.under_way() {
            go_on(std::mem::take(&mut moving.leaving));
        }
        self.plain_again();
    }

    pub(super) fn plain_again(&mut self) {
        if let Some(bulk) = &self.bulk {
            bulk.stop();
        }
        self.foothold = None;
        self.leases = Leases::default();
        (self.shared, self.openings) = Default::default();
        self.forget_early();
    }

    /// Turns the processes at home into deputies once their bodies run at the guest. They drop their memory and execute
    /// the bodies' calls.
    pub(super) fn become_deputies(&mut self) -> Result<(), String> {
        let Leaving(leavers) = std::mem::take(&mut self.under_way()?.leaving);
        let pids: Vec<u32> = leavers.iter().map(|leaver| leaver.pid).collect();
        if let Err(reason) = self.deputize(leavers) {
            tracing::error!(reason, "cannot turn the process at home into a deputy; terminating its family");
            // The processes here can no longer run the program, and the bodies cannot continue without deputies.
            for pid in pids {
                // The process may have exited already.
                let _ = signal::kill(pid, libc::SIGKILL);
            }
            if let Some(number) = self.present().map(|guest| guest.number) {
                self.dismiss(number, self.residence().promised());
            }
            return Err(reason);
        }
        self.shared().free();
        // A process may already be blocked opening the shared memory.
        self.on_opening();
        // Stop tracking only now: the kernel drops tracking at once for memory that was moved aside, but needs 14 ms
        // per 256 MiB otherwise.
        self.bulk()?.settle();
        Ok(())
    }

    /// Checks that a process uses no registers beyond the CPU level it was started with. Code that queries CPUID itself
    /// can exceed that level.
    pub(super) fn check_level(&self, image: &ProcessImage) -> Result<(), String> {
        let Some(level) = self.level else { return Ok(()) };
        if image.threads.iter().any(|thread| level.is_exceeded(&thread.xstate)) {
            return Err(format!("it was started for {}, but is currently using CPU features beyond that level", level.name()));
        }
        Ok(())
    }

    fn deputize(&mut self, leavers: Vec<Leaver>) -> Result<(), String> {
        let foothold = self.foothold.ok_or("homing's reserved address range has not been chosen")?;
        let (shared, leases) = (std::mem::take(&mut self.shared), std::mem::take(&mut self.leases));
        let mut deputy = Deputy::new(foothold, Rc::clone(&self.waiter), shared, leases);
        // A signal can arrive before the body's first call, and the terms decide which side dumps core.
        deputy.serve(self.present().map(|guest| guest.terms).unwrap_or_default());
        for Leaver { frozen, image, area, .. } in leavers {
            let all = frozen.zip(image).zip(area);
            let ((frozen, image), area) = all.ok_or("the program has not been captured")?;
            let shadows = deputize(frozen, &image, &area, foothold, &self.waiter).map_err(describe)?;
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
    let (layout, ties) = layout::read(pid, side).map_err(describe)?;
    ties.first().map_or(Ok(layout), |tie| Err(tie.to_string()))
}

/// Returns the CPU level that the processes were started with, if it is the same for all.
pub(super) fn common_level(pids: &[u32]) -> std::io::Result<Option<Level>> {
    let mut levels = pids.iter().map(|pid| Level::of(*pid));
    let first = levels.next().transpose()?.flatten();
    for level in levels {
        if level? != first {
            return Ok(None);
        }
    }
    Ok(first)
}

/// Describes a process at home for the pages thread.
pub(super) fn source(pid: u32, area: Option<&HealingArea>, reports: Option<Reports>) -> Source {
    Source {
        pid,
        outer: pid,
        side: Side::HomeTracked,
        changed: Changed::Copied,
        reports: reports.map(Arc::new),
        written: SharedWritten::default(),
        left_out: area.map_or_else(Vec::new, |area| area.pages().collect()),
        reader: None,
    }
}
