//! Takes a recovery point of a family at its guest, and continues a lost family at home from its point.
//!
//! For a point, the guest freezes the family and sends its image and changed pages. The family resumes once home has
//! accepted or refused them, so home's files are in the state that belongs to the image.

use std::time::{Duration, Instant};

use handoff::decide::HomeEvent;
use handoff::point_schedule::POINT_TIME_MAX;
use handoff::{HandoffRequest, Incarnation};
use ipc_home::deputy::{Deputy, Rehearsal, Replay};
use machine::pid::LocalPid;
use machine::priority::PriorityBoost;
use migration::cpu;
use tokio::time::timeout_at;

use crate::bulk::PointSink;
use crate::control::RecallCause;
use crate::home::recovery::{RecoveryError, finish_rehearsal, finish_replay};
use crate::home::{AutoRecall, Family, HomeWarden, Migration, MoveError, MoveResult};
use crate::point_store::{PointWriter, StoreError};
use crate::{cooldown, describe, failpoints};

impl HomeWarden {
    /// Frees the point once it is useless, and schedules the next. This must follow every event, so that no direct
    /// channel is missed.
    pub(crate) fn update_recovery(&mut self) {
        // The offsets are not those in the log meanwhile.
        if self.family.rehearsal.is_some() {
            return;
        }
        let Some(deputy) = self.family.deputy.as_mut().filter(|_| self.recovery.is_enabled()) else { return };
        // Shared memory is copied home and closed before the deputy sees this exit.
        if self.last_exit.is_held() || self.last_exit.has_begun() {
            deputy.coverage.end("exit");
        }
        let guest = self.guests.holding_family(&self.handoff);
        self.recovery.update(deputy, self.offloads.is_in_use(), guest, self.handoff.placement().is_lost());
        if self.recovery.schedule_next_point(deputy, guest)
            && let Some(guest) = guest.filter(|_| self.is_ready_for_point())
        {
            self.recovery.ask_for_size(guest);
        }
    }

    /// Returns whether a point could succeed now. Whatever prevents it ends with an event.
    fn is_ready_for_point(&self) -> bool {
        let is_ready = |deputy: &Deputy| !deputy.is_empty() && deputy.is_ready_for_point();
        !self.current_move.is_active()
            && self.handoff.placement().is_settled()
            && self.current_guest().is_some_and(|guest| guest.link.is_in_contact())
            && !self.offloads.is_in_use()
            && !self.execs.has_waiting()
            && !self.execs.has_in_flight()
            && !self.auto_recall.has_failed()
            && !self.last_exit.has_begun()
            && self.family.deputy.as_ref().is_some_and(is_ready)
    }

    /// Takes the point that is due.
    pub(crate) async fn take_point(&mut self) {
        let Some(size) = self.recovery.take_due_point() else { return };
        if self.is_ready_for_point()
            && let Some(turn) = self.recovery.take_turn(size, &self.family)
        {
            let (started, priority_boost) = (Instant::now(), PriorityBoost::start());
            self.current_move =
                Migration::for_point(self.transfers.next_id(), started + POINT_TIME_MAX, turn);
            failpoints::set_in_point(true);
            let outcome = self.run_handoff(HomeEvent::PointRequested).await;
            failpoints::set_in_point(false);
            self.transfers.stop_receiving();
            self.transfers.stop_sending();
            let done = std::mem::take(&mut self.current_move);
            self.replay_deferred_calls();
            let sent_bytes = done.into_sent_bytes();
            for request in std::mem::take(&mut self.adoptions.deferred) {
                self.on_adoption_request(request);
            }
            drop(priority_boost);
            self.recovery.on_attempt(size, started.elapsed(), outcome.map(|()| sent_bytes));
        }
        self.update_recovery();
    }

    /// Executes one step of a point.
    pub(super) async fn step_of_point(&mut self, guest: Incarnation, request: HandoffRequest) -> MoveResult {
        let transfer = self.current_move.transfer();
        if let HandoffRequest::Copy(epoch) = request {
            self.guests.replies.drop_step_replies(guest);
            let (point, destination) = self.recovery.plan_point(transfer, &self.family)?;
            let (writer, memory) = PointWriter::start(destination)?;
            self.current_move.point_memory = Some(memory);
            self.prepare_to_receive_memory().await?;
            let pids = self.family.pids().into_iter().map(LocalPid::to_home_pid_at_home).collect();
            self.transfers.ensure_thread()?.expect_point(PointSink::new(transfer, pids, writer));
            let copy = self.current_move.copy_request(epoch, self.context.key.hash(), false, Some(point))?;
            self.guests.send(guest, copy)?;
            return self.wait_for_reply(guest, request).await.map(drop);
        }
        self.step_at_guest(guest, request).await?;
        let HandoffRequest::Take(_) = request else { return Ok(()) };
        cpu::check_registers(self.current_move.image())?;
        let deadline = self.current_move.point_deadline().ok_or(MoveError::NoMigration)?;
        let stored = async {
            let received = self.transfers.ensure_thread()?.wait_complete(transfer);
            let received = self.wait_for_transfer(received).await?;
            self.current_move.verify_memory(received)?;
            let written = self.current_move.point_memory.take().ok_or(MoveError::NotPrepared)?;
            self.run_unless_cancelled(async { Ok(written.await.map_err(|_| StoreError::Incomplete)??) }).await
        };
        let memory = timeout_at(deadline.into(), stored).await.map_err(|_| StoreError::Incomplete)??;
        let has_caught_up = |home: &mut HomeWarden| {
            home.family.deputy.as_ref()?.has_caught_up_with(home.current_move.image()).then_some(())
        };
        self.run_until_deadline((Instant::now() + CATCH_UP_TIME_MAX).into(), has_caught_up).await;

        // No event is handled from here on, so the checks stay true.
        let is_unchanged = !self.current_move.is_cancelled(&self.handoff)
            && !self.execs.has_waiting()
            && !self.execs.has_in_flight();
        let deputy = self.family.deputy.as_mut().ok_or(MoveError::NoDeputies)?;
        let mut image = self.current_move.take_image();
        if !is_unchanged || !deputy.fit_point(&mut image) {
            return Err(MoveError::PointOutdated);
        }
        deputy.coverage.start(&image);
        self.recovery.replace_point(image, self.guests.take_clocks_at_freeze(guest), transfer, memory);
        Ok(())
    }

    /// Lets a lost family continue at home. One whose guest is only silent is rehearsed, and gives that guest up only if it
    /// catches up.
    ///
    /// # Errors
    /// Returns why the family is not recovered, or `None` if recovery is off. A rehearsal must then be ended.
    pub(crate) async fn recover(&mut self) -> Result<(), Option<String>> {
        let guest = self.current_guest().filter(|_| self.recovery.is_enabled()).ok_or(None)?;
        let (incarnation, node, lease) = (guest.incarnation, guest.node.clone(), guest.link.lease);
        let is_lost = self.handoff.placement().is_lost();
        let age = if is_lost {
            self.wait_until_restorable().await.map_err(describe)?;
            // No event is handled before the restore, so the checks stay true.
            self.recovery.restore(&mut self.family, &mut self.staging, &mut self.handoff)
        } else {
            self.recovery.postpone_rehearsal();
            self.recovery.check_coverage(&self.family, &self.loss, &self.execs).map_err(describe)?;
            self.staging.free_all(&mut self.family, &self.transfers);
            self.recovery.start_rehearsal(lease, &mut self.family, &mut self.staging)
        };
        let age = age.map_err(describe)?;
        loop {
            let has_caught_up = match is_lost {
                true => finish_replay(age, &mut self.family, &self.loss, &mut self.handoff),
                false => finish_rehearsal(age, &mut self.family, &self.guests, &mut self.handoff),
            };
            if has_caught_up.map_err(describe)? {
                break;
            }
            let has_ended = |home: &mut HomeWarden| {
                let Family { replay, rehearsal, .. } = &home.family;
                (replay.as_ref().is_none_or(Replay::has_ended)
                    && rehearsal.as_ref().is_none_or(Rehearsal::has_ended))
                .then_some(())
            };
            self.run_until(tokio::time::sleep(RESTORE_POLL_INTERVAL), has_ended).await;
        }
        if !is_lost {
            self.adoptions.on_migration(true);
            self.auto_recall = AutoRecall::default();
        }
        let age_s = age.as_secs();
        self.guests.dismiss(incarnation, self.handoff.placement().issued_epoch_max());
        let cause = format!("recovery from the loss of {node}, which has set it back by {age_s} s");
        self.silent_guest.end(&format!("continues at home, after {cause}"), &self.family);
        self.finish_homecoming();
        // A guest that has killed the family may do so again.
        if self.guests.kill_by(incarnation).is_some()
            && let Err(error) =
                cooldown::start(self.context.wardens_dir(), self.context.pid, (&cause, false), None)
        {
            tracing::warn!(%error, "cannot record the program's cooldown");
        }
        let epoch = self.handoff.placement().epoch();
        self.auto_recall.report_return(RecallCause::Need(cause.into()), true, epoch, &self.context);
        self.agents.activity_watcher.notify();
        Ok(())
    }

    /// Waits until the point is written and home has memory for it. The deputies can be killed meanwhile.
    async fn wait_until_restorable(&mut self) -> Result<(), RecoveryError> {
        self.update_recovery();
        self.recovery.check_coverage(&self.family, &self.loss, &self.execs)?;
        self.adoptions.on_migration(true);
        // A migration home that the loss has prevented may hold memory too.
        self.auto_recall = AutoRecall::default();
        self.staging.free_all(&mut self.family, &self.transfers);
        let started = Instant::now();
        loop {
            self.update_recovery();
            self.recovery.check_coverage(&self.family, &self.loss, &self.execs)?;
            let Err(obstacle) = self.recovery.check_resources(&self.family) else { return Ok(()) };
            if started.elapsed() >= RESTORE_WAIT_MAX || self.family.has_pending_sigint() {
                return Err(obstacle);
            }
            self.run_until(tokio::time::sleep(RESTORE_POLL_INTERVAL), |_| None).await;
        }
    }
}

/// How long a frozen family waits for its last messages to reach the deputies.
const CATCH_UP_TIME_MAX: Duration = Duration::from_millis(20);

/// How long a lost family waits for home's memory or disk.
const RESTORE_WAIT_MAX: Duration = Duration::from_secs(600);

const RESTORE_POLL_INTERVAL: Duration = Duration::from_millis(200);
