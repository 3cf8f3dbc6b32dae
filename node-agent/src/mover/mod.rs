//! One migration as the home's agent drives it: a state machine without clocks or sockets.
//!
//! ```text
//!          FindWarden           Prepare           Place             Move
//!   [new] ───────▶ Finding ────▶ Preparing ──────▶ Placing ────────▶ Moving ────▶ [over]
//!     │                              │ Refused        │ refused         │ Failed
//!     │ home          Recall         ▼                ▼                 ▼
//!     └──────────────────────▶    [over]           [over]            [over]
//! ```
//!
//! Nothing is frozen before `Moving`, so until then a missing reply aborts the migration without side effects. After
//! that, only the home warden knows the outcome, and the mover just waits for its report.

use std::time::Duration;

use machine::exit::{ExitCode, Failure};
use protocol::api::Plan;
use protocol::control::{FromWarden, Offer, ToWarden};

mod event;
pub mod limits;
pub mod place;

pub use event::{Action, Event, MoveCommand, Outcome};
pub use place::Refusal;

/// The state of one migration, from the command to its outcome.
#[derive(Debug)]
pub struct Mover {
    command: MoveCommand,
    state: State,
    deadline: Duration,
    is_refused_by_target: bool,
}

#[derive(Debug)]
enum State {
    /// The home warden is being started.
    Finding,
    /// The home warden is inspecting the process.
    Preparing,
    /// The target's agent is checking the offer.
    Placing { plan: Plan },
    /// The two wardens are performing the migration.
    Moving,
    /// The outcome has been reported.
    Over,
}

impl Mover {
    /// Starts a migration. `now` and all later times are measured from any fixed instant.
    #[must_use]
    pub fn start(command: MoveCommand, now: Duration) -> (Mover, Vec<Action>) {
        let state = State::Finding;
        let mover = Mover { command, state, deadline: now + PREPARE_TIMEOUT, is_refused_by_target: false };
        (mover, vec![Action::FindWarden])
    }

    /// Returns the command that the mover is executing.
    #[must_use]
    pub fn command(&self) -> &MoveCommand {
        &self.command
    }

    /// Returns whether the outcome has been reported.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        matches!(self.state, State::Over)
    }

    /// Returns whether the target refused the family, in which case another node may accept it.
    #[must_use]
    pub fn is_refused_by_target(&self) -> bool {
        self.is_refused_by_target
    }

    /// Returns when to send a `Tick` if no other event occurs first.
    #[must_use]
    pub fn deadline(&self) -> Duration {
        self.deadline
    }

    /// Handles an event and returns the actions to perform. This is the only place where a migration's state changes.
    pub fn step(&mut self, now: Duration, event: Event) -> Vec<Action> {
        if let Event::WardenLost(reason) = event {
            return self.on_warden_lost(&reason);
        }
        if matches!(event, Event::Tick) {
            return if now < self.deadline { Vec::new() } else { self.on_deadline() };
        }
        match (std::mem::replace(&mut self.state, State::Over), event) {
            (State::Over, _) => Vec::new(),
            (State::Moving, Event::ProcessExited) => {
                let reason = format!("process {} has ended during the move", self.command.pid);
                self.fail(ExitCode::Failed, vec![reason], "check what happened to the process: homing events")
            }
            (_, Event::ProcessExited) => {
                let reason = format!("process {} has ended", self.command.pid);
                self.fail(ExitCode::NotFound, vec![reason], "list all processes: homing ps --all")
            }
            (State::Preparing, Event::WardenMessage(FromWarden::Progress { .. })) => {
                self.state = State::Preparing;
                self.deadline = now + PREPARE_TIMEOUT;
                Vec::new()
            }
            (State::Finding, Event::WardenFound) if self.command.to == self.command.home => {
                self.start_recall(now)
            }
            (State::Finding, Event::WardenFound) => {
                self.state = State::Preparing;
                vec![Action::SendToWarden(ToWarden::Prepare)]
            }
            (State::Preparing, Event::WardenMessage(FromWarden::Offer(offer))) => self.on_offer(now, offer),
            (State::Preparing, Event::WardenMessage(FromWarden::Refused(reasons))) => {
                self.fail(ExitCode::Refused, reasons, &format!("homing why {}", self.command.pid))
            }
            (State::Placing { .. }, Event::Placed(accept)) => {
                self.state = State::Moving;
                self.deadline = now + PROGRESS_TIMEOUT;
                vec![Action::SendToWarden(ToWarden::Move { node: self.command.to.clone(), accept })]
            }
            (State::Placing { plan }, Event::Checked(refusals)) => self.on_checked(plan, &refusals),
            (State::Moving, Event::WardenMessage(message)) => self.on_moving(now, message),
            (state, Event::WardenMessage(FromWarden::Failed { reason, still_runs: keeps_running })) => {
                self.on_warden_failure(&state, &reason, keeps_running)
            }
            // Ignore late or duplicate events, which belong to a step that has finished.
            (state, _) => {
                self.state = state;
                Vec::new()
            }
        }
    }

    fn start_recall(&mut self, now: Duration) -> Vec<Action> {
        if self.command.dry_run {
            let (from, to) = (self.command.from.clone(), self.command.to.clone());
            let plan = Plan { from, to, memory_bytes: None, processes: None, threads: None };
            return vec![Action::Finish(Outcome::Possible(plan))];
        }
        self.state = State::Moving;
        self.deadline = now + PROGRESS_TIMEOUT;
        vec![Action::SendToWarden(ToWarden::Recall)]
    }

    fn on_offer(&mut self, now: Duration, offer: Offer) -> Vec<Action> {
        let plan = Plan {
            from: self.command.from.clone(),
            to: self.command.to.clone(),
            memory_bytes: Some(offer.needs.memory_bytes),
            processes: Some(offer.needs.processes),
            threads: Some(offer.needs.threads),
        };
        self.state = State::Placing { plan };
        self.deadline = now + PLACE_TIMEOUT;
        let (node, offer) = (self.command.to.clone(), Box::new(offer));
        vec![if self.command.dry_run { Action::Check { node, offer } } else { Action::Place { node, offer } }]
    }

    fn on_checked(&mut self, plan: Plan, refusals: &[Refusal]) -> Vec<Action> {
        match refusals.first() {
            None if self.command.dry_run => vec![Action::Finish(Outcome::Possible(plan))],
            None => {
                self.fail(ExitCode::Failed, vec!["the target node replied without starting a warden"], "")
            }
            Some(first) => {
                self.is_refused_by_target = true;
                let next = first.reason().fix.unwrap_or_default();
                let reasons = refusals
                    .iter()
                    .map(|refusal| format!("{}: {refusal}", self.command.to))
                    .collect::<Vec<_>>();
                self.fail(first.code(), reasons, &next)
            }
        }
    }

    fn on_moving(&mut self, now: Duration, message: FromWarden) -> Vec<Action> {
        match message {
            FromWarden::Moved(report) => vec![Action::Finish(Outcome::Moved(report))],
            FromWarden::Failed { reason, still_runs: keeps_running } => {
                self.on_warden_failure(&State::Moving, &reason, keeps_running)
            }
            FromWarden::Progress { round, bytes } => {
                self.state = State::Moving;
                self.deadline = now + PROGRESS_TIMEOUT;
                vec![Action::Progress { round, bytes_sent: bytes }]
            }
            FromWarden::Refused(reasons) => {
                self.fail(ExitCode::Refused, reasons, &format!("homing why {}", self.command.pid))
            }
            FromWarden::Offer(_)
            | FromWarden::Status(_)
            | FromWarden::Partners(_)
            | FromWarden::Requirements(_) => {
                self.state = State::Moving;
                Vec::new()
            }
        }
    }

    fn on_warden_failure(&mut self, state: &State, reason: &str, keeps_running: bool) -> Vec<Action> {
        let phase = match state {
            State::Finding | State::Preparing => "while inspecting the process",
            State::Placing { .. } => "while waiting for the target",
            State::Moving | State::Over => "during the move",
        };
        let reason = format!("{phase}: {reason}");
        if !keeps_running {
            return self.fail(
                ExitCode::Failed,
                vec![reason],
                "check what happened to the process: homing ps",
            );
        }
        let reason = format!("{reason}; the program continues at {}", self.command.from);
        self.fail(ExitCode::Failed, vec![reason], "try again, or run `homing why`")
    }

    fn on_warden_lost(&mut self, reason: &str) -> Vec<Action> {
        match std::mem::replace(&mut self.state, State::Over) {
            State::Over => Vec::new(),
            State::Moving => {
                let reason = format!("its home warden exited during the move: {reason}");
                self.fail(ExitCode::Failed, vec![reason], "check where the process is: homing ps")
            }
            _ => {
                let reason = format!("its home warden at {} is not available: {reason}", self.command.home);
                self.fail(ExitCode::Failed, vec![reason], "homing doctor")
            }
        }
    }

    fn on_deadline(&mut self) -> Vec<Action> {
        let home = &self.command.home;
        let (code, reason) = match std::mem::replace(&mut self.state, State::Over) {
            State::Over => return Vec::new(),
            State::Finding | State::Preparing => {
                let limit = PREPARE_TIMEOUT.as_secs();
                (ExitCode::Failed, format!("its home warden at {home} did not reply within {limit} s"))
            }
            State::Placing { .. } => {
                self.is_refused_by_target = true;
                let limit = PLACE_TIMEOUT.as_secs();
                (ExitCode::Refused, format!("{} did not answer within {limit} s", self.command.to))
            }
            State::Moving => {
                let limit = PROGRESS_TIMEOUT.as_secs();
                (ExitCode::UnderWay, format!("no reply from its home warden at {home} for {limit} s"))
            }
        };
        self.fail(code, vec![reason], "check where the process is: homing ps")
    }

    fn fail<T: Into<String>>(&self, code: ExitCode, why: Vec<T>, next: &str) -> Vec<Action> {
        let MoveCommand { pid, from, to, .. } = &self.command;
        let next = (!next.is_empty()).then(|| next.to_owned());
        let what = format!("cannot move {pid} from {from} to {to}");
        let why = why.into_iter().map(Into::into).collect();
        vec![Action::Finish(Outcome::Failed(Failure { code, what, why, next }))]
    }
}

/// Timeout for starting the home warden and for its inspection of the process. Each progress report restarts it.
pub const PREPARE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for the target's reply, which includes starting its guest warden.
pub const PLACE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the warden may stay silent during a migration before the mover stops waiting. The migration itself is not
/// cancelled.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests;
