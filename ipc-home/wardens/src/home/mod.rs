//! The home warden, which supervises the deputies of one family and is the only source of its epochs.
//!
//! [`HomeWarden`] connects parts that own their state. A part never runs the event loop or calls back into the warden;
//! it takes the other parts that it needs as arguments.
//!
//! # Calling order
//!
//! 1. `serve` runs one task at a time, in the order of [`schedule::choose_action`]: it sends new programs, recovers or
//!    ends a lost family, recalls the family, serves an agent's request, or takes a recovery point.
//! 2. A task waits in `run_until`, the only event loop. Any state may have changed when that returns.
//! 3. `handle` passes each event to its part without waiting. It then calls `apply_deputy_effects`, which must follow
//!    everything that drives the deputies, and `rescale_backlog_limits`.
//! 4. An event that affects the placement goes to [`HandoffState::decide`], which only queues actions. `run_handoff`
//!    performs them in order, and calls `replay_deferred_calls` once it is known which body is valid.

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

use std::future::pending;
use std::io::Write;
use std::os::fd::AsFd;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use handoff::Incarnation;
use ipc_home::deputy::Deputy;
use machine::config::home_warden_file;
use machine::pid::LocalPid;
use machine::procfs;
use machine::time_namespace::ClockOffsets;
use migration::process::tracee::Waiter;
use transport::ProcessId;
use transport::endpoint::WardenEndpoint;
use transport::identity::WardenKey;
use transport::text::Text;

use self::adoption::Adoptions;
use self::agent_requests::Agents;
use self::calls::CallStreams;
use self::channels::OffloadedEnds;
use self::error::HomeError;
use self::event_loop::Inbox;
use self::events::Event;
use self::exec::PendingExecs;
use self::family::Family;
use self::family::last_exit::LastExit;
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
use crate::readiness::{DrainState, watch_readable};
use crate::settings::WardenSettings;

struct HomeWarden {
    context: Rc<WardenContext>,
    inbox: Inbox,
    handoff_state: HandoffState,
    guests: Guests,
    family: Family,
    current_move: Option<Migration>,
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
    silent_guest: Option<SilentGuestWait>,
    /// Why the family must exit, if it shares memory with another that was lost.
    lost_sharer: Option<Text>,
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
        handoff_state: HandoffState::load(&settings.control_socket),
        guests: Guests::new(endpoint, settings.lease, events.clone()),
        family: Family::new(Rc::clone(&context), waiter, events.clone()),
        current_move: None,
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
        silent_guest: None,
        lost_sharer: None,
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
        watch_readable(self.family.waiter.event_signalfd(), move |fd| {
            machine::sys::signal::drain_signalfd(fd.as_fd());
            drop(children.send(Event::WaitStatusReady));
            DrainState::Drained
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
                    self.release_loading_programs().await;
                    if self.recover().await {
                        continue;
                    }
                    let error = self.terminate_family().await;
                    self.family.record_sharers(&[]);
                    self.family.close_shared_memory();
                    self.shut_down_channels().await;
                    return Err(error);
                }
                NextAction::ServeRequest => self.serve_next_request().await,
                NextAction::TakePoint => self.take_point().await,
                NextAction::Exit if let Some(deadline) = self.linger_deadline() => {
                    self.linger(deadline).await
                }
                NextAction::Exit => {
                    self.adoptions.gate.close();
                    // An empty family whose guest is lost has nobody to dismiss.
                    let is_lost = self.handoff_state.placement().is_lost();
                    self.family.update_sharer_record();
                    self.shut_down_channels().await;
                    if let Some(incarnation) = self.current_incarnation()
                        && !is_lost
                    {
                        self.fetch_surviving_shared_memory(incarnation).await;
                        self.guests.dismiss(incarnation, self.handoff_state.placement().issued_epoch_max());
                    }
                    return Ok(());
                }
            }
        }
    }

    /// Returns the guest warden that has the body, or `None` if the family is at home.
    fn current_guest(&self) -> Option<&Guest> {
        self.guests.holding_family(&self.handoff_state)
    }

    fn current_incarnation(&self) -> Option<Incarnation> {
        self.current_guest().map(|guest| guest.incarnation)
    }

    /// Returns what the warden should do next, such as a recall or an agent's request, or `None` if it should keep
    /// waiting.
    fn next_action(&self) -> Option<NextAction> {
        schedule::choose_action(schedule::WardenState {
            has_pending_exec: self.execs.has_waiting(),
            is_lost: self.handoff_state.placement().is_lost(),
            is_last_exit_held: self.last_exit.is_held(),
            needs_recall: self.auto_recall.is_pending() && !self.last_exit.has_begun,
            has_agent_requests: !self.agents.queued_requests.is_empty(),
            is_point_due: self.is_point_due(),
            is_away: self.current_guest().is_some(),
            is_vacant: self.adoptions.vacant_since.is_some(),
            has_family_exited: self.family.deputy.as_ref().is_some_and(Deputy::is_empty),
            // An agent that has just connected may still be in the inbox, uncounted.
            agents_disconnected: self.agents.have_all_disconnected() && self.inbox.is_empty(),
        })
    }
}
