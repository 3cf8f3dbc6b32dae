//! Drives the movers, and executes the actions that they request.

use std::sync::Arc;

use cluster::membership::node_number;
use machine::exit::{ExitCode, Failure};
use machine::procfs::{self, Process};
use protocol::api::{MoveRequest, Response};
use protocol::control::{FromWarden, MoveReport, Offer, Sharing};
use protocol::peer::{PeerRequest, PeerResponse};
use protocol::view::{EventKind, EventLevel};
use tokio::sync::mpsc;

use super::{
    ActiveMove, MoveDetails, QUEUED_WARDEN_COMMANDS_MAX, format_failure_line, limits, refuse_if_uid_changed,
    send_response,
};
use crate::clients::access::Caller;
use crate::jobs::memory_credit::DepartureMeasurement;
use crate::mover::{self, Action, MoveCommand, MoveOutcome, Refusal};
use crate::programs::warden_events::fetch_new_warden_status;
use crate::supervisor::tasks::drive_home_warden;
use crate::{Agent, Event, ReplySender, peers};

impl Agent {
    /// Starts a move that a client requested, or replies with the reason why it cannot start.
    pub(crate) fn handle_move_request(
        &mut self,
        caller: Caller,
        request: &MoveRequest,
        sharing: Sharing,
        reply: ReplySender,
    ) {
        self.record_homecomings();
        match self.check_move(caller, request, sharing) {
            Ok(Some((process, order))) => self.start_move(&process, order, request.wait, Some(reply), None),
            Ok(None) => {
                // Like any manual move, this pins the process where the user wants it.
                if !request.dry_run
                    && let Some(reading) = self.programs.managed.last_reading(request.pid)
                {
                    self.programs.pin(&self.programs.first_process_of(&reading.process), true);
                }
                let location = self.programs.current_node(request.pid);
                send_response(&reply, Response::AlreadyThere { at: location });
            }
            Err(failure) => send_response(&reply, Response::Failed(failure)),
        }
    }

    /// Checks whether the requested move is allowed. Returns `None` if the process is already on the target.
    pub(crate) fn check_move(
        &mut self,
        caller: Caller,
        request: &MoveRequest,
        sharing: Sharing,
    ) -> Result<Option<(Process, MoveCommand)>, Failure> {
        let process = self.find_process(request.pid, caller)?;
        let cluster_state = self.consensus.state();
        let may_run_on = |node: &str| self.programs.job_allows_node(&cluster_state, process.pid, node);
        let order =
            self.moves.check_request(&process, request, sharing, &self.programs, &self.peers, may_run_on)?;
        Ok(order.map(|order| (process, order)))
    }

    /// Passes an event to the state machine of one migration, and executes the actions that it requests.
    pub(crate) fn on_mover_event(&mut self, move_id: u64, event: mover::Event) {
        let Some(active) = self.moves.active.get(&move_id) else { return };
        let MoveDetails { first_process: first, uid, .. } = active.origin;
        let MoveCommand { pid, dry_run: is_dry_run, .. } = *active.mover.command();
        let event = match event {
            mover::Event::HomeWardenConnected => {
                let socket = self.programs.supervisor.home_socket(first.pid, first.start_ticks);
                tokio::spawn(fetch_new_warden_status(socket, self.events.clone()));
                if !is_dry_run {
                    self.send_may_migrate_apart(first);
                }
                event
            }
            mover::Event::WardenLost(_) | mover::Event::WardenMessage(FromWarden::Refused(_))
                if procfs::has_exited(pid) =>
            {
                mover::Event::ProcessExited
            }
            event if self.programs.supervisor.allow_root => event,
            event => refuse_if_uid_changed(event, uid),
        };
        let Some(active) = self.moves.active.get_mut(&move_id) else { return };
        let actions = active.mover.step(self.started_at.elapsed(), event);
        self.execute_mover_actions(move_id, actions);
    }

    /// Sends a timer event to the state machine of every migration, so that those past their deadline time out.
    pub(crate) fn tick_moves(&mut self) {
        for move_id in self.moves.active.keys().copied().collect::<Vec<_>>() {
            self.on_mover_event(move_id, mover::Event::Tick);
        }
    }

    /// Starts a migration. A manual one has a client's `reply` channel; an automatic one has the load balancer's
    /// `reason`.
    pub(crate) fn start_move(
        &mut self,
        process: &Process,
        order: MoveCommand,
        wait: bool,
        reply: Option<ReplySender>,
        reason: Option<String>,
    ) {
        let order = MoveCommand { is_automatic: reason.is_some(), ..order };
        if !order.dry_run {
            if !order.is_automatic {
                self.programs.managed.manage(process);
            }
            if let Some(reply) = &reply {
                let (from, to) = (order.from.clone(), order.to.clone());
                let text = format!("{} {}: moving {from} -> {to}", order.pid, process.comm);
                let kind = EventKind::MigrationStarted { from: from.clone(), to: to.clone() };
                self.log_process_event(EventLevel::Info, kind, order.pid, text);
                if !wait {
                    send_response(reply, Response::Started { from, to });
                }
            }
        }
        let (first, command) = (self.programs.first_process_of(process), process.comm.clone());
        let was_pinned = (reason.is_none() && !order.dry_run).then(|| self.programs.has_own_pin(&first));
        if was_pinned.is_some() {
            // Pin now: an agent that restarts during the move would not know that a user requested it.
            self.programs.pin(&first, true);
        }
        let uid = process.uids[0];
        let origin =
            MoveDetails { command, first_process: first, uid, reply, client_waits: wait, reason, was_pinned };
        let (move_id, actions) = self.moves.start_mover(order, origin, self.started_at.elapsed());
        self.execute_mover_actions(move_id, actions);
    }

    fn execute_mover_actions(&mut self, move_id: u64, actions: Vec<Action>) {
        for mut action in actions {
            let Some(active) = self.moves.active.get_mut(&move_id) else { return };
            if let Action::StartGuestWarden { offer, .. } | Action::CheckAdmission { offer, .. } = &mut action
            {
                let away_bytes = self.programs.family_rss_bytes(active.mover.command().pid, &self.peers);
                offer.needs.memory_bytes = offer.needs.memory_bytes.max(away_bytes);
            }
            match action {
                Action::ConnectHomeWarden => {
                    let (supervisor, events) = (Arc::clone(&self.programs.supervisor), self.events.clone());
                    let (to_warden, commands) = mpsc::channel(QUEUED_WARDEN_COMMANDS_MAX);
                    active.to_warden = Some(to_warden);
                    let first = active.origin.first_process;
                    tokio::spawn(drive_home_warden(supervisor, first, commands, move_id, events));
                }
                Action::SendToWarden(message) => active.send_to_warden(message),
                Action::StartGuestWarden { node, offer } => {
                    active.progress.bytes_total = Some(offer.needs.memory_bytes);
                    let MoveCommand { pid, sharing, ref from, ref home, .. } = *active.mover.command();
                    let departure = if from == home { self.measure_departure(pid, sharing) } else { None };
                    self.balancer.record_warden_version(&offer);
                    self.send_offer_to_target(move_id, &node, offer, PeerRequest::Place, departure);
                }
                Action::CheckAdmission { node, offer } => {
                    self.send_offer_to_target(move_id, &node, offer, PeerRequest::Check, None)
                }
                Action::ReportProgress { round, bytes_sent, bytes_total } => {
                    self.moves.traffic.record(&active.progress, bytes_sent);
                    active.report_progress(round, bytes_sent, bytes_total)
                }
                Action::Finish(outcome) => self.finish_move(move_id, outcome),
            }
        }
    }

    fn send_offer_to_target(
        &self,
        move_id: u64,
        node: &str,
        offer: Box<Offer>,
        request: fn(Box<Offer>) -> PeerRequest,
        departure: Option<DepartureMeasurement>,
    ) {
        let id = self.peers.id_of(node);
        let id = id.map_err(|failure| Refusal::Unreachable { reason: failure.to_string().into() });
        let cached_limits = id.as_ref().map(|id| limits::cached_limits(&self.peers, *id)).unwrap_or_default();
        let connection = id.and_then(|id| self.peers.connection(id));
        let socket = self.programs.supervisor.home_socket(offer.process.pid, offer.process.start_ticks);
        let events = self.events.clone();
        tokio::spawn(async move {
            let response = async {
                let connection = connection?;
                let requirements = limits::fetch_requirements(&socket, &[cached_limits]).await;
                let refusals =
                    limits::hosting_refusals(&connection, cached_limits, &offer.needs, requirements).await;
                if !refusals.is_empty() {
                    return Ok(PeerResponse::Refused(refusals));
                }
                peers::send_request(&connection, &request(offer)).await
            };
            let event = match response.await {
                Ok(PeerResponse::Accepted(accept)) => mover::Event::GuestWardenStarted(accept),
                other => mover::Event::AdmissionReplied(peers::offer_refusals(other)),
            };
            let departure = departure.filter(|_| matches!(event, mover::Event::GuestWardenStarted(_)));
            Event::Mover { move_id, event }.send_to(&events).await;
            if let Some(departure) = departure {
                departure.report(&events).await;
            }
        });
    }

    fn finish_move(&mut self, move_id: u64, outcome: MoveOutcome) {
        let Some(ActiveMove { mover, origin, progress, .. }) = self.moves.active.remove(&move_id) else {
            return;
        };
        let order = mover.command();
        let process = origin.first_process;
        let response = match outcome {
            MoveOutcome::Moved(report) => {
                self.moves.traffic.record(&progress, report.bytes_resident);
                let members = self.programs.families.member_pids(origin.first_process.pid);
                self.programs.record_migration(order.pid, origin.first_process, &origin.command, &report);
                self.jobs.meter_migration(&self.programs, order.pid, Some(process));
                if order.from != order.home {
                    self.discount_forked_memory(&members, &order.from);
                }
                self.on_move_completed(process, &order.from, &report, origin.reason.is_none());
                let text = move_event_text(order, &origin.command, &report, origin.reason.as_deref());
                let kind = EventKind::Migrated {
                    from: order.from.clone(),
                    to: order.to.clone(),
                    epoch: report.epoch.0,
                    pause_us: report.pause_us,
                    reason: origin.reason.as_deref().map(Into::into),
                };
                self.log_user_process_event(EventLevel::Info, kind, order.pid, Some(origin.uid), text);
                Response::Moved { from: order.from.clone(), report }
            }
            MoveOutcome::DryRunPassed(plan) => Response::Plan(plan),
            MoveOutcome::Failed(failure) => {
                if failure.code != ExitCode::UnderWay {
                    self.programs.families.record_failed_migration(order.pid);
                    if let Some(was_pinned) = origin.was_pinned {
                        self.programs.pin(&process, was_pinned);
                    }
                }
                if origin.reason.is_some() {
                    let refusing_node =
                        mover.is_refused_by_target().then(|| self.peers.id_of(&order.to).ok());
                    self.on_move_failed(process, &failure, refusing_node.flatten().map(node_number));
                } else if !order.dry_run {
                    let text = format!("{} {}: {}", order.pid, origin.command, format_failure_line(&failure));
                    let kind = EventKind::MigrationFailed { from: order.from.clone(), to: order.to.clone() };
                    self.log_user_process_event(EventLevel::Warning, kind, order.pid, Some(origin.uid), text);
                }
                Response::Failed(failure)
            }
        };
        if let Some(reply) = origin.reply.filter(|_| origin.client_waits || order.dry_run) {
            send_response(&reply, response);
        }
        self.poll_wardens_after_move(process);
    }
}

fn move_event_text(order: &MoveCommand, command: &str, report: &MoveReport, reason: Option<&str>) -> String {
    let MoveCommand { pid, from, to, .. } = order;
    #[expect(clippy::cast_precision_loss, reason = "shown with one decimal")]
    let pause_ms = report.pause_us as f64 / 1000.0;
    let text =
        format!("{pid} {command}: moved {from} -> {to}, epoch {}, pause {pause_ms:.1} ms", report.epoch);
    match reason {
        Some(reason) => format!("{text}, by itself: {reason}"),
        None => text,
    }
}
