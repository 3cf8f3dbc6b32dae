//! The home warden, which supervises the deputies of one family and is the only source of its epochs.
//!
//! [`HomeWarden`] connects parts that own their state. A part never runs the event loop or calls back into the warden. It
//! borrows the other parts that it needs, and returns an outcome for the warden to pass on. The warden's own methods
//! dispatch an event and its consequences ([`events`], [`agent_requests`]), wait for something ([`tasks`], [`event_loop`]) or
//! build a [`status`].
//!
//! # Calling order
//!
//! 1. `serve` runs one task at a time, in the order of [`schedule::choose_action`]: it sends new programs, recovers or
//!    ends a lost family, finishes the last exit, recalls the family, serves an agent's request, rehearses a replay, or takes a
//!    recovery point.
//! 2. A task waits in `run_until`, the only event loop. Any state may have changed when that returns, so no borrow of a
//!    part lasts across it. A task that waits for a guest also sends new programs meanwhile.
//! 3. `handle` passes each event to its part without waiting. It then calls `apply_deputy_effects`, which must follow
//!    everything that drives the deputies, `rescale_backlog_limits` and `update_recovery`.
//! 4. `check_mapped_files` precedes each reply, signal or page that goes to a body.
//! 5. An event that affects the placement goes to [`HandoffState::decide`], which only queues actions. `run_handoff`
//!    performs them in order, each step between [`Migration::begin_step`] and [`Migration::end_step`].
//!    `replay_deferred_calls` follows once it is known which body is valid.

mod adoption;
mod agent_requests;
mod calls;
mod channels;
mod error;
mod event_loop;
mod events;
mod exec;
mod family;
mod guests;
mod identity;
mod moves;
mod ownership;
mod recall;
mod recovery;
mod schedule;
mod status;
mod tasks;

use std::future::pending;
use std::io::Write;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use handoff::Incarnation;
use machine::config::home_warden_file;
use machine::pid::LocalPid;
use machine::procfs;
use machine::time_namespace::ClockOffsets;
use migration::process::tracee::{STOP_TIMEOUT, Waiter};
use tokio::time::Instant;
use transport::ProcessId;
use transport::endpoint::WardenEndpoint;
use transport::identity::WardenKey;

use self::adoption::Adoptions;
use self::agent_requests::Agents;
use self::calls::CallStreams;
use self::channels::OffloadedEnds;
use self::error::{HomeError, MoveError};
use self::event_loop::{EventSender, Inbox};
use self::events::Event;
use self::exec::PendingExecs;
use self::family::Family;
use self::family::last_exit::LastExit;
use self::family::loss::Loss;
use self::guests::silence::SilentGuestWait;
use self::guests::{Guest, Guests};
use self::identity::WardenContext;
use self::moves::Migration;
use self::moves::staging::StagingMappings;
use self::moves::transfers::Transfers;
use self::ownership::HandoffState;
use self::recall::AutoRecall;
use self::recall::trips::LatestTrips;
use self::recovery::Recovery;
use self::schedule::NextAction;
use crate::control_socket::listen;
use crate::endpoints::home_connection_options;
use crate::readiness::watch_signals;
use crate::settings::WardenSettings;

type MoveResult<T = ()> = Result<T, MoveError>;

struct HomeWarden {
    context: Rc<WardenContext>,
    inbox: Inbox,
    handoff: HandoffState,
    guests: Guests,
    family: Family,
    current_move: Migration,
    transfers: Transfers,
    staging: StagingMappings,
    calls: CallStreams,
    execs: PendingExecs,
    adoptions: Adoptions,
    last_exit: LastExit,
    auto_recall: AutoRecall,
    recovery: Recovery,
    latest_trips: LatestTrips,
    agents: Agents,
    offloads: OffloadedEnds,
    silent_guest: SilentGuestWait,
    loss: Loss,
}

/// Runs the home warden until the family has exited, or is back at home with no agent connected.
///
/// # Errors
/// Returns the reason for an abnormal exit, for the warden's log.
pub(super) async fn run(pid: LocalPid, settings: &WardenSettings) -> Result<(), HomeError> {
    let waiter = Rc::new(Waiter::new()?);
    let start_ticks = procfs::stat_field(pid, 22)?;
    // The socket's name includes the start time of the intended process, which detects PID reuse.
    let wardens_dir = settings.control_socket.parent().unwrap_or(Path::new("/"));
    if settings.control_socket != home_warden_file(wardens_dir, pid.get(), start_ticks, "sock") {
        return Err(HomeError::PidReused(pid));
    }
    ipc_home::deputy::share_file_generations(wardens_dir);
    let key = Arc::new(WardenKey::generate()?);
    // The endpoint's standby thread must inherit the signal mask that the waiter has set.
    let (ports, options) = (settings.udp_ports.clone(), home_connection_options(settings.lease));
    let endpoint = WardenEndpoint::bind(&key, settings.ip, ports, options)?;
    let inbox = Inbox::new();
    let events = inbox.sender.clone();
    let (request_events, connection_events) = (events.clone(), events.clone());
    listen(
        &settings.control_socket,
        move |agent_request| drop(request_events.send(Event::AgentRequest(agent_request))),
        move |change| drop(connection_events.send(Event::AgentConnection(change))),
    )
    .map_err(|source| HomeError::Listen { path: settings.control_socket.clone(), source })?;
    // This spares the agent the wait for its next attempt to connect, so a failure is harmless.
    let _ = std::io::stdout().write_all(b"\n");
    let process = ProcessId { home: settings.node_id, pid: pid.get(), start_ticks };
    let first_at_start = procfs::process(pid);
    let clock_offsets = ClockOffsets::of(pid);
    let context = Rc::new(WardenContext {
        pid,
        clock_offsets,
        clock_lead: clock_offsets - ClockOffsets::of("self"),
        first_process: process,
        first_at_start,
        settings: settings.clone(),
        key,
    });
    let mut warden = HomeWarden {
        inbox,
        handoff: HandoffState::load(&settings.control_socket),
        guests: Guests::new(endpoint, settings.lease, events.clone()),
        family: Family::new(Rc::clone(&context), waiter, events.clone()),
        current_move: Migration::default(),
        transfers: Transfers::new(Rc::clone(&context), events.clone()),
        staging: StagingMappings::default(),
        calls: CallStreams::default(),
        execs: PendingExecs::default(),
        adoptions: Adoptions::default(),
        last_exit: LastExit::default(),
        auto_recall: AutoRecall::default(),
        recovery: Recovery::default(),
        latest_trips: LatestTrips::default(),
        agents: Agents::default(),
        silent_guest: SilentGuestWait::default(),
        loss: Loss::default(),
        offloads: OffloadedEnds::new(Rc::clone(&context), events),
        context,
    };
    let ended = warden.serve().await;
    let _ = std::fs::remove_file(&settings.control_socket);
    warden.guests.close().await;
    ended
}

impl HomeWarden {
    async fn serve(&mut self) -> Result<(), HomeError> {
        let children = self.inbox.sender.clone();
        watch_signals(self.family.waiter.event_signalfd(), move || {
            drop(children.send(Event::WaitStatusReady))
        })?;
        self.family.watch_file_lease_breaks()?;
        if let Err(error) = self.offloads.listen() {
            tracing::warn!(%error, "cannot set up direct channels; this family's pipes and sockets will go through home");
        }
        loop {
            match self.run_until(pending(), |home| home.next_action()).await {
                NextAction::SendNewPrograms => {
                    self.send_new_programs(|home| home.next_action() != Some(NextAction::SendNewPrograms))
                        .await;
                }
                NextAction::FinishLastExit => self.finish_last_exit().await,
                NextAction::Recall => self.perform_recall().await,
                NextAction::TerminateFamily => {
                    // The programs that are loading their libraries can continue at home.
                    let are_loaded = |home: &mut HomeWarden| (!home.execs.is_loading()).then_some(());
                    self.run_until_deadline(Instant::now() + STOP_TIMEOUT, are_loaded).await;
                    self.send_new_programs(|_| false).await;
                    let Err(not_recovered) = self.recover().await else { continue };
                    let error = self.terminate_family(not_recovered).await;
                    self.family.record_sharers(&[]);
                    self.family.close_shared_memory();
                    self.shut_down_channels().await;
                    return Err(error);
                }
                NextAction::ServeRequest => self.serve_next_request().await,
                NextAction::Rehearse => {
                    let Err(reason) = self.recover().await else { continue };
                    tracing::debug!(reason, "the family keeps waiting for its guest");
                    self.recovery.end_rehearsal(&mut self.family);
                    self.apply_deputy_effects();
                }
                NextAction::TakePoint => self.take_point().await,
                NextAction::Exit if self.linger().await => {}
                NextAction::Exit => {
                    self.adoptions.gate.close();
                    // An empty family whose guest is lost has nobody to dismiss.
                    let is_lost = self.handoff.placement().is_lost();
                    self.family.update_sharer_record();
                    self.shut_down_channels().await;
                    if let Some(incarnation) = self.current_incarnation()
                        && !is_lost
                    {
                        if self.last_exit.failure().is_none() {
                            // A failure has been reported to the job and its run.
                            let _ = self.fetch_shared_memory(incarnation, true).await;
                        }
                        self.family.close_shared_memory();
                        self.guests.dismiss(incarnation, self.handoff.placement().issued_epoch_max());
                    }
                    return Ok(());
                }
            }
        }
    }

    /// Returns the guest warden that has the body, or `None` if the family is at home.
    fn current_guest(&self) -> Option<&Guest> {
        self.guests.holding_family(&self.handoff)
    }

    fn current_incarnation(&self) -> Option<Incarnation> {
        self.current_guest().map(|guest| guest.incarnation)
    }

    /// Returns whether the family is lost, and no migration could still roll that back.
    fn is_given_up(&self) -> bool {
        self.handoff.placement().is_lost() && !self.current_move.is_active()
    }

    /// Returns what the warden should do next, such as a recall or an agent's request, or `None` if it should keep
    /// waiting.
    fn next_action(&self) -> Option<NextAction> {
        schedule::choose_action(schedule::WardenState {
            has_pending_exec: self.execs.has_waiting(),
            is_lost: self.handoff.placement().is_lost(),
            is_last_exit_held: self.last_exit.is_held(),
            needs_recall: self.auto_recall.is_pending() && !self.last_exit.has_begun(),
            has_agent_requests: !self.agents.queued_requests.is_empty(),
            is_point_due: self.recovery.is_point_due(),
            is_rehearsal_due: self.handoff.placement().is_settled()
                && self.current_guest().is_some_and(|guest| self.recovery.is_rehearsal_due(guest)),
            is_away: self.current_guest().is_some(),
            is_vacant: self.adoptions.is_vacant(),
            has_family_exited: self.family.has_exited(),
            // An agent that has just connected may still be in the inbox, uncounted.
            agents_disconnected: self.agents.have_all_disconnected() && self.inbox.is_empty(),
        })
    }
}
