//! From a guest to home: the deputies become the program again.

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
    /// Memory may come home: over a connection that is dialled here, since home may be where nobody can dial it.
    pub(super) async fn expect_memory(&mut self) -> Result<(), String> {
        let transfer = self.under_way()?.transfer;
        let present = self.present().ok_or("the family is at home")?;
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
                Err(reason) => tracing::info!(reason, "the guest has to dial home for its memory"),
            }
        }
        self.under_way()?.pages = Some(pages);
        Ok(())
    }

    /// The bodies stand still: no call is executed at home any more.
    pub(super) fn recall_deputies(&mut self, guest: u64) -> Result<(), String> {
        self.deputy.as_mut().ok_or("no deputies")?.recall().map_err(describe)?;
        // Who has died meanwhile has no place at home any more.
        self.reap();
        self.effects();
        for pid in std::mem::take(&mut self.gone) {
            self.guests.say(guest, ToGuest::End { pid, transfer: None })?;
        }
        Ok(())
    }

    /// The memory is in place, and every thread at home is at hand; none runs yet.
    pub(super) async fn bring_home(&mut self, whole: Digest) -> Result<(), String> {
        let moving = self.under_way()?;
        let (transfer, family) = (moving.transfer, moving.family.clone());
        let received = self.bulk()?.received(transfer);
        // Nobody else notices when the connection for pages is gone while the guest warden is there.
        let progress = Arc::clone(&self.progress);
        let sum = while_it_moves(STEP_LIMIT, 1, || progress.get().1, self.sent(received)).await;
        let sum = sum.ok_or_else(|| format!("no memory has come for {} s", STEP_LIMIT.as_secs()))??;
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
        // One that were missing when the others are let go would stay behind, stopped.
        self.until_none("threads at home are not at hand", Deputy::absent).await?;
        self.deputy.as_ref().ok_or("no deputies")?.check_room_for_signals(family)
    }

    pub(super) fn let_all_go(&mut self) -> Result<(), String> {
        let foothold = self.foothold.ok_or("the family is not away")?;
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

    /// The family is plain at home.
    pub(super) fn be_home(&mut self) {
        self.deputy = None;
        self.foothold = None;
        self.openings = Openings::default();
        if let Some(bulk) = &self.bulk {
            // To the next warden this one must not look like a stranger who has the shared memory open.
            bulk.expect(self.transfers + 1);
        }
        self.staging.clear();
        self.gone.clear();
        self.lines.end();
    }

    /// The family does not come home after all: its deputies execute calls again.
    pub(super) fn keep_deputies(&mut self) {
        if let Some(deputy) = &mut self.deputy {
            deputy.go_on();
        }
        self.clear_stage();
        self.effects();
    }

    /// Lets one process be plain again. It is home's already, so whatever becomes of it, the others go on.
    fn let_go(&mut self, mut image: ProcessImage, foothold: Foothold) {
        let Some(deputy) = &mut self.deputy else { return };
        let pid = image.pid;
        let threads = deputy.surrender(pid);
        deputy.hand_over_signals(&mut image);
        match homecoming::let_go(image, threads, foothold, &self.waiter) {
            Ok(()) => {}
            // Killed just now.
            Err(BuildError::Trace(TraceError::Died(_))) if how_it_ended(pid).is_some() => {}
            Err(error) => {
                tracing::error!(pid, error = describe(error), "a process that is half at home ends");
                // Gone by itself, then.
                let _ = signal::kill(pid, libc::SIGKILL);
            }
        }
    }

    /// Gives a deputy the mappings that memory on its way home needs: room aside while its body runs, the body's own
    /// mappings once that stands still.
    pub(super) fn lay_out(&mut self, order: Order) {
        if let Some((memory, _)) = order.plan.shared() {
            let gone: Vec<_> = order.plan.gone.iter().map(|run| run.start..run.end()).collect();
            let place = match self.is_coming_home() {
                true => self.shared().place(memory, order.plan.fresh, &gone).map_err(describe),
                false => Err("the family does not come home".to_owned()),
            };
            let target = place.map(|file| file.map(|memory| Target { memory, uffd: None, staged: None }));
            let _ = order.done.send(target);
            return;
        }
        let Order { pid, plan: Plan { layout, fresh, gone, still }, done, transfer: _ } = order;
        if !self.is_coming_home() {
            // Of a return that was called off; its deputies are at work again.
            let _ = done.send(Err("the family does not come home".to_owned()));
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
                tracing::debug!(pid, reason, "what has ended needs no memory");
                Ok(None)
            }
            other => other.map(Some),
        };
        // A transfer that was given up does not want to know.
        let _ = done.send(result);
    }

    /// Whether this process was one of the family's, and is no more: a process between two programs still is.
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
        let foothold = self.foothold.ok_or("the family is not away")?;
        let staging = self.staging.entry(pid).or_default();
        let place = Tools { foothold, staging, waiter: &self.waiter };
        let deputy = self.deputy.as_mut().ok_or("no deputies")?;
        deputy.with_thread(pid, |task| work(place, task)).map_err(describe)?;
        let staged = (!still).then(|| self.staging.get(&pid).map(|staging| staging.pieces()));
        let path = format!("/proc/{pid}/mem");
        let memory = File::options().read(true).write(true).open(path).map_err(describe)?;
        Ok(Target { memory, uffd: None, staged: staged.flatten() })
    }

    /// The family does not come home: what is there of it already is of no use.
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
                tracing::warn!(pid, %error, "memory that came home for nothing stays until the deputy ends");
            }
        }
    }
}

/// Starts the process that ends these calls at their deadlines. It may outlive the warden.
pub(super) fn end_in_time(waits: &[TimedWait]) {
    if waits.is_empty() {
        return;
    }
    let mut command = Command::new("/proc/self/exe");
    command.arg0("homing").arg(timeouts::VERB).args(waits.iter().map(TimedWait::to_string));
    if let Err(error) = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
        tracing::warn!(%error, "the timeouts of waiting calls start again");
    }
}

/// What laying out needs of the warden.
struct Tools<'a> {
    foothold: Foothold,
    staging: &'a mut Staging,
    waiter: &'a migration::process::tracee::Waiter,
}
