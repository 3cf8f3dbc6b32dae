//! Drives one migration from request to outcome, by performing the actions of the [placement](handoff::placement)
//! state machine in order.

use std::net::SocketAddr;
use std::time::Instant;

use handoff::decide::{HomeAction, HomeEvent};
use handoff::placement::Reason;
use handoff::{HandoffReply, HandoffRequest, Incarnation, Location};
use ipc_home::deputy::Deputy;
use machine::priority::PriorityBoost;
use migration::travel::image::FamilyImage;
use transport::Epoch;

use super::HomeWarden;
use super::auto_recall::CONFINED;
use super::claims::Claims;
use super::departing::DepartingProcesses;
use super::guests::GUEST_GONE;
use crate::bulk::TransferStats;
use crate::common::describe;
use crate::control::{Accept, MoveReport};
use crate::failpoints;

/// The data of a migration in progress, apart from its phase.
pub(super) struct Move {
    /// The source location.
    from: Location,
    /// The destination.
    pub(super) to: Location,
    /// Transfer ID, included in every memory frame.
    pub(super) transfer: u64,
    /// Address of the memory receiver.
    pub(super) pages: Option<SocketAddr>,
    /// Statistics of the memory sent so far.
    pub(super) sent: TransferStats,
    /// The processes that are leaving home, if home is the source.
    pub(super) departing: DepartingProcesses,
    /// Claims on the processes that are leaving home.
    pub(super) claims: Claims,
    /// The captured image of the family.
    pub(super) family: FamilyImage,
    /// The request in progress and its recipient, if a reply is awaited.
    step: Option<(Location, HandoffRequest)>,
    /// Number of calls with lasting side effects that were executed before the commit.
    effects_before: u64,
    /// The error message of the failed step.
    error: String,
    started: Instant,
    /// When the freeze started.
    stopped: Option<Instant>,
    resumed: Option<Instant>,
}

impl HomeWarden {
    /// Migrates the family to a guest or home, handling other events in the meantime.
    pub(super) async fn relocate(&mut self, to: Option<(&str, Accept)>) -> Result<MoveReport, String> {
        let _priority_boost = PriorityBoost::start();
        self.current_move = Some(Move::begin(self.placement().location(), self.next_transfer()));
        let node = to.as_ref().map_or(self.settings.node_name.clone(), |(node, _)| (*node).to_owned());
        let moved = self.migrate_to(to).await;
        // Any other guest warden that was not dismissed has died.
        self.guests.retain_only(self.current_guest().map(|guest| guest.number));
        let done = self.current_move.take();
        self.replay_deferred();
        moved?;
        let Move { started, stopped, resumed, sent, .. } = done.ok_or(NO_MOVE)?;
        let (stopped, resumed) = (stopped.unwrap_or(started), resumed.unwrap_or(started));
        Ok(self.report(&node, started, resumed - stopped, sent))
    }

    async fn migrate_to(&mut self, to: Option<(&str, Accept)>) -> Result<(), String> {
        self.fall_back_all().await?;
        let location = match to {
            // Every migration home passes this check, whatever requested it.
            None if !self.accepts_recall() => return Err(CONFINED.to_owned()),
            None => Location::Home,
            Some((node, accept)) => self.dial(node, accept).await?,
        };
        self.run_move(location).await
    }

    async fn run_move(&mut self, to: Location) -> Result<(), String> {
        self.current_move()?.to = to;
        self.decide(HomeEvent::MoveRequested(to));
        let mut outcome = None;
        loop {
            let Some(action) = self.pending_actions.pop_front() else {
                if let Some(outcome) = outcome.take() {
                    return outcome;
                }
                // The last message was not a valid reply to the pending request.
                let (location, request) = self.placement().pending_request().ok_or(NO_MOVE)?;
                self.decide(HomeEvent::Failed(location, request));
                continue;
            };
            match action {
                HomeAction::Record(epoch) => {
                    let event = self.record_epochs(epoch);
                    self.decide(event);
                }
                HomeAction::Send(location, request) => self.execute_step(location, request).await,
                HomeAction::Dismiss(Incarnation(guest), epoch) => {
                    self.dismiss(guest, epoch);
                    if !self.is_away() && self.deputy.is_none() {
                        self.clear_migration_state();
                    }
                }
                HomeAction::Moved => outcome = Some(self.finish_move().await),
                HomeAction::Refused(reason) | HomeAction::NotMoved(reason) | HomeAction::Lost(reason) => {
                    outcome = Some(Err(self.describe_failure(reason)));
                }
            }
        }
    }

    /// Executes a request at a location, unless it has been superseded.
    async fn execute_step(&mut self, location: Location, request: HandoffRequest) {
        let is_awaited = !matches!(request, HandoffRequest::Discard(_));
        if is_awaited && !self.decisions.awaits(location, request) {
            return;
        }
        tracing::debug!(?location, ?request, "starting a migration step");
        failpoints::hit("home", &format!("to {}", request.name()));
        if let Some(moving) = &mut self.current_move {
            moving.on_step_started(location, request);
        }
        if let HandoffRequest::Start(epoch) = request {
            self.commit(epoch);
        }
        let done = match location {
            Location::Home => self.step_at_home(request).await,
            Location::Guest(Incarnation(number)) => self.step_at_guest(number, request).await,
        };
        if let Some(moving) = &mut self.current_move {
            moving.on_step_finished(&done);
        }
        match done {
            Ok(None) => {}
            Ok(Some(reply)) => {
                self.decide(HomeEvent::Replied(location, reply));
            }
            // The request was superseded, and the superseding event determines the outcome.
            Err(reason) if is_awaited && !self.decisions.awaits(location, request) => {
                tracing::debug!(?location, ?request, reason, "the migration step was superseded");
            }
            Err(reason) => {
                tracing::info!(?location, ?request, reason, "a migration step failed");
                self.set_move_error(reason);
                self.decide(HomeEvent::Failed(location, request));
            }
        }
    }

    /// Returns whether the current operation is cancelled, because the body is lost or the migration step was
    /// superseded. A superseded step does not cancel a new program that is being sent.
    pub(super) fn is_cancelled(&self) -> bool {
        let step = self
            .current_move
            .as_ref()
            .filter(|_| !self.programs.are_starting())
            .and_then(|moving| moving.step);
        self.placement().is_lost()
            || step.is_some_and(|(location, request)| !self.decisions.awaits(location, request))
    }

    /// Records the commit, before `Start` is sent to the destination.
    fn commit(&mut self, epoch: Epoch) {
        if let Err(error) = self.record_commit(epoch) {
            // The epoch is already reserved on disk, so the failure only misleads readers of the file.
            tracing::warn!(error = describe(error), "cannot write the committed epoch to the epoch file");
        }
        let executed = self.deputy.as_ref().map_or(0, Deputy::side_effect_calls);
        if let Some(moving) = &mut self.current_move {
            moving.effects_before = executed;
        }
        failpoints::hit("home", "committed");
    }

    /// Completes a migration once the family runs at the destination and the source has been released.
    async fn finish_move(&mut self) -> Result<(), String> {
        let Move { from, effects_before, .. } = *self.current_move()?;
        self.effects_before = effects_before;
        let Some(guest) = self.current_guest() else {
            self.finish_homecoming();
            return Ok(());
        };
        let (key, pages) = (guest.accept.key, guest.pages.map(|pages| guest.reachable_address(pages)));
        self.on_running_at_guest();
        // Connect for sending new programs. After a migration from home, that connection already exists.
        if let (Location::Guest(_), Some(pages)) = (from, pages) {
            let dialled = self.bulk()?.dial(pages, key);
            if let Err(reason) = self.wait_for_bulk(dialled).await {
                tracing::warn!(
                    reason,
                    "cannot open the memory connection to the guest; programs that the family executes \
                 will stay at home"
                );
            }
        }
        Ok(())
    }

    /// Returns the migration in progress.
    pub(super) fn current_move(&mut self) -> Result<&mut Move, String> {
        self.current_move.as_mut().ok_or_else(|| NO_MOVE.to_owned())
    }

    /// Returns whether a migration home is in progress.
    pub(super) fn is_coming_home(&self) -> bool {
        self.placement().destination() == Some(Location::Home)
    }

    fn describe_failure(&self, reason: Reason) -> String {
        match (reason, &self.current_move) {
            (Reason::Busy, _) => "busy: moving".to_owned(),
            (Reason::AlreadyThere, _) => "the family is already on that node".to_owned(),
            (Reason::Lost, _) => "the family has been lost with its guest".to_owned(),
            (Reason::LocationGone(_), _) => GUEST_GONE.to_owned(),
            (_, moving) => moving.as_ref().map_or_else(String::new, |moving| moving.error.clone()),
        }
    }

    /// Stores the error message for the migration's outcome.
    pub(super) fn set_move_error(&mut self, reason: String) {
        if let Some(moving) = &mut self.current_move {
            moving.error = reason;
        }
    }
}

impl Move {
    fn begin(from: Location, transfer: u64) -> Move {
        Move {
            from,
            to: Location::Home,
            transfer,
            pages: None,
            sent: TransferStats::default(),
            departing: DepartingProcesses::default(),
            claims: Claims::default(),
            family: FamilyImage::default(),
            step: None,
            effects_before: 0,
            error: String::new(),
            started: Instant::now(),
            stopped: None,
            resumed: None,
        }
    }

    fn on_step_started(&mut self, location: Location, request: HandoffRequest) {
        self.step = (!matches!(request, HandoffRequest::Discard(_))).then_some((location, request));
        if let HandoffRequest::Stop(_) = request {
            self.stopped = Some(Instant::now());
        }
    }

    fn on_step_finished(&mut self, reply: &Result<Option<HandoffReply>, String>) {
        self.step = None;
        if let Ok(Some(HandoffReply::Running(_))) = reply {
            self.resumed = Some(Instant::now());
        }
    }
}

const NO_MOVE: &str = "no migration is in progress";
