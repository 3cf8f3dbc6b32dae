//! One migration as the home's agent drives it: a state machine without clocks or sockets.
//!
//! ```text
//!   ConnectingHomeWarden ──▶ InspectingProcess ──▶ AwaitingTarget ──▶ Moving ──▶ Finished
//!     │                        │ refused             │ refused          ▲
//!     │                        ▼                     ▼                  │
//!     │                     Finished              Finished              │
//!     └───────────────────────────── recall ────────────────────────────┘
//! ```
//!
//! Nothing is frozen before `Moving`, so until then a missing reply aborts the migration without side effects. After
//! that, only the home warden knows the outcome, and the mover just waits for its report.

use std::time::Duration;

use machine::exit::{ExitCode, Failure};
use machine::reason::Reason;
use machine::reason::ReasonCode::Other;
use protocol::api::MigrationPlan;
use protocol::control::{FromWarden, Offer, ToWarden};

mod event;
pub mod limits;
pub mod place;

pub use event::{Action, Event, MoveCommand, MoveOutcome};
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
    ConnectingHomeWarden,
    /// The home warden is inspecting the process.
    InspectingProcess,
    /// The target's agent is checking the offer.
    AwaitingAdmission { plan: MigrationPlan },
    /// The two wardens are performing the migration.
    Moving,
    /// The outcome has been reported.
    Finished,
}

impl Mover {
    /// Starts a migration, and returns its mover and the first actions to perform. `now` and all later times are
    /// measured from any fixed instant.
    #[must_use]
    pub fn start(command: MoveCommand, now: Duration) -> (Mover, Vec<Action>) {
        let state = State::ConnectingHomeWarden;
        let mover = Mover { command, state, deadline: now + INSPECTION_TIMEOUT, is_refused_by_target: false };
        (mover, vec![Action::ConnectHomeWarden])
    }

    /// Returns the command that the mover is executing.
    #[must_use]
    pub fn command(&self) -> &MoveCommand {
        &self.command
    }

    /// Returns whether the outcome has been reported.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        matches!(self.state, State::Finished)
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
        let MoveCommand { pid, home, to, sharing, .. } = &self.command;
        match (&self.state, event) {
            (State::Finished, _) => Vec::new(),
            (_, Event::Tick) if now >= self.deadline => self.on_deadline(),
            (_, Event::WardenMessage(message)) => self.on_warden_message(now, message),
            (State::Moving, Event::WardenLost(reason)) => {
                let reason = format!("its home warden exited during the move: {reason}");
                self.fail(ExitCode::Failed, [Other.because(reason)], "check where the process is: homing ps")
            }
            (_, Event::WardenLost(reason)) => {
                let reason = format!("its home warden at {home} is not available: {reason}");
                self.fail(ExitCode::Failed, [Other.because(reason)], "homing doctor")
            }
            (State::Moving, Event::ProcessExited) => {
                let reason = format!("process {pid} has ended during the move");
                self.fail(
                    ExitCode::Failed,
                    [Other.because(reason)],
                    "check what happened to the process: homing events",
                )
            }
            (_, Event::ProcessExited) => {
                let reason = format!("process {pid} has ended");
                self.fail(ExitCode::NotFound, [Other.because(reason)], "list all processes: homing ps --all")
            }
            (State::ConnectingHomeWarden, Event::HomeWardenConnected) if to == home => self.start_recall(now),
            (State::ConnectingHomeWarden, Event::HomeWardenConnected) => {
                self.state = State::InspectingProcess;
                vec![Action::SendToWarden(ToWarden::prepare(*sharing))]
            }
            (State::AwaitingAdmission { .. }, Event::GuestWardenStarted(accept)) => self.start_moving(
                now,
                ToWarden::Move {
                    node: to.clone(),
                    accept,
                    sharing: *sharing,
                    is_automatic: self.command.is_automatic,
                },
            ),
            (State::AwaitingAdmission { plan }, Event::AdmissionReplied(refusals)) => {
                self.on_target_reply(plan.clone(), &refusals)
            }
            // Ignore early ticks, and late or duplicate events, which belong to a step that has finished.
            _ => Vec::new(),
        }
    }

    fn on_warden_message(&mut self, now: Duration, message: FromWarden) -> Vec<Action> {
        match (&self.state, message) {
            (State::InspectingProcess, FromWarden::Progress { .. }) => {
                self.deadline = now + INSPECTION_TIMEOUT;
                Vec::new()
            }
            (State::InspectingProcess, FromWarden::Offer(offer)) => self.on_offer(now, offer),
            // The process has passed its inspection, so other targets remain eligible.
            (State::Moving, FromWarden::Refused(reasons)) if self.command.to != self.command.home => {
                self.is_refused_by_target = true;
                self.fail(ExitCode::Refused, reasons, "choose another node: homing nodes")
            }
            (State::InspectingProcess | State::Moving, FromWarden::Refused(reasons)) => {
                self.fail(ExitCode::Refused, reasons, &format!("homing why {}", self.command.pid))
            }
            (State::Moving, FromWarden::Progress { round, bytes, bytes_total }) => {
                self.deadline = now + PROGRESS_TIMEOUT;
                vec![Action::ReportProgress { round, bytes_sent: bytes, bytes_total }]
            }
            (State::Moving, FromWarden::Moved(report)) => self.finish(MoveOutcome::Moved(report)),
            (_, FromWarden::Failed { reason, is_obstacle: true, code, .. }) => self.fail(
                ExitCode::Refused,
                [code.or_released(&reason).because(reason)],
                "start the program without that feature",
            ),
            (_, FromWarden::Failed { reason, still_runs, code, .. }) => {
                self.on_warden_failure(code.or_released(&reason).because(reason), still_runs)
            }
            _ => Vec::new(),
        }
    }

    fn start_recall(&mut self, now: Duration) -> Vec<Action> {
        if self.command.dry_run {
            let (from, to) = (self.command.from.clone(), self.command.to.clone());
            let plan = MigrationPlan { from, to, memory_bytes: None, processes: None, threads: None };
            return self.finish(MoveOutcome::DryRunPassed(plan));
        }
        self.start_moving(now, ToWarden::Recall)
    }

    /// Sends the home warden the request that starts the migration itself.
    fn start_moving(&mut self, now: Duration, request: ToWarden) -> Vec<Action> {
        self.state = State::Moving;
        self.deadline = now + PROGRESS_TIMEOUT;
        vec![Action::SendToWarden(request)]
    }

    fn on_offer(&mut self, now: Duration, offer: Offer) -> Vec<Action> {
        let plan = MigrationPlan {
            from: self.command.from.clone(),
            to: self.command.to.clone(),
            memory_bytes: Some(offer.needs.memory_bytes),
            processes: Some(offer.needs.processes),
            threads: Some(offer.needs.threads),
        };
        self.state = State::AwaitingAdmission { plan };
        self.deadline = now + TARGET_REPLY_TIMEOUT;
        let (node, offer) = (self.command.to.clone(), Box::new(offer));
        vec![if self.command.dry_run {
            Action::CheckAdmission { node, offer }
        } else {
            Action::StartGuestWarden { node, offer }
        }]
    }

    /// Handles a reply of the target's agent that carries no guest warden: a refusal, or the result of a dry run.
    fn on_target_reply(&mut self, plan: MigrationPlan, refusals: &[Refusal]) -> Vec<Action> {
        match refusals.first() {
            None if self.command.dry_run => self.finish(MoveOutcome::DryRunPassed(plan)),
            None => self.fail(
                ExitCode::Failed,
                [Other.because("the target node replied without starting a warden")],
                "",
            ),
            Some(first) => {
                self.is_refused_by_target = true;
                let reasons =
                    refusals.iter().map(|refusal| refusal.code().because(format!("{}: {refusal}", plan.to)));
                self.fail(first.exit_code(), reasons, &first.reason().fix.unwrap_or_default())
            }
        }
    }

    fn on_warden_failure(&mut self, reason: Reason, still_runs: bool) -> Vec<Action> {
        let phase = match self.state {
            State::ConnectingHomeWarden | State::InspectingProcess => "while inspecting the process",
            State::AwaitingAdmission { .. } => "while waiting for the target",
            State::Moving | State::Finished => "during the move",
        };
        let reason = reason.map(|text| format!("{phase}: {text}"));
        if !still_runs {
            return self.fail(ExitCode::Failed, [reason], "check what happened to the process: homing ps");
        }
        let reason = reason.map(|text| format!("{text}; the program continues at {}", self.command.from));
        self.fail(ExitCode::Failed, [reason], "try again, or run `homing why`")
    }

    fn on_deadline(&mut self) -> Vec<Action> {
        let home = &self.command.home;
        let (code, reason) = match self.state {
            State::Finished => return Vec::new(),
            State::ConnectingHomeWarden | State::InspectingProcess => {
                let limit = INSPECTION_TIMEOUT.as_secs();
                (ExitCode::Failed, format!("its home warden at {home} did not reply within {limit} s"))
            }
            State::AwaitingAdmission { .. } => {
                self.is_refused_by_target = true;
                let limit = TARGET_REPLY_TIMEOUT.as_secs();
                (ExitCode::Refused, format!("{} did not answer within {limit} s", self.command.to))
            }
            State::Moving => {
                let limit = PROGRESS_TIMEOUT.as_secs();
                (ExitCode::UnderWay, format!("no reply from its home warden at {home} for {limit} s"))
            }
        };
        self.fail(code, [Other.because(reason)], "check where the process is: homing ps")
    }

    /// Ends the migration with a failure. `next` is advice for the user, or empty if there is none.
    fn fail(&mut self, code: ExitCode, why: impl IntoIterator<Item = Reason>, next: &str) -> Vec<Action> {
        let MoveCommand { pid, from, to, .. } = &self.command;
        let next = (!next.is_empty()).then(|| next.to_owned());
        let what = format!("cannot move {pid} from {from} to {to}");
        self.finish(MoveOutcome::Failed(Failure { next, ..Failure::with_reasons(code, what, why) }))
    }

    fn finish(&mut self, outcome: MoveOutcome) -> Vec<Action> {
        self.state = State::Finished;
        vec![Action::Finish(outcome)]
    }
}

/// Timeout for starting the home warden and for its inspection of the process. Each progress report restarts it.
pub const INSPECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for the target's reply, which includes starting its guest warden.
pub const TARGET_REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the warden may stay silent during a migration before the mover stops waiting. The migration itself is not
/// cancelled.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests;
