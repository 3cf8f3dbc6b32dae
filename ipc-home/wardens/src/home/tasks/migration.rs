//! Drives one migration from request to outcome, by performing the actions of the [placement](handoff::placement)
//! state machine in order. Each step is executed either at home or by a guest warden.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use handoff::decide::{HomeAction, HomeEvent};
use handoff::{HandoffRequest, Incarnation, Location};
use ipc_home::deputy::{DenialRequest, Deputy};
use machine::priority::PriorityBoost;
use migration::cpu;
use migration::travel::image::FamilyImage;
use tokio::time::{Instant, sleep, timeout};
use transport::Epoch;

use crate::bulk::{USE_HOME_CONNECTION_ADDR, timeout_unless_progressing};
use crate::control::{GuestWardenEndpoint, MoveReport, Sharing};
use crate::endpoints::reachable_address;
use crate::home::family::loss::{LossCause, check_for_truncation};
use crate::home::guests::replies::{PRECOPY_TIMEOUT, STEP_TIMEOUT};
use crate::home::moves::{CLOCK_CATCH_UP_MAX, Migration, MoveKind, departure};
use crate::home::{Event, HomeWarden, MoveError, MoveResult, Recovery, StagingMappings};
use crate::messages::{ToGuest, ToHome};
use crate::{describe, failpoints};

impl HomeWarden {
    /// Performs the pending recall, so that the blocked thread can make its call at home.
    pub(crate) async fn perform_recall(&mut self) {
        let Some(recall) = self.auto_recall.take_pending(&self.family) else { return };
        if self.handoff.is_away() {
            if self.pause_if_reserved_away(&recall.need, false) {
                return self.auto_recall.await_reservation(recall, &self.inbox.sender);
            }
            if let Err(error) = self.migrate_family(MoveKind::AutoRecall, None, Sharing::Together).await {
                self.auto_recall.on_failure(recall, error, &self.inbox.sender);
                if self.auto_recall.has_failed_for_long() && self.family.may_hold_deadlock() {
                    self.loss.give_up(LossCause::HoldDeadlocked, &self.guests);
                }
                return;
            }
        }
        self.auto_recall.on_success(recall, self.handoff.placement().epoch(), &self.context);
    }

    /// Asks the guest to freeze the family if it is a task without a reservation at home, and returns whether it is. All its
    /// threads must wait, because a mapped file may have changed.
    pub(crate) fn pause_if_reserved_away(&mut self, need: &str, is_for_memory: bool) -> bool {
        let mark = self.context.away_mark();
        if !mark.exists() {
            return false;
        }
        mark.record_pause(need, is_for_memory);
        // A family with a direct channel cannot be frozen.
        self.offloads.start_fallbacks(&self.guests);
        if let Some(guest) = self.current_guest() {
            guest.send(ToGuest::AwaitRecall { is_for_memory });
        }
        true
    }

    /// Migrates the family to a guest, or home if `to` is `None`. `sharing` applies only to a process that leaves home.
    pub(crate) async fn migrate_family(
        &mut self,
        kind: MoveKind,
        to: Option<(&str, GuestWardenEndpoint)>,
        sharing: Sharing,
    ) -> MoveResult<MoveReport> {
        if self.last_exit.release(&mut self.calls) {
            self.replay_deferred_calls();
        }
        self.adoptions.on_migration(kind == MoveKind::AutoRecall);
        let _priority_boost = PriorityBoost::start();
        let started = Instant::now().into_std();
        self.current_move = Migration::new(kind, self.transfers.next_id(), sharing);
        let size_while_away = |home: &HomeWarden| {
            let deputy = home.family.deputy.as_ref().filter(|_| home.handoff.is_away())?;
            Some((u32::try_from(deputy.pids().count()).unwrap_or(u32::MAX), home.family.is_alone()))
        };
        let before = size_while_away(self);
        let moved = match self.open_destination(to).await {
            Ok(location) => self.run_handoff(HomeEvent::MigrationRequested(location)).await,
            Err(error) => Err(error),
        };
        // Any other guest warden that was not dismissed has died.
        self.guests.retain_only(self.current_incarnation());
        if self.current_guest().is_some() {
            self.transfers.stop_sending();
        }
        let done = std::mem::take(&mut self.current_move);
        self.replay_deferred_calls();
        self.update_recovery();
        moved?;
        let at = to.map_or(&*self.context.settings.node_name, |(node, _)| node);
        let report = done.into_report(at, self.handoff.placement().epoch(), started)?;
        Ok(match size_while_away(self).or(before) {
            Some((processes, is_alone)) => MoveReport { processes: Some(processes), is_alone, ..report },
            None => report,
        })
    }

    /// Waits until all direct channels have fallen back, and connects to the destination unless that is home.
    async fn open_destination(&mut self, to: Option<(&str, GuestWardenEndpoint)>) -> MoveResult<Location> {
        self.offloads.start_fallbacks(&self.guests);
        let all_closed = |home: &mut HomeWarden| (!home.offloads.is_in_use()).then_some(());
        let closed = self.run_until_deadline(Instant::now() + STEP_TIMEOUT, all_closed).await;
        closed.ok_or_else(|| self.offloads.fallback_timeout_error())?;
        let Some((node, accept)) = to else {
            // Every migration home passes this check, whatever requested it.
            let may_return = self.family.may_come_home();
            return if may_return { Ok(Location::Home) } else { Err(MoveError::ConfinedCannotReturn) };
        };
        let (incarnation, connecting) = self.guests.dial(accept);
        self.handoff.decide(HomeEvent::GuestJoined(incarnation));
        let is_gone = move |home: &mut HomeWarden| {
            (!home.handoff.is_active_guest(incarnation) || home.handoff.placement().is_lost())
                .then(|| Err(MoveError::GuestGone))
        };
        let connected = self.run_until(connecting, is_gone).await;
        let connected = connected.inspect_err(|_| self.handoff.decide(HomeEvent::GuestGone(incarnation)))?;
        self.family.read_switches();
        self.guests.add_connected(incarnation, (node, accept.key), connected, &self.family, &self.calls);
        Ok(Location::Guest(incarnation))
    }

    /// Performs the steps that follow from a request for a migration or a recovery point.
    pub(super) async fn run_handoff(&mut self, request: HomeEvent) -> MoveResult {
        self.handoff.decide(request);
        let mut outcome = None;
        loop {
            let Some(action) = self.handoff.next_action() else {
                if let Some(outcome) = outcome.take() {
                    return outcome;
                }
                // The last message was not a valid reply to the pending request.
                let (location, request) =
                    self.handoff.placement().pending_request().ok_or(MoveError::NoMigration)?;
                self.handoff.decide(HomeEvent::RequestFailed(location, request));
                continue;
            };
            match action {
                HomeAction::RecordEpoch(epoch) => self.current_move.reserve_epochs(epoch, &mut self.handoff),
                HomeAction::Send(location, request) => {
                    if !self.current_move.begin_step((location, request), &mut self.handoff, &self.family) {
                        continue;
                    }
                    let done = match location {
                        Location::Home => self.step_at_home(request).await,
                        Location::Guest(guest) if self.current_move.is_point() => {
                            self.step_of_point(guest, request).await
                        }
                        Location::Guest(guest) => self.step_at_guest(guest, request).await,
                    };
                    self.current_move.end_step((location, request), done, &mut self.handoff);
                }
                HomeAction::DismissGuest(guest, epoch) => {
                    failpoints::trigger_if_set("home", "to discard");
                    self.guests.dismiss(guest, epoch);
                    if !self.handoff.is_away() && self.family.deputy.is_none() {
                        departure::discard(&self.transfers, &mut self.family, &mut self.calls);
                    }
                }
                HomeAction::Migrated | HomeAction::Recovered => {
                    self.current_move.on_migrated(&mut self.family);
                    if self.current_guest().is_some() {
                        self.on_running_at_guest();
                    } else {
                        self.finish_homecoming();
                    }
                    outcome = Some(Ok(()));
                }
                HomeAction::PointFinished => outcome = Some(self.current_move.take_step_outcome()),
                HomeAction::MigrationRefused(reason)
                | HomeAction::NotMigrated(reason)
                | HomeAction::FamilyLost(reason) => {
                    let earlier = outcome.and_then(Result::err);
                    outcome = Some(Err(self.current_move.take_error(reason, earlier)));
                }
            }
        }
    }

    async fn step_at_home(&mut self, request: HandoffRequest) -> MoveResult {
        match request {
            HandoffRequest::Prepare(_) => self.prepare_to_receive_memory().await?,
            HandoffRequest::Copy(_) => {
                let next = self.guests.at_location(self.handoff.placement().destination());
                let dialled = self.current_move.dial(next, &mut self.transfers)?;
                // The pages thread connects while this one sets up the tracking.
                let sources = self.current_move.departure.start_write_tracking(&self.family).await?;
                self.wait_for_transfer(dialled).await?;
                let copied = self.current_move.start_precopy(sources, &mut self.transfers, &self.family)?;
                let sent = timeout(PRECOPY_TIMEOUT, self.wait_for_transfer(copied)).await;
                self.current_move.on_precopied(sent.map_err(|_| MoveError::CopyTimeout)??, true)?;
            }
            HandoffRequest::Stop(_) => self.current_move.departure.freeze(&mut self.family)?,
            HandoffRequest::Take(_) => {
                let final_round = self.current_move.capture(&mut self.family, &mut self.transfers)?;
                let summary = self.wait_for_transfer(final_round).await?;
                self.current_move.on_final_round_sent(summary)?;
            }
            HandoffRequest::Accept(..) => self.accept_at_home().await?,
            HandoffRequest::Start(_) => self.current_move.start_at_home(&mut self.family)?,
            HandoffRequest::Resume { .. } => {
                self.family.shared_memory().release_space();
                self.current_move.departure.thaw();
                departure::discard(&self.transfers, &mut self.family, &mut self.calls);
            }
            // After an aborted migration home there is nothing to discard, and the deputies continue.
            HandoffRequest::Discard(_) if self.family.deputy.is_some() => {}
            HandoffRequest::Discard(_) => {
                let deputized = self.current_move.departure.become_deputies(&mut self.family);
                // The bodies cannot continue without deputies.
                deputized.inspect_err(|_| self.guests.dismiss_current(&self.handoff))?;
                self.loss.on_departure();
                if self.family.recovery_dir().is_some() {
                    self.recovery.start(&mut self.current_move, &mut self.family, &self.inbox.sender);
                    self.update_recovery();
                }
                self.family.shared_memory().free_stale_content();
                // A process may already be blocked opening the shared memory.
                self.family.on_shm_open(self.handoff.is_away(), &mut self.auto_recall);
                // Stop tracking only now: the kernel drops tracking at once for memory that was moved aside, but needs
                // 14 ms per 256 MiB otherwise.
                self.transfers.ensure_thread()?.stop_dirty_tracking();
            }
        }
        Ok(())
    }

    pub(super) async fn step_at_guest(&mut self, guest: Incarnation, request: HandoffRequest) -> MoveResult {
        // Only one request is outstanding at a time, so any queued reply belongs to an earlier one.
        self.guests.replies.drop_step_replies(guest);
        match request {
            HandoffRequest::Prepare(epoch) => {
                let source = self.guests.holding_family(&self.handoff);
                let prepare = self.current_move.prepare_request(epoch, source, &mut self.family)?;
                self.guests.send(guest, prepare)?;
                let reply = self.wait_for_reply(guest, request).await?;
                self.current_move.on_prepared(reply, self.guests.get_mut(guest), &mut self.family)?;
            }
            HandoffRequest::Copy(epoch) => self.precopy_from_guest(guest, epoch).await?,
            HandoffRequest::Stop(epoch) => {
                let to_home = self.handoff.is_coming_home();
                let deputy = self.family.deputy.as_ref().filter(|_| to_home);
                let denial = deputy
                    .and_then(|deputy| deputy.deny_opens_that_delay_freeze(self.auto_recall.has_failed()));
                self.guests.send(guest, ToGuest::Stop { epoch, to_home })?;
                let reply = tokio::select! {
                    reply = self.wait_for_reply(guest, request) => reply?,
                    never = end_denial_later(denial) => match never {},
                };
                if let (ToHome::Stopped { clocks, .. }, Some(source)) = (reply, self.guests.get_mut(guest)) {
                    source.clocks_at_freeze = clocks;
                }
            }
            HandoffRequest::Take(epoch) => {
                if self.handoff.is_coming_home() {
                    self.family.deputy.as_mut().ok_or(MoveError::NoDeputies)?.recall()?;
                    // Processes that have died in the meantime must not be restored at home.
                    self.family.collect_wait_statuses();
                    self.apply_deputy_effects();
                    for pid in self.calls.take_exited() {
                        self.guests.get(guest).ok_or(MoveError::GuestGone)?.kill_body(pid);
                    }
                }
                self.guests.send(guest, ToGuest::Take { epoch, transfer: self.current_move.transfer() })?;
                let reply = self.wait_for_reply(guest, request).await?;
                self.current_move.on_taken(reply, !self.handoff.is_coming_home(), &mut self.family)?;
            }
            HandoffRequest::Accept(epoch, digest) => {
                self.wait_for_threads(MoveError::ThreadMismatch, Deputy::unmatched_threads).await?;
                let accept = self.current_move.accept_request(epoch, digest, &self.family);
                self.guests.get(guest).ok_or(MoveError::GuestGone)?.send_large(accept)?;
                self.wait_for_reply(guest, request).await?;
                self.wait_for_clock_catch_up().await?;
            }
            HandoffRequest::Start(epoch) => {
                // This guest had no family to hold when an earlier notice was sent.
                if self.check_mapped_files() {
                    self.on_mapped_file_write();
                }
                self.guests.send(guest, ToGuest::Start { epoch })?;
                self.wait_for_reply(guest, request).await?;
                let Some(deadline) = self.current_move.on_started_at_guest(&self.family) else {
                    return Ok(());
                };
                let is_for_faults =
                    |event: &Event| matches!(event, Event::FetchFilePages(..) | Event::StreamOpened(..));
                while let Some(event) = self.inbox.next_if(deadline.into(), is_for_faults).await {
                    self.handle(event);
                }
            }
            HandoffRequest::Resume { former, epoch } => {
                if self.current_move.is_to_home() {
                    self.family.deputy.iter_mut().for_each(Deputy::cancel_recall);
                    self.staging.free_all(&mut self.family, &self.transfers);
                    self.apply_deputy_effects();
                }
                self.guests.send(guest, ToGuest::Resume { former, epoch })?;
                self.on_running_at_guest();
                self.wait_for_reply(guest, request).await?;
            }
            // A guest warden is discarded by dismissing it.
            HandoffRequest::Discard(_) => {}
        }
        Ok(())
    }

    /// Prepares to receive memory. Home opens the connection itself, because it may not be reachable from outside.
    pub(super) async fn prepare_to_receive_memory(&mut self) -> MoveResult {
        check_for_truncation(false, &mut self.family, &self.guests, &self.handoff)?;
        let guest = self.guests.holding_family(&self.handoff).ok_or(MoveError::AlreadyHome)?;
        let bulk = self.transfers.ensure_thread()?;
        bulk.allow_peer(guest.key_hash);
        bulk.ignore_transfers_before(self.current_move.transfer());
        let mut pages = reachable_address(&guest.connection, bulk.addr());
        if let Some(guest_address) = guest.reachable_transfer_address() {
            let dialled = bulk.dial(guest_address, guest.key_hash);
            match self.wait_for_transfer(dialled).await {
                Ok(()) => pages = USE_HOME_CONNECTION_ADDR,
                Err(reason) => tracing::info!(
                    reason = describe(&reason),
                    "cannot connect to the guest to fetch memory; the guest must connect to home instead"
                ),
            }
        }
        self.current_move.receive_at(pages);
        Ok(())
    }

    /// Asks the guest to pre-copy memory while the family runs there.
    async fn precopy_from_guest(&mut self, guest: Incarnation, epoch: Epoch) -> MoveResult {
        self.family.release_unopenable_shm(self.guests.holding_family(&self.handoff));
        let mut rounds = true;
        loop {
            let next = self.guests.at_location(self.handoff.placement().destination());
            let key = next.map_or_else(|| self.context.key.hash(), |next| next.key_hash);
            let reply = async {
                self.guests.send(guest, self.current_move.copy_request(epoch, key, rounds, None)?)?;
                self.wait_for_reply(guest, HandoffRequest::Copy(epoch)).await
            };
            let error = match reply.await {
                Ok(ToHome::Copied { transfer, sent, is_evicted, .. })
                    if transfer == self.current_move.transfer() =>
                {
                    return self.current_move.on_precopied(sent, rounds && !is_evicted);
                }
                // A late reply to the first attempt, which was wrongly considered failed.
                Ok(_) => MoveError::WrongTransferId,
                Err(error) => error,
            };
            if !rounds || !self.handoff.is_coming_home() || !self.handoff.is_active_guest(guest) {
                return Err(error);
            }
            // Pre-copy fails if no thread can create staging mappings, as under a job-control stop. Send everything after
            // the freeze then.
            let reason = describe(&error);
            tracing::info!(
                reason,
                "pre-copy to home failed; all memory will be sent after the family is frozen"
            );
            self.current_move.restart_transfer(&mut self.transfers);
            self.prepare_to_receive_memory().await?;
            rounds = false;
        }
    }

    /// Waits until the memory has arrived and been verified, and until every thread at home is stopped and ready. No
    /// thread runs yet.
    async fn accept_at_home(&mut self) -> MoveResult {
        let transfer = self.current_move.transfer();
        let received = self.transfers.ensure_thread()?.wait_complete(transfer);
        // Use a timeout, because nothing else detects a broken memory connection while the guest warden is alive.
        let (progress, received) = (Arc::clone(self.transfers.progress()), self.wait_for_transfer(received));
        let received =
            timeout_unless_progressing(STEP_TIMEOUT, 1, || progress.snapshot().bytes, received).await;
        self.current_move.verify_memory(received.ok_or(MoveError::NoMemoryArrived)??)?;
        cpu::check_registers(self.current_move.image())?;
        loop {
            self.wait_for_threads(MoveError::ThreadMismatch, Deputy::unmatched_threads).await?;
            // A thread that is not ready when the others are released would stay stopped forever.
            self.wait_for_threads(MoveError::ThreadsNotStopped, |deputy, _| deputy.threads.unstopped())
                .await?;
            let deputy = self.family.deputy.as_ref().ok_or(MoveError::NoDeputies)?;
            deputy.check_signal_queue_space(self.current_move.image())?;
            // This waits at most once. Signals may arrive meanwhile, so the checks are then repeated.
            if !self.wait_for_clock_catch_up().await? {
                break;
            }
        }
        if self.family.shared_memory().has_openable_objects() {
            // The program could not execute a file that is still open for writing.
            let closed = self.transfers.ensure_thread()?.finish_receiving(transfer);
            self.wait_for_transfer(closed).await?;
        }
        // No more is written, so a later truncation has its usual effect.
        check_for_truncation(true, &mut self.family, &self.guests, &self.handoff)
    }

    /// Keeps the family frozen until home's clocks, which it uses next, have caught up with the latest time it may have
    /// seen.
    ///
    /// Home's clocks fall behind the guest's through drift, and while home is suspended. This is the last thing
    /// before the commit, so that a move which fails does not wait. Returns whether it has waited.
    async fn wait_for_clock_catch_up(&mut self) -> MoveResult<bool> {
        let clocks_at_freeze =
            self.current_incarnation().and_then(|source| self.guests.take_clocks_at_freeze(source));
        let Some(clocks_at_freeze) = clocks_at_freeze else { return Ok(false) };
        let lead = clocks_at_freeze.max_lead_over(self.context.family_clocks()?);
        if lead > CLOCK_CATCH_UP_MAX {
            tracing::warn!(
                ?lead,
                "the home node's clocks are behind the program's; its monotonic clocks will jump \
                 backwards"
            );
        } else if !lead.is_zero() {
            tracing::info!(?lead, "waiting for the home node's clocks to catch up with the program's");
            let caught_up = async {
                sleep(lead).await;
                Ok(true)
            };
            return self.run_unless_cancelled(caught_up).await;
        }
        Ok(false)
    }

    /// Waits until `threads`, which lists the shadow threads that hold up the migration, returns none. After a timeout,
    /// returns `error` with that list. Exit messages sent before the freeze may still be in flight.
    async fn wait_for_threads(
        &mut self,
        error: fn(Vec<String>) -> MoveError,
        threads: fn(&Deputy, &FamilyImage) -> Vec<String>,
    ) -> MoveResult {
        let deadline = Instant::now() + self.current_move.step_timeout(&self.family);
        let remaining = |HomeWarden { family, current_move, .. }: &HomeWarden| {
            family.deputy.as_ref().map_or_else(Vec::new, |deputy| threads(deputy, current_move.image()))
        };
        let result = self.run_until_deadline(deadline, |home| remaining(home).is_empty().then_some(())).await;
        result.ok_or_else(|| error(remaining(self)))
    }

    /// Delivers the calls, signals and process exits that were deferred during the migration, now that the family runs
    /// at a guest again.
    fn on_running_at_guest(&mut self) {
        self.calls.kill_exited_bodies(self.guests.where_family_runs(&self.handoff));
        if let Some(target) = self.guests.call_reply_target(&self.handoff) {
            self.calls.resend_to_threads(target, &mut self.family);
        }
        self.replay_deferred_calls();
    }

    /// Drops the deputies, call streams and incoming transfers once the family runs natively at home.
    pub(super) fn finish_homecoming(&mut self) {
        self.family.finish_homecoming();
        // Otherwise the next warden would see this one as an outsider that has the shared memory open.
        self.transfers.stop_receiving();
        self.staging = StagingMappings::default();
        self.calls.clear();
        self.recovery = Recovery::default();
    }
}

/// Ends a request after [`DENIAL_DURATION`], and never returns.
async fn end_denial_later(denial: Option<DenialRequest>) -> Infallible {
    if denial.is_some() {
        sleep(DENIAL_DURATION).await;
    }
    drop(denial);
    std::future::pending().await
}

/// How long a freeze has blocked opens denied. Those that no other family delays can succeed in the rest of its time.
const DENIAL_DURATION: Duration = Duration::from_millis(500);
