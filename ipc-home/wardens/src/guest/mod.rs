//! The guest warden, which supervises the bodies of one family on this node.
//!
//! [`GuestWarden`] only connects parts that own their state. A family passes through them in this order:
//! [`FamilySetup`] creates it, [`arrival`] builds its processes, [`CallStreams`] and [`PeerGuestLinks`] carry its
//! calls, and [`Departure`] freezes it and sends it on. [`requests`] routes home's messages to these parts.
//!
//! Each turn of the event loop calls them in this order:
//!
//! 1. [`CountsSentHome`] sends the counts of refused calls, if they are due.
//! 2. One [`Event`] goes to the part that it concerns. The warden exits here if it must. After a call that the file cache
//!    has answered, only step 4 follows.
//! 3. [`Arrivals`] starts the new programs whose previous body has exited.
//! 4. [`PeerGuestLinks`] and then [`CallStreams`] carry out what the bodies have asked for.
//! 5. The family is paused if home has been unreachable for too long, or if memory is running out.
//! 6. [`Departure`] advances the pending handoff step.
//! 7. Step 4 is repeated, because freezing produces messages for home.

mod adoption;
mod arrival;
mod call_streams;
mod channels;
mod clocks;
mod departure;
mod error;
mod family;
mod home_link;
mod identity;
mod low_memory;
mod next_call;
mod preparation;
mod progress;
mod reports;
mod requests;
mod shared;
mod start;
mod wakeup;

pub use low_memory::usable_family_bytes;
pub(super) use start::run;

use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use handoff::HandoffRequest;
use handoff::decide::{self, ExitReason, GuestEvent};
use ipc_home::protocol::ToBody;
use machine::pid::HomePid;
use machine::reason::ReasonCode;
use machine::spin::AdaptiveSpin;
use machine::sys::{seccomp, wait};
use migration::process::tracee::Waiter;
use migration::travel::digest::Transfer;
use tokio::sync::mpsc;
use tokio::time::timeout;
use transport::Epoch;
use transport::endpoint::Closed;

use self::arrival::{Arrivals, ArrivingImage};
use self::call_streams::CallStreams;
use self::channels::{ChannelEvent, PeerGuestLinks};
use self::departure::Departure;
use self::error::{GuestError, StepError};
use self::family::FamilyStage;
use self::home_link::HomeLink;
use self::identity::WardenContext;
use self::next_call::NextCallWait;
use self::preparation::FamilySetup;
use self::reports::CountsSentHome;
use self::wakeup::Wakeup;
use crate::backlog::BacklogReservation;
use crate::bulk::{FinalRoundSummary, MappingSetupRequest, ProgressSnapshot, TransferError, TransferStats};
use crate::control::{FromWarden, ToWarden};
use crate::control_socket::{ActivityWatcher, AgentRequest};
use crate::describe;
use crate::freezing::Purpose;
use crate::memory::PageFetchReply;
use crate::messages::{ToGuest, ToHome};
use crate::readiness::watch_signals;
use crate::streams::Frame;

/// An input to the guest warden's event loop.
enum Event {
    /// A traced process may have a new wait status.
    Sigchld,
    TrappedCall(seccomp::Notification),
    /// The userfaultfd of the process with this PID is readable.
    PageFault(HomePid),
    /// A message on the control stream, or `None` when that stream has ended.
    FromHome(Option<(ToGuest, BacklogReservation)>),
    /// A message on the call stream of the thread with this ID.
    CallMessage(HomePid, Frame<ToBody>),
    PagesFetched(Frame<PageFetchReply>),
    /// The pre-copy rounds of this transfer have finished, or have failed.
    PrecopyFinished(HandoffRequest, u64, Result<TransferStats, TransferError>),
    /// The final pass of this transfer has been sent, or has failed.
    FinalRoundSent(u64, Result<FinalRoundSummary, TransferError>),
    /// The memory transfer of a migration step that home is waiting for has advanced.
    TransferProgress(ProgressSnapshot),
    /// Incoming pages cannot be written until these mappings have been set up.
    MappingRequest(MappingSetupRequest),
    /// All memory of the family has arrived, or its transfer has failed.
    MemoryReceived(ArrivingImage, Result<Transfer, TransferError>),
    AgentRequest(AgentRequest),
    /// The link to home has gone silent or has recovered.
    LinkHealthChanged,
    DirectChannel(ChannelEvent),
    /// The family's memory has passed a level at which it must be checked.
    MemoryAlarm,
    TimerExpired,
}

impl Event {
    /// Returns whether the event also occurs while the family is idle.
    fn is_routine(&self) -> bool {
        match self {
            Event::LinkHealthChanged
            | Event::MemoryAlarm
            | Event::FromHome(Some((ToGuest::Pong | ToGuest::Measure, _))) => true,
            Event::AgentRequest(request) => request.is_query(),
            _ => false,
        }
    }
}

type EventSender = mpsc::UnboundedSender<Event>;

/// Supervises the bodies of one family on this node. The fields are dropped in this order: the family must be
/// gone before `preparation` releases its cgroups.
struct GuestWarden {
    context: Rc<WardenContext>,
    waiter: Rc<Waiter>,
    home: HomeLink,
    call_streams: CallStreams,
    stage: FamilyStage,
    family_setup: FamilySetup,
    peer_guest_links: PeerGuestLinks,
    wakeup: Wakeup,
    departure: Departure,
    arrivals: Arrivals,
    reported_counts: CountsSentHome,
    activity_watcher: ActivityWatcher,
    /// The handoff state machine, which decides when the family starts, pauses, resumes or is discarded on this guest.
    state_machine: decide::GuestMachine,
    /// The error of the migration step that has just failed, kept for the `Failed` reply to home.
    step_error: Option<StepError>,
    /// Set when the warden must exit.
    exit_reason: Option<ExitReason>,
}

impl GuestWarden {
    async fn serve(
        &mut self,
        events: EventSender,
        mut inbox: mpsc::UnboundedReceiver<Event>,
    ) -> Result<(), GuestError> {
        watch_signals(self.waiter.event_signalfd(), move || drop(events.send(Event::Sigchld)))?;
        // Spinning helps or hinders depending on whether the warden waits for home or for a body on its own core.
        let (mut spin_for_home, mut spin_for_body) =
            (AdaptiveSpin::default(), AdaptiveSpin::for_local_thread());
        let (mut next_call, mut answered) = (NextCallWait::new(), None::<Rc<OwnedFd>>);
        loop {
            // Poll, because a pending step may be blocked by something that produces no event.
            let must_poll = self.departure.pending_step().is_some()
                || self.state_machine.is_pause_due()
                || self.stage.supervisor().is_some_and(|guest| guest.pager.is_dropping_pages());
            let wait_max = match self.stage.supervisor() {
                _ if must_poll => Some(FREEZE_RETRY_INTERVAL),
                guest => guest.and_then(|guest| self.reported_counts.send_refused_calls(guest, &self.home)),
            };
            let has_sent = self.call_streams.take_has_sent();
            let has_channels =
                self.stage.supervisor().is_some_and(|guest| !guest.bodies.uplink.channels().is_empty());
            let event = match wait_max {
                _ if self.waiter.may_have_missed_events() => Some(Event::Sigchld),
                None if let Some(listener) = answered.take().filter(|_| self.home.backlog.has_space())
                    && let Some(event) =
                        next_call.next_event(&listener, &mut inbox, has_sent || has_channels).await =>
                {
                    Some(event)
                }
                None if has_sent => spin_for_home.next_event(&mut inbox).await,
                None => spin_for_body.next_event(&mut inbox).await,
                Some(limit) => timeout(limit, inbox.recv()).await.unwrap_or(Some(Event::Sigchld)),
            };
            let Some(event) = event else { return Ok(()) };
            let (is_routine, is_call) = (event.is_routine(), matches!(event, Event::TrappedCall(_)));
            self.handle_event(event).await?;
            answered = self.stage.supervisor().and_then(|guest| guest.bodies.take_answered_listener());
            if is_call && answered.is_some() && !must_poll {
                self.perform_body_io();
                continue;
            }
            if !is_routine || self.state_machine.is_migrating() {
                self.activity_watcher.notify();
                self.home.monitor.iter().for_each(|monitor| monitor.on_activity());
            }
            match self.exit_reason {
                None => {}
                Some(ExitReason::DiscardedByHome) => return Ok(()),
                Some(ExitReason::LeaseExpired) => return Err(GuestError::LeaseExpired),
                Some(ExitReason::StartTimedOut) => return Err(GuestError::HomeLostBeforeStart),
                Some(ExitReason::HomeWardenExited) => return Err(GuestError::ConnectionClosed),
            }
            self.arrivals.start_programs(&mut self.stage, &self.home, &self.family_setup.cgroups).await;
            self.perform_body_io();
            self.pause_if_home_silent();
            self.leave_if_low_on_memory();
            // A freeze may find all threads already stopped, so check again right after starting it.
            if matches!(self.departure.pending_step(), Some(departure::PendingStep::Freeze { .. })) {
                self.advance_departure();
            }
            self.advance_departure();
            self.perform_body_io();
        }
    }

    async fn handle_event(&mut self, event: Event) -> Result<(), GuestError> {
        match (event, self.stage.supervisor()) {
            (Event::TrappedCall(notification), Some(guest)) => {
                guest.on_seccomp_notification(notification);
                channels::serve_following_calls(guest);
            }
            (Event::PageFault(pid), Some(guest)) => guest.pager.handle_uffd_events(&mut guest.bodies, pid),
            (Event::CallMessage(tid, (message, tail, _charge)), Some(guest)) => {
                guest.on_home_message(tid, message, &tail);
            }
            (Event::PagesFetched((reply, data, _charge)), Some(guest)) => {
                let PageFetchReply { pid, start, contents, has_mapped_file_changed } = reply;
                if has_mapped_file_changed {
                    guest.bodies.hold_threads();
                }
                guest.bodies.uplink.on_outside_input();
                guest.on_pages_fetched(pid, start, &data, &contents);
            }
            (
                Event::TrappedCall(_) | Event::PageFault(_) | Event::CallMessage(..) | Event::PagesFetched(_),
                None,
            ) => {}
            (Event::DirectChannel(event), guest) => self.peer_guest_links.on_event(event, guest),
            (Event::TimerExpired, _) => self.wakeup.on_expired(),
            (Event::MemoryAlarm, _) => self.stage.request_memory_check(),
            (Event::Sigchld, _) => self.poll_wait_statuses(),
            (Event::LinkHealthChanged, _) => {
                if let Some(link) = &self.home.monitor {
                    self.feed_handoff(GuestEvent::HomeSilent(link.silence_duration(), link.lease), None);
                }
            }
            (Event::PrecopyFinished(request, transfer, sent), _) => {
                let result = sent.map(|stats| self.departure.last_precopy = (transfer, stats));
                self.finish_step(request, result.map(|()| None).map_err(StepError::Transfer));
            }
            (Event::FinalRoundSent(transfer, sent), _) => {
                if let Some((request, result)) = self.departure.on_final_round_sent(transfer, sent) {
                    self.finish_step(request, result.map(Some));
                }
            }
            (Event::TransferProgress(progress), _) => self.home.send(ToHome::Progress(progress)),
            (Event::MappingRequest(request), _) => arrival::set_up_mappings(&mut self.stage, request),
            (Event::MemoryReceived(arrival, memory), _) => self.on_memory_received(arrival, memory).await,
            (Event::AgentRequest(request), _) => self.serve_agent(&request)?,
            (Event::FromHome(None), _) if self.home.connection.close_reason() == Some(Closed::TimedOut) => {
                return Err(GuestError::LeaseExpired);
            }
            (Event::FromHome(None), _) => self.feed_handoff(GuestEvent::HomeWardenExited, None),
            (Event::FromHome(Some((message, _charge))), _) => self.on_control_message(message),
        }
        Ok(())
    }

    /// Carries out what the bodies have asked for: traffic on direct channels, page handling, and messages to home.
    fn perform_body_io(&mut self) {
        let epoch = self.epoch();
        let Some(guest) = self.stage.supervisor() else { return };
        self.reported_counts.send_kill(guest, &self.family_setup.cgroups, &self.home);
        let channels_due = self.peer_guest_links.perform_channel_actions(guest, &self.home);
        guest.drop_clean_pages();
        let now = Instant::now();
        let writes_due = guest.bodies.uplink.flush_due_writes(now);
        guest.pager.serve_deferred_faults(&mut guest.bodies);
        while let Some(effect) = guest.next_effect() {
            self.call_streams.perform_body_io(effect, epoch, &self.home);
        }
        let fetches_due = guest.pager.shared_fetches_due();
        let timers = [channels_due, writes_due, fetches_due, guest.pager.close_due_store_entries(now)];
        timers.into_iter().flatten().min().into_iter().for_each(|due| self.wakeup.request(due));
        if let Some(trips) = guest.take_trip_summary() {
            self.home.send(ToHome::Trips(trips));
        }
    }

    fn poll_wait_statuses(&mut self) {
        loop {
            match self.waiter.poll_any() {
                Ok(Some((host_pid, event))) => {
                    let Ok(family) = self.stage.active_family() else { continue };
                    let guest = &mut family.supervisor;
                    // A signal to the whole cgroup ends the spawner at once, but does not wake a body in a forwarded call.
                    if let wait::Event::Killed(signal) = event
                        && host_pid == family.init.spawner_pid()
                    {
                        guest.signals.lose_family(&mut guest.bodies, signal);
                    }
                    guest.on_wait_event(host_pid, event);
                }
                Ok(None) => return,
                Err(error) => return tracing::error!(%error, "waitpid failed for the family's processes"),
            }
        }
    }

    /// Pauses the family if home is unreachable and the family can be frozen now.
    fn pause_if_home_silent(&mut self) {
        let Some(guest) = self.stage.supervisor() else { return };
        if !self.state_machine.is_pause_due()
            || guest.bodies.is_freezing()
            || guest.bodies.must_delay_freeze()
        {
            return;
        }
        match guest.bodies.freeze(false) {
            Ok(()) => self.feed_handoff(GuestEvent::Paused, None),
            Err(error) => {
                tracing::warn!(reason = %describe(error), "cannot pause the family");
                self.departure.cancel(&mut self.stage);
            }
        }
    }

    /// Returns whether a migration is sending the memory of the running family.
    fn is_copying(&self) -> bool {
        matches!(self.state_machine.handoff().in_progress(), Some(HandoffRequest::Copy(_)))
    }

    fn leave_if_low_on_memory(&mut self) {
        let is_copying = self.is_copying();
        if !self.state_machine.is_migrating()
            && let Ok(family) = self.stage.active_family()
            && let Some(due) = family.memory_watch.advance(&mut family.supervisor, &self.home, is_copying)
        {
            self.wakeup.request(due);
        }
    }

    /// Advances the pending `Stop` or `Take` step of a migration away from here, and reports its result if it ends.
    fn advance_departure(&mut self) {
        let ended = self.departure.advance_pending_step(&mut self.stage, self.arrivals.has_waiting_program());
        if let Some((request, result)) = ended {
            self.finish_step(request, result.map(|()| None));
        }
    }

    /// Replies to the agent. Fails if the agent reports that home is gone, so that the family must be killed.
    fn serve_agent(&mut self, AgentRequest { request, replies }: &AgentRequest) -> Result<(), GuestError> {
        let offer = &self.context.offer;
        match request {
            ToWarden::NodeAt { node, ip } if *node == offer.home_name => self.home.add_candidate_address(*ip),
            ToWarden::Status => self.context.publish_cpu_time(self.stage.supervisor()),
            ToWarden::CheckMemory => self.stage.request_memory_check(),
            ToWarden::MustLeave => self.departure.is_evicted = true,
            ToWarden::Watch => self.activity_watcher.replace(replies.clone()),
            _ => {}
        }
        let reply = match request {
            ToWarden::NodeAt { .. }
            | ToWarden::Status
            | ToWarden::Watch
            | ToWarden::CheckMemory
            | ToWarden::MustLeave
            | ToWarden::PeerGone { .. }
            | ToWarden::NodeGone { .. } => {
                let is_migrating = (self.state_machine.is_migrating() || self.is_copying())
                    && self.departure.purpose != Purpose::RecoveryPoint;
                let (epoch, is_moving) =
                    (self.epoch(), is_migrating || self.departure.is_sending_shared_memory);
                FromWarden::Status(self.context.status(epoch, is_moving, self.stage.supervisor()))
            }
            ToWarden::Traffic => FromWarden::Traffic(
                self.stage.supervisor().map(|guest| guest.bodies.uplink.traffic()).unwrap_or_default(),
            ),
            ToWarden::Partners => {
                FromWarden::Partners(self.peer_guest_links.round_trips_per_s(self.stage.supervisor()))
            }
            _ => FromWarden::Failed {
                code: ReasonCode::Other,
                reason: "only a home warden can migrate a family".into(),
                still_runs: true,
                is_obstacle: false,
            },
        };
        // Ignore the error if the agent has disconnected.
        let _ = replies.send(reply);
        match request {
            ToWarden::PeerGone { key } if *key == offer.home_key => Err(GuestError::HomeWardenKilled),
            ToWarden::NodeGone { node } if *node == offer.home_name => Err(GuestError::HomeRestarted),
            _ => Ok(()),
        }
    }

    /// Returns the epoch of the family at this guest.
    fn epoch(&self) -> Epoch {
        self.state_machine.handoff().epoch().unwrap_or(Epoch(0))
    }
}

/// Interval between retries while the family cannot yet be frozen, captured or paused.
const FREEZE_RETRY_INTERVAL: Duration = Duration::from_millis(20);
