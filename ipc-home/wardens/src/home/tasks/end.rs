//! Ends a family that is away: fetches the shared memory that outlives it, or terminates it after a loss.

use std::rc::Rc;
use std::time::Duration;

use handoff::Incarnation;
use machine::config::LOST_EXTENSION;
use machine::exit::JOB_LOST_STATUS;

use crate::describe;
use crate::home::family::last_exit::{ObjectFetch, check_intact, surviving_shared_memory};
use crate::home::family::loss::{LossCause, record_loss};
use crate::home::guests::replies::STEP_TIMEOUT;
use crate::home::{HomeError, HomeWarden, MoveError, MoveResult};
use crate::messages::ToHome;
use crate::sharer_loss::{LossLock, terminate_sharers};

impl HomeWarden {
    /// Makes every process of the family exit with the `JOB_LOST_STATUS` status, and returns the reason.
    /// `not_recovered` is why a recovery has failed.
    pub(crate) async fn terminate_family(&mut self, not_recovered: Option<String>) -> HomeError {
        let guest = self.guests.holding_family(&self.handoff);
        let is_known =
            guest.is_some_and(|guest| self.guests.is_reported_dead(guest)) && not_recovered.is_none();
        let cause = self.loss.take_cause(&self.family, &self.last_exit).unwrap_or_else(|| {
            let Some(guest) = guest else { return LossCause::GuestDismissed };
            self.guests
                .diagnose_loss(guest, &self.silent_guest, &self.family)
                .with_recovery_failure(not_recovered)
        });
        record_loss(&cause, is_known, &self.family);
        if let Some(group) = self.family.current_sharers() {
            let context = Rc::clone(&self.context);
            let _lock = self.run_until(LossLock::wait(context.wardens_dir(), group.uid), |_| None).await;
            self.loss.terminate_sharers(group, &cause, &mut self.family).await;
        } else {
            self.loss.print(&cause, &self.family);
        }
        // A shell abandons its script only if the command has died of the signal.
        let signal = matches!(cause, LossCause::Interrupted { .. }).then_some(libc::SIGINT);
        match (&mut self.family.deputy, &mut self.family.replay) {
            (Some(deputy), _) => deputy.exit_all(JOB_LOST_STATUS, signal),
            (None, Some(replay)) => replay.exit_all(JOB_LOST_STATUS),
            (None, None) => return HomeError::FamilyLost(cause),
        }
        let deadline = tokio::time::Instant::now() + DEPUTY_EXIT_TIMEOUT;
        // Wait for them, because they would be killed instead if the warden exited first.
        let all_exited = |home: &mut HomeWarden| home.family.traced_pids().is_empty().then_some(());
        match self.run_until_deadline(deadline, all_exited).await {
            Some(()) => HomeError::FamilyLost(cause),
            None => HomeError::ExitTimeout(cause),
        }
    }

    /// Makes all channels fall back before this warden exits, because data that the family wrote may still be at a
    /// guest.
    pub(crate) async fn shut_down_channels(&mut self) {
        self.offloads.shut_down(&self.guests);
        // No timeout is needed: each guest either responds or is given up when its lease expires.
        self.run_until(std::future::pending(), |home| (!home.offloads.is_in_use()).then_some(())).await;
    }

    /// Fetches the shared memory for which the last process waits, and then lets it exit or gives up the family.
    pub(crate) async fn finish_last_exit(&mut self) {
        if let Some(guest) = self.current_incarnation()
            && self.last_exit.begin(&self.family, &self.execs)
        {
            if let Err(failure) = self.fetch_shared_memory(guest, false).await {
                self.last_exit.fail(failure);
                return self.guests.declare_gone(guest);
            }
            self.family.close_shared_memory();
        }
        if self.last_exit.release(&mut self.calls) {
            self.replay_deferred_calls();
        }
    }

    /// Fetches the shared memory that outlives the family. Processes that open it block until it is closed.
    ///
    /// # Errors
    /// Returns the failure, and also reports it if the family `has_exited` or exits meanwhile.
    pub(crate) async fn fetch_shared_memory(
        &mut self,
        guest: Incarnation,
        has_exited: bool,
    ) -> Result<(), String> {
        let mut outcome = check_intact(&mut self.family);
        if outcome.is_ok() {
            for (memory, bytes) in surviving_shared_memory(&mut self.family) {
                outcome = outcome.and(self.fetch_object(guest, memory, bytes).await);
            }
            outcome = outcome.and(check_intact(&mut self.family));
        }
        let Err(failure) = outcome.map_err(describe_failure) else { return Ok(()) };
        if has_exited || self.family.has_exited() {
            self.context.write_report_file(LOST_EXTENSION, &failure);
            self.family.report_to_marked_jobs(&format!("{failure} (process {})", self.context.pid));
            if let Some(group) = self.family.take_group_before_exit() {
                let context = Rc::clone(&self.context);
                let _lock = self.run_until(LossLock::wait(context.wardens_dir(), group.uid), |_| None).await;
                terminate_sharers(context.wardens_dir(), group, &failure, false).await;
            }
        }
        Err(failure)
    }

    async fn fetch_object(&mut self, guest: Incarnation, memory: u64, bytes: u64) -> MoveResult {
        let Some(mut fetch) = ObjectFetch::start(memory, bytes, &mut self.family)? else { return Ok(()) };
        let match_chunk = |message: &ToHome| match message {
            ToHome::Shared(chunk) => Some(Ok(chunk.clone())),
            _ => None,
        };
        while let Some(request) = fetch.next_request() {
            self.guests.send(guest, request)?;
            let chunk = loop {
                match self.wait_for_message(guest, STEP_TIMEOUT, match_chunk).await {
                    Err(MoveError::NoAnswer(_)) if fetch.tolerates_timeout(self.guests.get(guest)) => {}
                    outcome => break outcome?,
                }
            };
            let Some(chunk) = chunk else { break };
            fetch.write(chunk)?;
        }
        Ok(())
    }
}

fn describe_failure(error: MoveError) -> String {
    format!("some data that the program wrote to shared memory could not be copied home: {}", describe(error))
}

/// How long to wait for the deputies to exit.
const DEPUTY_EXIT_TIMEOUT: Duration = Duration::from_secs(2);
