//! A simulated agent. It runs the real [`Mover`] for each of its migrations and spawns wardens, which outlive it.

use std::collections::BTreeMap;
use std::time::Duration;

use agent::mover::{Action, Event, MoveCommand, MoveOutcome, Mover, Refusal};
use machine::exit::ExitCode;
use migration::cpu::CpuFeatures;
use protocol::control::{FromWarden, GuestWardenEndpoint, Offer, ResourceNeeds};
use transport::{Epoch, KeyHash, NodeId, ProcessId};

use super::context::{Effect, SimContext};
use super::fail_points::FailPoint;
use super::messages::{Address, SimMessage, Timer};

#[derive(Debug)]
pub(super) struct Agent {
    pub(super) node: usize,
    pub(super) generation: u64,
    pub(super) is_up: bool,
    movers: BTreeMap<u64, (Mover, usize)>,
    ticket_counter: u64,
    /// Result of the last migration request: true if the family reached the requested node.
    pub(super) last_move_succeeded: Option<bool>,
}

impl Agent {
    pub(super) fn new(node: usize) -> Agent {
        Agent {
            node,
            generation: 0,
            is_up: true,
            movers: BTreeMap::new(),
            ticket_counter: 0,
            last_move_succeeded: None,
        }
    }

    pub(super) fn die(&mut self) {
        self.is_up = false;
        self.generation += 1;
        self.movers.clear();
    }

    pub(super) fn is_idle(&self) -> bool {
        self.movers.is_empty()
    }

    pub(super) fn on_message(&mut self, ctx: &mut SimContext, from: Address, msg: SimMessage) {
        match msg {
            SimMessage::MoveRequest { family, from, to } => self.start_move(ctx, family, from, to),
            SimMessage::Place { ticket, family } => self.spawn_guest_warden(ctx, from, ticket, family),
            SimMessage::Placed { ticket, accepted } => {
                let event = match accepted {
                    Some(incarnation) => Event::GuestWardenStarted(accept(incarnation)),
                    None => Event::AdmissionReplied(vec![Refusal::Root]),
                };
                self.step(ctx, ticket, event);
            }
            SimMessage::FromWarden { ticket, message } => {
                self.step(ctx, ticket, Event::WardenMessage(*message))
            }
            SimMessage::WardenLost { ticket } => {
                self.step(ctx, ticket, Event::WardenLost("killed".to_owned()))
            }
            // The home warden that the movers were talking to no longer exists.
            SimMessage::NoSuchActor(Address::Home(family)) => {
                let affected = self.movers.iter().filter(|(_, (_, moved))| *moved == family);
                for ticket in affected.map(|(ticket, _)| *ticket).collect::<Vec<_>>() {
                    self.step(ctx, ticket, Event::WardenLost("not running".to_owned()));
                }
            }
            _ => {}
        }
    }

    pub(super) fn on_timer(&mut self, ctx: &mut SimContext) {
        for ticket in self.movers.keys().copied().collect::<Vec<_>>() {
            self.step(ctx, ticket, Event::Tick);
        }
    }

    fn start_move(&mut self, ctx: &mut SimContext, family: usize, from: usize, to: usize) {
        self.last_move_succeeded = None;
        if self.movers.values().any(|(_, moved)| *moved == family) {
            // A migration of this family is already in progress.
            return;
        }
        self.ticket_counter += 1;
        // Include the generation, so that a restarted agent does not reuse tickets.
        let ticket = self.generation << 32 | self.ticket_counter;
        let pid = u32::try_from(family).unwrap_or(0);
        let request = MoveCommand {
            pid,
            home: node_name(self.node),
            from: node_name(from),
            to: node_name(to),
            sharing: protocol::control::Sharing::Together,
            dry_run: false,
            is_automatic: false,
        };
        let (mover, actions) = Mover::start(request, now(ctx));
        self.movers.insert(ticket, (mover, family));
        self.perform(ctx, ticket, actions);
        ctx.set_timer(DEADLINE_MARGIN, Timer::Mover);
    }

    fn step(&mut self, ctx: &mut SimContext, ticket: u64, event: Event) {
        let Some((mover, _)) = self.movers.get_mut(&ticket) else { return };
        let actions = mover.step(now(ctx), event);
        let deadline = mover.deadline();
        if !mover.is_finished() {
            ctx.set_timer(deadline.saturating_sub(now(ctx)) + DEADLINE_MARGIN, Timer::Mover);
        }
        self.perform(ctx, ticket, actions);
    }

    fn perform(&mut self, ctx: &mut SimContext, ticket: u64, actions: Vec<Action>) {
        for action in actions {
            let Some((mover, family)) = self.movers.get(&ticket) else { return };
            let family = *family;
            match action {
                Action::ConnectHomeWarden => self.step(ctx, ticket, Event::HomeWardenConnected),
                Action::SendToWarden(message) => {
                    let point = FailPoint::AgentDiesAfterMove;
                    let is_move = matches!(message, protocol::control::ToWarden::Move { .. });
                    ctx.send(Address::Home(family), SimMessage::ToWarden { ticket, message });
                    if is_move && ctx.should_fail(point) {
                        ctx.effects.push(Effect::Die);
                    }
                }
                Action::StartGuestWarden { node, .. } => {
                    ctx.send(Address::Agent(node_index(&node)), SimMessage::Place { ticket, family });
                }
                Action::CheckAdmission { .. } | Action::ReportProgress { .. } => {}
                Action::Finish(outcome) => {
                    let request = mover.command().clone();
                    self.movers.remove(&ticket);
                    self.finish(ctx, &request, &outcome);
                }
            }
        }
    }

    fn finish(&mut self, ctx: &mut SimContext, request: &MoveCommand, outcome: &MoveOutcome) {
        self.last_move_succeeded = Some(matches!(outcome, MoveOutcome::Moved(_)));
        match outcome {
            MoveOutcome::Moved(report) if report.at != request.to => {
                ctx.checker
                    .report_violation(|| format!("request {request:?} ended on the wrong node: {report:?}"));
            }
            MoveOutcome::Failed(failure)
                if failure.why.iter().all(String::is_empty) || failure.code == ExitCode::UnderWay =>
            {
                ctx.checker
                    .report_violation(|| format!("request {request:?} failed without a reason: {failure}"));
            }
            MoveOutcome::Moved(_) | MoveOutcome::DryRunPassed(_) | MoveOutcome::Failed(_) => {}
        }
    }

    /// Handles another agent's request to start a guest warden on this node.
    fn spawn_guest_warden(&mut self, ctx: &mut SimContext, from: Address, ticket: u64, family: usize) {
        if ctx.should_fail(FailPoint::PlaceIsRefused) {
            return ctx.send(from, SimMessage::Placed { ticket, accepted: None });
        }
        ctx.incarnations += 1;
        let incarnation = ctx.incarnations;
        ctx.effects.push(Effect::Spawn(incarnation, family));
        ctx.send(from, SimMessage::Placed { ticket, accepted: Some(incarnation) });
        if ctx.should_fail(FailPoint::AgentDiesAfterPlace) {
            ctx.effects.push(Effect::Die);
        }
    }
}

pub(super) fn offer(family: usize) -> FromWarden {
    let pid = u32::try_from(family).unwrap_or(0);
    FromWarden::Offer(Offer {
        process: ProcessId { home: NodeId([0; 32]), pid, start_ticks: 1 },
        home_name: String::new(),
        command: String::new(),
        epoch: Epoch(0),
        home_key: KeyHash([0; 32]),
        needs: ResourceNeeds {
            memory_bytes: 0,
            processes: 1,
            threads: 1,
            uid: 1,
            nice: 0,
            cpu: CpuFeatures::default(),
        },
    })
}

/// Builds a `GuestWardenEndpoint` whose key encodes the warden's incarnation, which identifies it in the simulation.
fn accept(incarnation: u64) -> GuestWardenEndpoint {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&incarnation.to_le_bytes());
    GuestWardenEndpoint { addr: ([0, 0, 0, 0], 0).into(), key: KeyHash(key) }
}

pub(super) fn incarnation(accept: &GuestWardenEndpoint) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&accept.key.0[..8]);
    u64::from_le_bytes(bytes)
}

fn now(ctx: &SimContext) -> Duration {
    Duration::from_micros(ctx.now * ctx.clock_rate / 1000)
}

pub(super) fn node_name(node: usize) -> String {
    format!("n{node}")
}

pub(super) fn node_index(name: &str) -> usize {
    name.trim_start_matches('n').parse().unwrap_or(0)
}

/// Margin by which a mover's timer fires after its deadline.
const DEADLINE_MARGIN: Duration = Duration::from_millis(1);
