//! The steps of a migration from a guest to home, in which the deputies become the program again.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::Arc;

use ipc_home::deputy::Deputy;
use migration::arrive::vessel::BuildError;
use migration::back::homecoming;
use migration::back::staging::Staging;
use migration::back::timeouts::{self, TimedWait};
use migration::cpu;
use migration::process::foothold::Foothold;
use migration::process::remote::Remote;
use migration::process::tracee::TraceError;
use migration::sys::signal;
use migration::travel::handoff::Digest;
use migration::travel::image::{FamilyImage, ProcessImage};

use super::HomeWarden;
use super::openings::Openings;
use super::peer::STEP_LIMIT;
use super::state::how_it_ended;
use crate::bulk::{DIALLED_BY_HOME, Order, Target};
use crate::common::{NOT_AS_SENT, describe, reached_by, while_it_moves};
use crate::handoff::ToGuest;
use crate::memory::Plan;

impl HomeWarden {
    /// Prepares to receive memory. Home opens the connection itself, because it may not be reachable from outside.
    pub(super) async fn expect_memory(&mut self) -> Result<(), String> {
        let transfer = self.under_way()?.transfer;
        let present = self.present().ok_or("the family is already at home")?;
        let (guest, way_back) = (present.accept.key, present.way_back());
        let connection = present.connection.clone();
        let bulk = self.bulk()?;
        bulk.allow(guest);
        bulk.expect(transfer);
        let mut pages = reached_by(&connection, bulk.addr());
        if let Some(way_back) = way_back {
            let dialled = bulk.dial(way_back, guest);
            match self.sent(dialled).await {
                Ok(()) => pages = DIALLED_BY_HOME,
                Err(reason) => tracing::info!(reason, "cannot connect to the guest to fetch memory; the guest must connect to home instead"),
            }
        }
        self.under_way()?.pages = Some(pages);
        Ok(())
    }

    /// Stops the deputies from executing calls, now that the bodies are frozen.
    pub(super) fn recall_deputies(&mut self, guest: u64) -> Result<(), String> {
        self.deputy.as_mut().ok_or("the family has no deputy processes at home")?.recall().map_err(describe)?;
        // Processes that have died in the meantime must not be restored at home.
        self.reap();
        self.effects();
        for pid in std::mem::take(&mut self.gone) {
            self.guests.say(guest, ToGuest::End { pid, transfer: None })?;
        }
        Ok(())
    }

    /// Waits until the memory has arrived and been verified, and until every thread at home is stopped and ready. No
    /// thread runs yet.
    pub(super) async fn bring_home(&mut self, whole: Digest) -> Result<(), String> {
        let moving = self.under_way()?;
        let (transfer, family) = (moving.transfer, moving.family.clone());
        let received = self.bulk()?.received(transfer);
        // Use a timeout, because nothing else detects a broken memory connection while the guest warden is alive.
        let progress = Arc::clone(&self.progress);
        let sum = while_it_moves(STEP_LIMIT, 1, || progress.get().1, self.sent(received)).await;
        let sum = sum.ok_or_else(|| format!("no memory has arrived from the guest for {} s", STEP_LIMIT.as_secs()))??;
        if sum.with(&family).map(Digest).map_err(describe)? != whole {
            return Err(NOT_AS_SENT.to_owned());
        }
        cpu::check_registers(&family).map_err(describe)?;
        self.check_deputies(&family).await?;
        if self.wait_for_clocks().await? {
            // Signals may have arrived meanwhile.
            self.check_deputies(&family).await?;
        }
        Ok(())
    }

    /// Checks that the deputies can take over the family's threads and signals.
    async fn check_deputies(&mut self, family: &FamilyImage) -> Result<(), String> {
        self.agree(family).await?;
        // A thread that is not ready when the others are released would stay stopped forever.
        self.until_none("some threads at home did not stop in time", Deputy::absent).await?;
        self.deputy.as_ref().ok_or("the family has no deputy processes at home")?.check_room_for_signals(family)
    }

    pub(super) fn let_all_go(&mut self) -> Result<(), String> {
        let foothold = self.foothold.ok_or("the family is already at home")?;
        self.shared().trim();
        let mut waits = Vec::new();
        for mut image in std::mem::take(&mut self.under_way()?.family).processes {
            self.deputy.iter().for_each(|deputy| deputy.hand_over_deadlines(&mut image));
            waits.extend(timeouts::tag_calls(&mut image));
            self.let_go(image, foothold);
        }
        end_in_time(&waits);
        Ok(())
    }

    /// Clears the remote state once the family runs natively at home.
    pub(super) fn be_home(&mut self) {
        self.deputy = None;
        self.foothold = None;
        self.openings = Openings::default();
        if let Some(bulk) = &self.bulk {
            // Close the transfer's files, or the next warden would see this one as an outsider that has the shared
            // memory open.
            bulk.expect(self.transfers + 1);
        }
        self.staging.clear();
        self.gone.clear();
        self.lines.end();
    }

    /// Aborts a migration home, so that the deputies execute calls again.
    pub(super) fn keep_deputies(&mut self) {
        if let Some(deputy) = &mut self.deputy {
            deputy.go_on();
        }
        self.clear_stage();
        self.effects();
    }

    /// Restores one process and lets it run natively. The migration is already committed, so the others continue even
    /// if this fails.
    fn let_go(&mut self, mut image: ProcessImage, foothold: Foothold) {
        let Some(deputy) = &mut self.deputy else { return };
        let pid = image.pid;
        let threads = deputy.surrender(pid);
        deputy.hand_over_signals(&mut image);
        match homecoming::let_go(image, threads, foothold, &self.waiter) {
            Ok(()) => {}
            // The process was killed just now.
            Err(BuildError::Trace(TraceError::Died(_))) if how_it_ended(pid).is_some() => {}
            Err(error) => {
                tracing::error!(pid, error = describe(error), "cannot restore the process at home; killing it");
                // The process may have exited already.
                let _ = signal::kill(pid, libc::SIGKILL);
            }
        }
    }

    /// Sets up the mappings that a deputy needs for incoming memory: staging mappings while the body runs, and the
    /// body's own mappings once it is frozen.
    pub(super) fn lay_out(&mut self, order: Order) {
        if let Some((memory, _)) = order.plan.shared() {
            let gone: Vec<_> = order.plan.gone.iter().map(|run| run.start..run.end()).collect();
            let place = match self.is_coming_home() {
                true => self.shared().place(memory, order.plan.fresh, &gone).map_err(describe),
                false => Err("no migration home is in progress".to_owned()),
            };
            let target = place.map(|file| file.map(|memory| Target { memory, uffd: None, staged: None }));
            let _ = order.done.send(target);
            return;
        }
        let Order { pid, plan: Plan { layout, fresh, gone, still }, done, transfer: _ } = order;
        if !self.is_coming_home() {
            // The request belongs to an aborted migration, and the deputies are executing calls again.
            let _ = done.send(Err("no migration home is in progress".to_owned()));
            return;
        }
        let result = self.make_place(pid, still, |home, task| {
            let (foothold, staging) = (home.foothold, home.staging);
            let mut remote = Remote::trapping(home.waiter, task, foothold.code())?;
            if fresh {
                staging.clear(&mut remote)?;
            }
            if !still {
                staging.extend(&mut remote, &layout, &gone)?;
            }
            let task = remote.release()?;
            if still {
                return homecoming::lay_out(pid, task, (&layout, &gone), foothold, staging, home.waiter);
            }
            Ok(task)
        });
        if still && let Some(deputy) = &mut self.deputy {
            deputy.was_cleared(pid);
        }
        let result = match result {
            Err(reason) if !still && self.has_ended(pid) => {
                tracing::debug!(pid, reason, "skipping the memory of a process that has exited");
                Ok(None)
            }
            other => other.map(Some),
        };
        // The receiver is gone if the transfer was cancelled.
        let _ = done.send(result);
    }

    /// Returns whether a process of the family has exited. One that is in the middle of `execve` has not.
    fn has_ended(&mut self, pid: u32) -> bool {
        self.reap();
        !self.programs.concern(pid) && self.deputy.as_ref().is_some_and(|deputy| !deputy.is_alive(pid))
    }

    fn make_place(
        &mut self,
        pid: u32,
        still: bool,
        work: impl FnOnce(
            Tools<'_>,
            migration::process::tracee::Stopped,
        ) -> Result<migration::process::tracee::Stopped, BuildError>,
    ) -> Result<Target, String> {
        let foothold = self.foothold.ok_or("the family is already at home")?;
        let staging = self.staging.entry(pid).or_default();
        let place = Tools { foothold, staging, waiter: &self.waiter };
        let deputy = self.deputy.as_mut().ok_or("the family has no deputy processes at home")?;
        deputy.with_thread(pid, |task| work(place, task)).map_err(describe)?;
        let staged = (!still).then(|| self.staging.get(&pid).map(|staging| staging.pieces()));
        let path = format!("/proc/{pid}/mem");
        let memory = File::options().read(true).write(true).open(path).map_err(describe)?;
        Ok(Target { memory, uffd: None, staged: staged.flatten() })
    }

    /// Frees the staged memory of an aborted migration home.
    fn clear_stage(&mut self) {
        let Some(foothold) = self.foothold else { return };
        if let Some(bulk) = &self.bulk {
            bulk.expect(self.transfers + 1);
        }
        self.shared().free();
        for (pid, mut staging) in std::mem::take(&mut self.staging) {
            let Some(deputy) = &mut self.deputy else { return };
            let cleared = deputy.with_thread::<TraceError>(pid, |task| {
                let mut remote = Remote::trapping(&self.waiter, task, foothold.code())?;
                staging.clear(&mut remote)?;
                remote.release()
            });
            if let Err(error) = cleared {
                tracing::warn!(pid, %error, "cannot free the memory of an aborted migration; it stays allocated until the deputy \
                 exits");
            }
        }
    }
}

/// Starts the helper process that ends these blocked calls at their deadlines. It may outlive the warden.
pub(super) fn end_in_time(waits: &[TimedWait]) {
    if waits.is_empty() {
        return;
    }
    let mut command = Command::new("/proc/self/exe");
    command.arg0("homing").arg(timeouts::VERB).args(waits.iter().map(TimedWait::to_string));
    if let Err(error) = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
        tracing::warn!(%error, "cannot start the timeout helper; blocked system calls restart with their full timeout");
    }
}

/// The warden state that is needed to set up a deputy's mappings.
struct Tools<'a> {
    foothold: Foothold,
    staging: &'a mut Staging,
    waiter: &'a migration::process::tracee::Waiter,
}
