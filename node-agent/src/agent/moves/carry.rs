//! Drives the movers, and executes the actions that they request.

use std::sync::Arc;

use cluster::membership::node_number;
use machine::exit::{ExitCode, Failure};
use machine::proc::{self, Process};
use tui::model::EventLevel;
use wardens::control::{FromWarden, MoveReport, Offer};

use super::{Cause, Moving, answer, limits, one_line};
use crate::agent::access::Caller;
use crate::agent::conversation::converse;
use crate::agent::log::About;
use crate::agent::programs::warden_news::introduce;
use crate::agent::protocol::{PeerRequest, PeerResponse};
use crate::agent::{Agent, Event, Reply, peers};
use crate::api::{MoveRequest, Response};
use crate::mover::{self, Action, Order, Outcome, Refusal};

impl Agent {
    /// Starts a move that a client requested, or replies with the reason why it cannot start.
    pub(in crate::agent) fn begin_move(&mut self, caller: Caller, request: &MoveRequest, reply: Reply) {
        self.hear_of_homecomings();
        match self.check_move(caller, request) {
            Ok(Some((process, order))) => {
                self.start_move(&process, order, request.wait, Some(reply), None);
            }
            Ok(None) => {
                // Like any manual move, this pins the process where the user wants it.
                if let Some(seen) = self.programs.care.seen(request.pid).filter(|_| !request.dry_run) {
                    let first = self.programs.own_process(self.programs.first_of(&seen.process));
                    self.programs.pin(&first, true);
                }
                let at = self.programs.residence(request.pid);
                answer(&reply, Response::AlreadyThere { at });
            }
            Err(failure) => answer(&reply, Response::Failed(failure)),
        }
    }

    /// Checks whether the requested move is allowed. Returns `None` if the process is already on the target.
    pub(in crate::agent) fn check_move(
        &self,
        caller: Caller,
        request: &MoveRequest,
    ) -> Result<Option<(Process, Order)>, Failure> {
        let process = self.find(request.pid, caller)?;
        let agreed = self.consensus.state();
        let may_be_at = |node: &str| self.programs.may_be_at(&agreed, process.pid, node);
        let order = self.moves.check(&process, request, &self.programs, &self.peers, may_be_at)?;
        Ok(order.map(|order| (process, order)))
    }

    /// Passes an event to a mover, and executes the resulting actions.
    pub(in crate::agent) fn on_move(&mut self, ticket: u64, event: mover::Event) {
        if matches!(event, mover::Event::WardenFound)
            && let Some(moving) = self.moves.under_way.get(&ticket)
        {
            let (pid, start_ticks) = moving.cause.first;
            let is_dry_run = moving.mover.order().dry_run;
            let socket = self.programs.nursery.home_socket(pid, start_ticks);
            tokio::spawn(introduce(socket, self.events.clone()));
            if !is_dry_run {
                self.update_splitting_of(self.programs.own_process((pid, start_ticks)));
            }
        }
        let is_bad_news =
            matches!(event, mover::Event::WardenLost(_) | mover::Event::WardenSaid(FromWarden::Refused(_)));
        let moving = self.moves.under_way.get(&ticket).filter(|_| is_bad_news);
        let has_ended = moving.is_some_and(|moving| proc::has_ended(moving.mover.order().pid));
        let event = if has_ended { mover::Event::ProcessEnded } else { event };
        let allow_root = self.programs.nursery.allow_root;
        let actions = self.moves.step(ticket, self.started.elapsed(), event, allow_root);
        self.perform(ticket, actions);
    }

    /// Sends a tick to every mover, so that those past their deadline time out.
    pub(in crate::agent) fn tick_moves(&mut self) {
        for ticket in self.moves.tickets() {
            self.on_move(ticket, mover::Event::Tick);
        }
    }

    /// Starts a move: either a manual one with a client's `reply` channel, or an automatic one with a `reason`.
    pub(in crate::agent) fn start_move(
        &mut self,
        process: &Process,
        order: Order,
        wait: bool,
        reply: Option<Reply>,
        reason: Option<String>,
    ) {
        if !order.dry_run {
            if reason.is_none() {
                self.programs.care.take(process);
            }
            if order.from == order.home {
                self.credit_departure(process.pid);
            }
            if let Some(reply) = &reply {
                let (from, to) = (order.from.clone(), order.to.clone());
                let text = format!("{} {}: moving {from} -> {to}", order.pid, process.comm);
                self.note(EventLevel::Info, About::process(&order.home, order.pid), text);
                if !wait {
                    answer(reply, Response::Started { from, to });
                }
            }
        }
        let (first, command) = (self.programs.first_of(process), process.comm.clone());
        let id = self.programs.own_process(first);
        let was_pinned = (reason.is_none() && !order.dry_run).then(|| self.programs.has_own_pin(&id));
        if was_pinned.is_some() {
            // Pin now: an agent that restarts during the move would not know that a user requested it.
            self.programs.pin(&id, true);
        }
        let cause = Cause { command, first, user: process.uids[0], reply, wait, reason, was_pinned };
        let (ticket, actions) = self.moves.begin(order, cause, self.started.elapsed());
        self.perform(ticket, actions);
    }

    fn perform(&mut self, ticket: u64, actions: Vec<Action>) {
        for mut action in actions {
            if let Action::Place { offer, .. } | Action::Check { offer, .. } = &mut action {
                let order = self.moves.under_way.get(&ticket).map(|moving| moving.mover.order());
                let away_bytes = order.map_or(0, |order| self.programs.body_bytes(order.pid, &self.peers));
                offer.needs.memory_bytes = offer.needs.memory_bytes.max(away_bytes);
            }
            let Some(moving) = self.moves.under_way.get_mut(&ticket) else { return };
            match action {
                Action::FindWarden => {
                    let (nursery, events) = (Arc::clone(&self.programs.nursery), self.events.clone());
                    tokio::spawn(converse(nursery, moving.cause.first, moving.open(), ticket, events));
                }
                Action::Tell(message) => moving.tell(message),
                Action::Place { node, offer } => {
                    moving.progress.bytes_total = Some(offer.needs.memory_bytes);
                    self.ask_target(ticket, &node, offer, PeerRequest::Place);
                }
                Action::Check { node, offer } => self.ask_target(ticket, &node, offer, PeerRequest::Check),
                Action::Progress { round, bytes_sent } => moving.has_sent(round, bytes_sent),
                Action::Finish(outcome) => self.finish_move(ticket, outcome),
            }
        }
    }

    fn ask_target(&self, ticket: u64, node: &str, offer: Box<Offer>, request: fn(Box<Offer>) -> PeerRequest) {
        let id = self
            .peers
            .id_of(node)
            .map_err(|failure| Refusal::Unreachable { reason: failure.to_string().into() });
        let known = id.as_ref().map(|id| limits::known(&self.peers, *id)).unwrap_or_default();
        let connection = id.and_then(|id| self.peers.connection(id));
        let socket = self.programs.nursery.home_socket(offer.process.pid, offer.process.start_ticks);
        let events = self.events.clone();
        tokio::spawn(async move {
            let response = match connection {
                Ok(connection) => {
                    let requirements = limits::requirements(&socket, &[known]).await;
                    match limits::check(&connection, known, &offer.needs, requirements).await {
                        refusals if refusals.is_empty() => peers::ask(&connection, &request(offer)).await,
                        refusals => Ok(PeerResponse::Refused(refusals)),
                    }
                }
                Err(refusal) => Err(refusal),
            };
            let event = match response {
                Ok(PeerResponse::Accepted(accept)) => mover::Event::Placed(accept),
                Ok(PeerResponse::Refused(refusals)) => mover::Event::Checked(refusals),
                Ok(_) => {
                    let reason = "the node sent an unexpected reply".into();
                    mover::Event::Checked(vec![Refusal::Unreachable { reason }])
                }
                Err(refusal) => mover::Event::Checked(vec![refusal]),
            };
            // Sending fails only if the agent is shutting down.
            let _ = events.send(Event::Move { ticket, event }).await;
        });
    }

    fn finish_move(&mut self, ticket: u64, outcome: Outcome) {
        let Some(Moving { mover, cause, .. }) = self.moves.under_way.remove(&ticket) else { return };
        let order = mover.order();
        let about = About::process(&order.home, order.pid);
        let process = self.programs.own_process(cause.first);
        let response = match outcome {
            Outcome::Moved(report) => {
                let members = self.programs.families.members_of(cause.first.0);
                self.programs.has_moved(order.pid, cause.first, &cause.command, &report);
                if order.from != order.home {
                    self.credit_forks(&members, &order.from);
                }
                self.has_moved(process, &order.from, &report, cause.reason.is_none());
                let text = moved_text(order, &cause.command, &report, cause.reason.as_deref());
                self.note(EventLevel::Info, about, text);
                Response::Moved { from: order.from.clone(), report }
            }
            Outcome::Possible(plan) => Response::Plan(plan),
            Outcome::Failed(failure) => {
                if failure.code != ExitCode::UnderWay {
                    self.programs.families.stays(order.pid);
                    if let Some(was_pinned) = cause.was_pinned {
                        self.programs.pin(&process, was_pinned);
                    }
                }
                if cause.reason.is_some() {
                    let unfit = mover.is_refused_by_target().then(|| self.peers.id_of(&order.to).ok());
                    self.has_stayed(process, &failure, unfit.flatten().map(node_number));
                } else if !order.dry_run {
                    let text = format!("{} {}: {}", order.pid, cause.command, one_line(&failure));
                    self.note(EventLevel::Warning, about, text);
                }
                Response::Failed(failure)
            }
        };
        if let Some(reply) = cause.reply.filter(|_| cause.wait || order.dry_run) {
            answer(&reply, response);
        }
        self.ask_wardens();
    }
}

fn moved_text(order: &Order, command: &str, report: &MoveReport, reason: Option<&str>) -> String {
    let Order { pid, from, to, .. } = order;
    #[expect(clippy::cast_precision_loss, reason = "shown with one decimal")]
    let pause_ms = report.pause_us as f64 / 1000.0;
    let text =
        format!("{pid} {command}: moved {from} -> {to}, epoch {}, pause {pause_ms:.1} ms", report.epoch);
    match reason {
        Some(reason) => format!("{text}, by itself: {reason}"),
        None => text,
    }
}
