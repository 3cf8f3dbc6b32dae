//! Executes the steps of a migration, either locally at home or by sending a request to a guest warden.

use std::convert::Infallible;
use std::time::Duration;

use handoff::{HandoffReply, HandoffRequest, Incarnation, StateDigest};
use ipc_home::deputy::{DenialRequest, Deputy};
use machine::pid::LocalPid;
use migration::cpu::linker;
use migration::process::limits::Limits;
use migration::travel::image::{BodyRestrictions, FamilyImage};
use migration::travel::layout;
use transport::Epoch;

use crate::describe;
use crate::home::HomeWarden;
use crate::home::error::MoveError;
use crate::messages::{ToGuest, ToHome};

impl HomeWarden {
    /// Executes a migration step at home. Returns `None` if the step has no reply.
    pub(super) async fn step_at_home(
        &mut self,
        request: HandoffRequest,
    ) -> Result<Option<HandoffReply>, MoveError> {
        match request {
            HandoffRequest::Prepare(_) => self.prepare_to_receive_memory().await?,
            HandoffRequest::Copy(_) => self.precopy_from_home().await?,
            HandoffRequest::Stop(_) => {
                let moving = self.current_move.as_mut().ok_or(MoveError::NoMigration)?;
                moving.departure.freeze(&mut self.family)?;
            }
            HandoffRequest::Take(epoch) => {
                return Ok(Some(HandoffReply::Taken(epoch, self.capture_and_send().await?)));
            }
            HandoffRequest::Accept(_, digest) => self.accept_at_home(digest).await?,
            HandoffRequest::Start(_) => self.start_at_home()?,
            HandoffRequest::Resume { .. } => self.resume_at_home(),
            // After an aborted migration home there is nothing to discard, and the deputies continue.
            HandoffRequest::Discard(_) if self.family.deputy.is_some() => {}
            HandoffRequest::Discard(_) => self.become_deputies()?,
        }
        Ok(success_reply(request))
    }

    /// Requests a migration step from this guest warden. Returns `None` if the step has no reply.
    pub(in crate::home) async fn step_at_guest(
        &mut self,
        guest: Incarnation,
        request: HandoffRequest,
    ) -> Result<Option<HandoffReply>, MoveError> {
        // Only one request is outstanding at a time, so any queued reply belongs to an earlier one.
        self.guests.replies.drop_step_replies(guest);
        match request {
            HandoffRequest::Prepare(epoch) => self.prepare_guest(guest, epoch).await?,
            HandoffRequest::Copy(epoch) => self.precopy_from_guest(guest, epoch).await?,
            HandoffRequest::Stop(epoch) => self.freeze_at_guest(guest, epoch).await?,
            HandoffRequest::Take(epoch) => {
                let digest = self.capture_at_guest(guest, epoch).await?;
                return Ok(Some(HandoffReply::Taken(epoch, digest)));
            }
            HandoffRequest::Accept(epoch, digest) => self.send_image(guest, epoch, digest).await?,
            HandoffRequest::Start(epoch) => {
                // This guest had no family to hold when an earlier notice was sent.
                if self.check_mapped_files() {
                    self.on_mapped_file_write();
                }
                self.guests.send(guest, ToGuest::Start { epoch })?;
                self.wait_for_reply(guest, request).await?;
                self.serve_first_page_faults().await?;
            }
            HandoffRequest::Resume { former, epoch } => self.resume_at_guest(guest, former, epoch).await?,
            // A guest warden is discarded by dismissing it.
            HandoffRequest::Discard(_) => {}
        }
        Ok(success_reply(request))
    }

    /// Asks a guest to prepare for the family.
    async fn prepare_guest(&mut self, guest: Incarnation, epoch: Epoch) -> Result<(), MoveError> {
        if self.family.deputy.is_none() {
            let moving = self.current_move.as_mut().ok_or(MoveError::NoMigration)?;
            moving.departure.lock_and_reserve_region(&mut self.family)?;
        }
        let prepare = ToGuest::Prepare {
            epoch,
            reserved_region: self.family.reserved_region.ok_or(MoveError::NoReservedRegion)?,
            transfer: self.current_move()?.transfer,
            pages_from: self.current_guest().map(|guest| guest.key_hash),
            lease: self.context.settings.lease,
            is_point: self.departs_with_point(),
        };
        let sent_unix_ms = machine::clock::unix_ms();
        self.guests.send(guest, prepare)?;
        let reply = self.wait_for_reply(guest, HandoffRequest::Prepare(epoch)).await?;
        if let ToHome::Prepared { pages, unix_ms, cpu_number_limit, .. } = reply {
            // The guest has read its clock between the request and the reply, so no delay counts as a difference.
            let ahead_ms = unix_ms.saturating_sub(machine::clock::unix_ms());
            let skew = Duration::from_millis(ahead_ms.max(sent_unix_ms.saturating_sub(unix_ms)));
            if skew > WALL_CLOCK_SKEW_MAX {
                return Err(MoveError::WallClockSkew(skew));
            }
            self.family.check_cpu_numbers(cpu_number_limit)?;
            let next = self.guests.get_mut(guest).ok_or(MoveError::GuestGone)?;
            // Give other guests the address at which home reaches it, since it may be behind NAT.
            let pages = next.reachable_address(pages);
            next.transfer_address = Some(pages);
            self.current_move()?.receiver_address = Some(pages);
        }
        Ok(())
    }

    /// Asks the guest to pre-copy memory while the family runs there.
    async fn precopy_from_guest(&mut self, guest: Incarnation, epoch: Epoch) -> Result<(), MoveError> {
        self.family.release_unopenable_shm(self.guests.holding_family(&self.handoff_state));
        let error = match self.request_precopy(guest, epoch, true).await {
            Ok(true) => return Ok(()),
            Ok(false) => return self.check_downtime(),
            Err(error) => error,
        };
        if !self.handoff_state.is_coming_home() || !self.handoff_state.is_active_guest(guest) {
            return Err(error);
        }
        // Pre-copy fails if no thread can create staging mappings, as under a job-control stop. Send everything after
        // the freeze then.
        let reason = describe(&error);
        tracing::info!(reason, "pre-copy to home failed; all memory will be sent after the family is frozen");
        self.current_move()?.transfer = self.transfers.next_id();
        self.prepare_to_receive_memory().await?;
        self.request_precopy(guest, epoch, false).await.map(drop)
    }

    /// Checks that the remaining memory can be sent within an acceptable downtime.
    pub(super) fn check_downtime(&mut self) -> Result<(), MoveError> {
        let downtime = Duration::from_millis(self.current_move()?.transfer_stats.remainder_ms);
        // A family that needs home migrates however long that takes.
        if downtime <= DOWNTIME_MAX || self.auto_recall.is_in_progress {
            return Ok(());
        }
        Err(MoveError::DowntimeTooLong(downtime))
    }

    /// Runs one pre-copy, and returns whether the guest is evicting the family.
    async fn request_precopy(
        &mut self,
        guest: Incarnation,
        epoch: Epoch,
        rounds: bool,
    ) -> Result<bool, MoveError> {
        let next = self.guests.at_location(self.handoff_state.placement().destination());
        let key = next.map_or_else(|| self.context.key.hash(), |next| next.key_hash);
        let moving = self.current_move()?;
        let (pages, transfer) = (moving.receiver_address.ok_or(MoveError::NotPrepared)?, moving.transfer);
        self.guests.send(guest, ToGuest::Copy { epoch, pages, key, transfer, rounds, point: None })?;
        match self.wait_for_reply(guest, HandoffRequest::Copy(epoch)).await? {
            ToHome::Copied { transfer: copied, sent, is_evicted, .. } if copied == transfer => {
                self.current_move()?.transfer_stats += sent;
                Ok(is_evicted)
            }
            // A late reply to the first attempt, which was wrongly considered failed.
            _ => Err(MoveError::WrongTransferId),
        }
    }

    async fn freeze_at_guest(&mut self, guest: Incarnation, epoch: Epoch) -> Result<(), MoveError> {
        let to_home = self.handoff_state.is_coming_home();
        let deputy = self.family.deputy.as_ref().filter(|_| to_home);
        let denial =
            deputy.and_then(|deputy| deputy.deny_opens_that_delay_freeze(self.auto_recall.has_failed()));
        self.guests.send(guest, ToGuest::Stop { epoch, to_home })?;
        let reply = tokio::select! {
            reply = self.wait_for_reply(guest, HandoffRequest::Stop(epoch)) => reply?,
            never = end_denial_later(denial) => match never {},
        };
        if let (ToHome::Stopped { clocks, .. }, Some(source)) = (reply, self.guests.get_mut(guest)) {
            source.clocks_at_freeze = clocks;
        }
        Ok(())
    }

    /// Asks the guest to send the remaining memory and the family's image. Returns their digest.
    async fn capture_at_guest(&mut self, guest: Incarnation, epoch: Epoch) -> Result<StateDigest, MoveError> {
        if self.handoff_state.is_coming_home() {
            self.suspend_deputies(guest)?;
        }
        let transfer = self.current_move()?.transfer;
        self.guests.send(guest, ToGuest::Take { epoch, transfer })?;
        let reply = self.wait_for_reply(guest, HandoffRequest::Take(epoch)).await?;
        let ToHome::Taken { digest, family, sent, .. } = reply else { return Err(MoveError::NoImage) };
        let stays_away = !self.handoff_state.is_coming_home();
        if stays_away {
            family.processes.iter().try_for_each(|image| self.family.check_cpu_level(image))?;
        }
        if let Some(deputy) = &mut self.family.deputy {
            deputy.acknowledge_signals(&family);
            if stays_away {
                deputy.sync_signal_state(&family);
            }
        }
        let moving = self.current_move()?;
        moving.transfer_stats += sent;
        moving.has_family_ended = family.processes.is_empty();
        moving.image = family;
        Ok(digest)
    }

    /// Keeps the family frozen until home's clocks, which it uses next, have caught up with the latest time it may have
    /// seen.
    ///
    /// Home's clocks fall behind the guest's through drift, and while home is suspended. This is the last thing
    /// before the commit, so that a move which fails does not wait. Returns whether it has waited.
    pub(super) async fn wait_for_clock_catch_up(&mut self) -> Result<bool, MoveError> {
        let source = self.current_incarnation();
        let clocks_at_freeze = source.and_then(|guest| self.guests.get_mut(guest)?.clocks_at_freeze.take());
        let Some(clocks_at_freeze) = clocks_at_freeze else { return Ok(false) };
        let lead = clocks_at_freeze.max_lead_over(self.family.context.family_clocks()?);
        if lead > CLOCK_CATCH_UP_MAX {
            tracing::warn!(
                ?lead,
                "the home node's clocks are behind the program's; its monotonic clocks will jump \
                 backwards"
            );
        } else if !lead.is_zero() {
            tracing::info!(?lead, "waiting for the home node's clocks to catch up with the program's");
            let caught_up = async {
                tokio::time::sleep(lead).await;
                Ok(())
            };
            self.run_unless_cancelled(caught_up).await?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Sends the family's image to the destination and waits until it has built the bodies.
    async fn send_image(
        &mut self,
        guest: Incarnation,
        epoch: Epoch,
        digest: StateDigest,
    ) -> Result<(), MoveError> {
        let moving = self.current_move()?;
        let (family, transfer) = (moving.image.clone(), moving.transfer);
        self.wait_for_matching_threads(&family).await?;
        // A guest may have chosen the PIDs in the image, and must learn nothing about processes outside the family.
        let is_member = |pid: &_| self.family.deputy.as_ref().is_none_or(|deputy| deputy.is_alive(*pid));
        let pids =
            family.processes.iter().map(|process| Some(process.pid.to_local_at_home()).filter(is_member));
        let restrictions = pids.map(|pid| pid.map(read_restrictions).unwrap_or_default()).collect();
        let accept = ToGuest::Accept { epoch, digest, family, restrictions, transfer };
        self.guests.get(guest).ok_or(MoveError::GuestGone)?.send_large(accept)?;
        self.wait_for_reply(guest, HandoffRequest::Accept(epoch, digest)).await?;
        self.wait_for_clock_catch_up().await?;
        Ok(())
    }

    /// Resumes the family at its source guest after an aborted migration.
    async fn resume_at_guest(
        &mut self,
        guest: Incarnation,
        former: Epoch,
        epoch: Epoch,
    ) -> Result<(), MoveError> {
        if self.current_move()?.is_to_home {
            self.resume_deputies();
        }
        self.guests.send(guest, ToGuest::Resume { former, epoch })?;
        self.on_running_at_guest();
        self.wait_for_reply(guest, HandoffRequest::Resume { former, epoch }).await?;
        Ok(())
    }

    /// Delivers the calls, signals and process exits that were deferred during the migration, now that the family runs
    /// at a guest again.
    pub(super) fn on_running_at_guest(&mut self) {
        self.calls.kill_exited_bodies(self.guests.where_family_runs(&self.handoff_state));
        if let Some(target) = self.guests.call_reply_target(&self.handoff_state) {
            self.calls.resend_to_threads(target, &mut self.family);
        }
        self.replay_deferred_calls();
    }

    /// Waits until home has the same threads as the image. Exit messages sent before the freeze may still be in flight.
    pub(super) async fn wait_for_matching_threads(&mut self, family: &FamilyImage) -> Result<(), MoveError> {
        self.wait_for_threads(MoveError::ThreadMismatch, |deputy| deputy.unmatched_threads(family)).await
    }

    /// Waits until `threads`, which lists the shadow threads that hold up the migration, returns none. After a timeout,
    /// returns `error` with that list.
    pub(super) async fn wait_for_threads(
        &mut self,
        error: fn(Vec<String>) -> MoveError,
        threads: impl Fn(&Deputy) -> Vec<String>,
    ) -> Result<(), MoveError> {
        let deadline = tokio::time::Instant::now() + self.step_timeout();
        let remaining = |home: &HomeWarden| home.family.deputy.as_ref().map_or_else(Vec::new, &threads);
        let result = self.run_until_deadline(deadline, |home| remaining(home).is_empty().then_some(())).await;
        result.ok_or_else(|| error(remaining(self)))
    }
}

/// Ends a request after [`DENIAL_DURATION`], and never returns.
async fn end_denial_later(denial: Option<DenialRequest>) -> Infallible {
    if denial.is_some() {
        tokio::time::sleep(DENIAL_DURATION).await;
    }
    drop(denial);
    std::future::pending().await
}

/// Reads the restrictions that a guest must enforce for a process at home.
pub(in crate::home) fn read_restrictions(pid: LocalPid) -> BodyRestrictions {
    BodyRestrictions {
        limits: Limits::read(pid).ok(),
        read_only_ranges: layout::read_only_ranges(pid),
        xsave_size_address: linker::xsave_size_address(pid).ok().flatten(),
    }
}

/// Returns the reply that reports the success of a migration step. There is none for `Discard`, and that for `Take`
/// needs the step's digest.
fn success_reply(request: HandoffRequest) -> Option<HandoffReply> {
    Some(match request {
        HandoffRequest::Prepare(epoch) => HandoffReply::Prepared(epoch),
        HandoffRequest::Copy(epoch) => HandoffReply::Copied(epoch),
        HandoffRequest::Stop(epoch) => HandoffReply::Stopped(epoch),
        HandoffRequest::Accept(epoch, digest) => HandoffReply::Accepted(epoch, digest),
        HandoffRequest::Start(epoch) | HandoffRequest::Resume { epoch, .. } => HandoffReply::Running(epoch),
        HandoffRequest::Take(_) | HandoffRequest::Discard(_) => return None,
    })
}

/// How long a freeze has blocked opens denied. Those that no other family delays can succeed in the rest of its time.
const DENIAL_DURATION: Duration = Duration::from_millis(500);

/// Maximum estimated downtime for sending the remaining memory. The goal is far lower, but rates measured on a busy
/// machine are unreliable.
const DOWNTIME_MAX: Duration = Duration::from_secs(5);

/// The longest time that a family is kept frozen for home's clocks to catch up, so that its monotonic clocks do not
/// step backwards.
pub(in crate::home) const CLOCK_CATCH_UP_MAX: Duration = Duration::from_secs(120);

/// The most by which a guest's wall clock may differ from home's. A program reads the guest's, but its timers and the
/// times of its files follow home's.
const WALL_CLOCK_SKEW_MAX: Duration = Duration::from_secs(3);
