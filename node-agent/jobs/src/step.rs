//! Decides what a home does next for one attempt of a task. This is a pure decision table, without disk, processes or
//! cluster.
//!
//! The queue's state may be outdated, but the record on disk is not: only this home writes it, and it records
//! everything before it reports or does it.
//!
//! 1. The record exists before the home claims the task from the queue. So a missing record for a claimed task means a
//!    lost disk, never that nothing was started.
//! 2. A process that starts the program or writes its result holds the record's lock and has checked that neither has
//!    happened. So the program starts once, however many agents try, and never after the attempt has ended.
//! 3. A result is recorded before it is reported. So the same result is reported again until the queue has it.

use cluster::queue::{End, State, Task};

/// The state that the replicated queue wants for an attempt that this node has claimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Agreed {
    /// The attempt should run.
    Runs {
        /// Whether the queue already knows the PID.
        told: bool,
    },
    /// The attempt was cancelled.
    Unwanted,
}

/// The phase of an attempt according to its record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Recorded {
    /// The record does not exist.
    Nothing,
    /// The record exists, but nothing was started.
    Prepared,
    /// The parent is alive and is starting the program.
    Begins,
    /// The parent and the program are alive.
    Runs,
    /// The parent started the program and has died.
    Orphan,
    /// The attempt has ended.
    Over(End),
}

/// The next action for an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Start the parent.
    Start,
    /// Report the PID to the queue.
    TellStart,
    /// Terminate the program. Its parent will record the result.
    Stop,
    /// Make sure that no process of the attempt is running, and record this result.
    WriteDown(End),
    /// Report the result to the queue.
    TellEnd(End),
    /// Do nothing until the parent reports a change.
    Wait,
}

impl Agreed {
    /// Derives the desired state from a task in the queue.
    #[must_use]
    pub fn of(task: &Task) -> Agreed {
        match task.state {
            _ if task.cancel.is_some() => Agreed::Unwanted,
            State::Running { pid: Some(_), .. } => Agreed::Runs { told: true },
            _ => Agreed::Runs { told: false },
        }
    }
}

/// Returns the next action, given the queue's desired state and the record's phase.
#[must_use]
pub fn next(agreed: Agreed, seen: Recorded) -> Step {
    let lost = |reason: &str| End::Lost { reason: reason.into() };
    match (agreed, seen) {
        (_, Recorded::Over(end)) => Step::TellEnd(end),
        (_, Recorded::Nothing) => Step::TellEnd(lost("its record is gone from its home node's disk")),
        (_, Recorded::Orphan) => Step::WriteDown(lost(
            "the exit status is unknown: its home node was restarted, or the job's parent process was killed",
        )),
        (Agreed::Unwanted, Recorded::Prepared) => {
            Step::WriteDown(End::Cancelled { reason: "before it was started".into() })
        }
        (Agreed::Unwanted, Recorded::Runs) => Step::Stop,
        (Agreed::Runs { .. }, Recorded::Prepared) => Step::Start,
        (Agreed::Runs { told: false }, Recorded::Runs) => Step::TellStart,
        (Agreed::Runs { told: true }, Recorded::Runs) | (_, Recorded::Begins) => Step::Wait,
    }
}
