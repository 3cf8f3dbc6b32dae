//! Drives the movers, and executes the actions that they request.

use std::sync::Arc;
use std::time::Duration;

use machine::procfs;
use protocol::api::Response;
use protocol::control::{FromWarden, MoveReport, Offer};
use protocol::peer::{PeerRequest, PeerResponse};
use protocol::view::{EventKind, EventLevel, reason_in_brief};
use tokio::sync::mpsc;
use transport::ProcessId;

use super::{
    ActiveMove, ActiveMoves, MoveDetails, QUEUED_WARDEN_COMMANDS_MAX, limits, refuse_if_uid_changed,
};
use crate::event::{Event, send_response};
use crate::log::{EventSubject, LogEntry};
use crate::mover::{self, Action, MoveCommand, MoveOutcome, Mover, Refusal};
use crate::peers::{self, Peers};
use crate::programs::ProcessRegistry;
use crate::programs::memory_credit::DepartureMeasurement;
use crate::programs::warden_events::fetch_new_warden_status;
use crate::supervisor::tasks::drive_home_warden;

impl ActiveMoves {
    pub(crate) fn ids(&self) -> Vec<u64> {
        self.active.keys().copied().collect()
    }

    /// Returns the processes whose memory is being sent from their home.
    pub(crate) fn leaving_home(&self) -> impl Iterator<Item = u32> {
        let sending = self.active.values().filter(|active| active.progress.bytes_sent > 0);
        sending
            .map(|active| active.mover.command())
            .filter(|order| order.from == order.home)
            .map(|order| order.pid)
    }

    /// Requests the first status of a move's home warden. Returns the family, unless the move is a dry run.
    pub(crate) fn on_warden_connected(
        &self,
        move_id: u64,
        programs: &ProcessRegistry,
        events: &mpsc::Sender<Event>,
    ) -> Option<ProcessId> {
        let active = self.active.get(&move_id)?;
        let first = active.origin.first_process;
        let socket = programs.supervisor.home_socket(first.pid, first.start_ticks);
        tokio::spawn(fetch_new_warden_status(socket, events.clone()));
        (!active.mover.command().dry_run).then_some(first)
    }

    pub(crate) fn step(
        &mut self,
        move_id: u64,
        event: mover::Event,
        now: Duration,
        allow_root: bool,
    ) -> Vec<Action> {
        let Some(active) = self.active.get_mut(&move_id) else { return Vec::new() };
        let event = match event {
            mover::Event::WardenLost(_) | mover::Event::WardenMessage(FromWarden::Refused(_))
                if procfs::has_exited(active.mover.command().pid) =>
            {
                mover::Event::ProcessExited
            }
            event if allow_root => event,
            event => refuse_if_uid_changed(event, active.origin.uid),
        };
        active.mover.step(now, event)
    }

    /// Executes an action of a mover. Returns the move if that has ended it.
    pub(crate) fn execute(
        &mut self,
        move_id: u64,
        mut action: Action,
        programs: &ProcessRegistry,
        peers: &Peers,
        events: &mpsc::Sender<Event>,
    ) -> Option<FinishedMove> {
        let active = self.active.get_mut(&move_id)?;
        if let Action::StartGuestWarden { offer, .. } | Action::CheckAdmission { offer, .. } = &mut action {
            let away_bytes = programs.family_rss_bytes(active.mover.command().pid, peers);
            offer.needs.memory_bytes = offer.needs.memory_bytes.max(away_bytes);
        }
        match action {
            Action::ConnectHomeWarden => {
                let (supervisor, events) = (Arc::clone(&programs.supervisor), events.clone());
                let (to_warden, commands) = mpsc::channel(QUEUED_WARDEN_COMMANDS_MAX);
                active.to_warden = Some(to_warden);
                let first = active.origin.first_process;
                tokio::spawn(drive_home_warden(supervisor, first, commands, move_id, events));
            }
            Action::SendToWarden(message) => active.send_to_warden(message),
            Action::StartGuestWarden { node, offer } => {
                active.progress.bytes_total = Some(offer.needs.memory_bytes);
                let MoveCommand { pid, sharing, ref from, ref home, .. } = *active.mover.command();
                let departure = if from == home { programs.measure_departure(pid, sharing) } else { None };
                send_offer(move_id, (&node, offer), PeerRequest::Place, departure, programs, peers, events);
            }
            Action::CheckAdmission { node, offer } => {
                send_offer(move_id, (&node, offer), PeerRequest::Check, None, programs, peers, events);
            }
            Action::ReportProgress { round, bytes_sent, bytes_total } => {
                self.traffic.record(&active.progress, bytes_sent);
                active.report_progress(round, bytes_sent, bytes_total)
            }
            Action::Finish(outcome) => {
                let ActiveMove { mover, origin, progress, .. } = self.active.remove(&move_id)?;
                if let MoveOutcome::Moved(report) = &outcome {
                    self.traffic.record(&progress, report.bytes_resident);
                }
                return Some(FinishedMove { mover, origin, outcome });
            }
        }
        None
    }
}

/// A move that has ended, and whose client has not been informed yet.
pub(crate) struct FinishedMove {
    pub(crate) mover: Mover,
    pub(crate) origin: MoveDetails,
    pub(crate) outcome: MoveOutcome,
}

impl FinishedMove {
    /// Returns the event to log. The balancer reports the failures of its own migrations.
    pub(crate) fn log_entry(&self) -> Option<LogEntry> {
        let (order, MoveDetails { command, reason, uid, .. }) = (self.mover.command(), &self.origin);
        let (reason_code, reason) = reason.as_ref().map(|reason| (reason.code, reason.to_string())).unzip();
        let (from, to, reason) = (order.from.clone(), order.to.clone(), reason.as_deref());
        let mut subject = EventSubject::process(&order.home, order.pid).with_user(Some(*uid));
        subject.reason_code = reason_code;
        match &self.outcome {
            MoveOutcome::Moved(report) => {
                let (epoch, pause_us) = (report.epoch.0, report.pause_us);
                let kind = EventKind::Migrated { from, to, epoch, pause_us, reason: reason.map(Into::into) };
                Some((
                    EventLevel::Info,
                    subject.with_kind(kind),
                    move_event_text(order, command, report, reason),
                ))
            }
            MoveOutcome::Failed(failure) if reason.is_none() && !order.dry_run => {
                let subject =
                    subject.with_private_reason(*uid, failure.stated_cause.because(failure.why.join("; ")));
                let text = format!("{} {command}: {}", order.pid, failure.what);
                Some((EventLevel::Warning, subject.with_kind(EventKind::MigrationFailed { from, to }), text))
            }
            MoveOutcome::Failed(_) | MoveOutcome::DryRunPassed(_) => None,
        }
    }

    /// Sends the outcome to the client, if one waits for it.
    pub(crate) fn reply(self) {
        let order = self.mover.command();
        let response = match self.outcome {
            MoveOutcome::Moved(report) => Response::Moved { from: order.from.clone(), report },
            MoveOutcome::DryRunPassed(plan) => Response::Plan(plan),
            MoveOutcome::Failed(failure) => Response::Failed(failure),
        };
        if let Some(reply) = self.origin.reply.filter(|_| self.origin.client_waits || order.dry_run) {
            send_response(&reply, response);
        }
    }
}

/// Sends an offer to the target node, and passes its reply to the mover.
fn send_offer(
    move_id: u64,
    (node, offer): (&str, Box<Offer>),
    request: fn(Box<Offer>) -> PeerRequest,
    departure: Option<DepartureMeasurement>,
    programs: &ProcessRegistry,
    peers: &Peers,
    events: &mpsc::Sender<Event>,
) {
    let id = peers.id_of(node);
    let id = id.map_err(|failure| Refusal::Unreachable { reason: failure.to_string().into() });
    let cached_limits = id.as_ref().map(|id| limits::cached_limits(peers, *id)).unwrap_or_default();
    let connection = id.and_then(|id| peers.connection(id));
    let socket = programs.supervisor.home_socket(offer.process.pid, offer.process.start_ticks);
    let events = events.clone();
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

fn move_event_text(order: &MoveCommand, command: &str, report: &MoveReport, reason: Option<&str>) -> String {
    let MoveCommand { pid, from, to, .. } = order;
    let pause_ms = (report.pause_us / 1000).max(1);
    let because = reason.map(|reason| format!(", because {}", reason_in_brief(reason))).unwrap_or_default();
    format!("{pid} {command}: moved {from} -> {to}{because}, with a pause of {pause_ms} ms")
}
