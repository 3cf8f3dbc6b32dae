//! A program leaves home.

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
    /// The address range that will be homing's own in every process of the family.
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
        self.foothold = Some(Foothold::find(&taken).ok_or("the address space is full")?);
        Ok(())
    }

    /// Sends memory while the programs run.
    pub(super) async fn copy_out(&mut self) -> Result<(), String> {
        let moving = self.under_way()?;
        let (pages, transfer) = (moving.pages.ok_or("nobody has made room")?, moving.transfer);
        let next = self.guests.at(self.residence().destination()).ok_or("the program is at home")?;
        if self.sharers.shares_memory() {
            next.check_sharing()?;
        }
        let (pages, key) = (next.reach(pages), next.accept.key);
        let dialled = self.bulk()?.dial(pages, key);
        self.sent(dialled).await?;
        let (mut leavers, mut sources) = (Vec::new(), Vec::new());
        for pid in self.sharers.pids.clone() {
            // The connections are served by this thread, too.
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
        let sent = sent.map_err(|_| format!("the line is too slow: {} min", COPY_LIMIT.as_secs() / 60))??;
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

    /// Takes everything that the programs are, and sends the rest of their memory; what all that comes to.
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
        let taken = self.foothold.ok_or("no address range of homing's own")?.range();
        let mut memory = Vec::new();
        for Leaver { pid, area, .. } in &*leavers {
            let layout = movable_layout(*pid, &Side::HomeTracked)?;
            if layout.vmas.iter().any(|vma| vma.start < taken.end && taken.start < vma.end) {
                return Err(
                    "the program has just mapped something at homing's addresses; try again".to_owned()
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
            // Whoever opens it from here on waits.
            let has_grown = self.sharers.have_grown().map_err(describe)?;
            if has_grown || !self.sharers.obstacles().is_empty() {
                return Err("another process has just opened its shared memory; try again".to_owned());
            }
        }
        let layouts: Vec<Layout> = memory.iter().map(|(_, layout)| layout.clone()).collect();
        let transfer = self.under_way()?.transfer;
        // The pages thread reads memory while this one reads registers.
        let rest = self.bulk()?.rest(transfer, memory);
        self.level = common_level(&self.sharers.pids).map_err(describe)?;
        for (leaver, layout) in leavers.iter_mut().zip(layouts) {
            let standing = leaver.frozen.as_mut().zip(leaver.area.as_ref());
            let (frozen, area) = standing.ok_or("the program does not stand still")?;
            let image = capture(frozen, layout, Access::Healing(area), &self.waiter).map_err(describe)?;
            self.check_level(&image)?;
            leaver.image = Some(image);
        }
        self.bounds = self.bounds_at_home().map_err(describe)?;
        Ok(rest)
    }

    /// The programs go on; nothing else of the attempt stays.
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

    /// The bodies run at the guest: what is here has no memory any more, and makes their calls.
    pub(super) fn become_deputies(&mut self) -> Result<(), String> {
        let Leaving(leavers) = std::mem::take(&mut self.under_way()?.leaving);
        let pids: Vec<u32> = leavers.iter().map(|leaver| leaver.pid).collect();
        if let Err(reason) = self.deputize(leavers) {
            tracing::error!(reason, "the program at home does not become a deputy: its family ends");
            // What is here is no program any more, and without a shadow the body cannot go on.
            for pid in pids {
                // It may have ended.
                let _ = signal::kill(pid, libc::SIGKILL);
            }
            if let Some(number) = self.present().map(|guest| guest.number) {
                self.dismiss(number, self.residence().promised());
            }
            return Err(reason);
        }
        self.shared().free();
        // Somebody may wait already.
        self.on_opening();
        // The kernel forgets the tracking of memory that was moved aside at once, and of any other in 14 ms for 256 MiB.
        self.bulk()?.settle();
        Ok(())
    }

    /// A program may use more than it was started with: whatever asks the processor itself.
    pub(super) fn check_level(&self, image: &ProcessImage) -> Result<(), String> {
        let Some(level) = self.level else { return Ok(()) };
        if image.threads.iter().any(|thread| level.is_exceeded(&thread.xstate)) {
            return Err(format!("it was started for {}, and is just using more than that has", level.name()));
        }
        Ok(())
    }

    fn deputize(&mut self, leavers: Vec<Leaver>) -> Result<(), String> {
        let foothold = self.foothold.ok_or("no address range of homing's own")?;
        let (shared, leases) = (std::mem::take(&mut self.shared), std::mem::take(&mut self.leases));
        let mut deputy = Deputy::new(foothold, Rc::clone(&self.waiter), shared, leases);
        // A signal can arrive before the body's first call, and the terms decide which side dumps core.
        deputy.serve(self.present().map(|guest| guest.terms).unwrap_or_default());
        for Leaver { frozen, image, area, .. } in leavers {
            let all = frozen.zip(image).zip(area);
            let ((frozen, image), area) = all.ok_or("the program was not taken")?;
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

/// The level that all of them were started with, if it is the same.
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

/// A program at home as the pages thread sees it.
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
