//! Decides what a home does next for one attempt of a task. This is a pure decision table, without disk, processes or
//! cluster.
//!
//! The queue's state may be outdated, but the record on disk is not: only this home writes it, and it records
//! everything before it reports or does it. A power cut is the exception, so an attempt that was claimed in an earlier
//! boot is never started.
//!
//! 1. The record exists before the home claims the task from the queue. So a missing record for a claimed task means a
//!    lost disk, never that nothing was started.
//! 2. A process that starts the program or writes its result holds the record's lock and has checked that neither has
//!    happened. So the program starts once, however many agents try, and never after the attempt has ended.
//! 3. A result is recorded before it is reported. So the same result is reported again until the queue has it.
//! 4. A [prefetched](crate::prefetch) task is started only by passing on a lock that the agent has held since before
//!    the claim. So if its lock is free and it has not started, it never will under this claim, and can be given back.
//! 5. A record says "suspended", durably, only from when all processes are dead, or frozen and bound to die with their
//!    helper, until just before they run again. A checkpoint is restored only once that helper has gone. So it is
//!    restored at most once, and never beside its original.
//!    A periodic checkpoint becomes that of a suspension only after a loss, when all processes are dead.

use cluster::queue::{AttemptEnd, Task, TaskState};

/// The state that the replicated queue wants for an attempt that this node has claimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DesiredState {
    /// The attempt should run.
    Running {
        /// Whether the queue already knows the PID.
        is_pid_reported: bool,
    },
    /// The attempt was cancelled or requeued.
    Cancelled,
    /// The attempt is suspended, and only its end or a rollback is to be reported.
    Suspended,
}

/// The phase of an attempt according to its task record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordPhase {
    /// The attempt has no task record on this node's disk.
    Missing,
    /// The task record exists, but the program has not been started.
    NotStarted,
    /// The task was prefetched, and has not been started by the agent that claimed it.
    Prefetched,
    /// The job's parent is alive and is starting the program.
    Starting,
    /// The job's parent and the program are alive.
    Running,
    /// The job's parent has died after it started the program, or may have started it before a reboot.
    ParentDied,
    /// The attempt is saved in a checkpoint, or its processes are frozen.
    Suspended {
        /// Whether the queue knows of this suspension, so that the task has been claimed again since.
        is_reported: bool,
    },
    /// The attempt has ended.
    Ended(AttemptEnd),
}

/// The next action for an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttemptAction {
    /// Have a parent process start or resume the program.
    Start,
    /// Give the task back to the job queue.
    Unclaim,
    /// Report the program's PID to the job queue.
    ReportStart,
    /// Report the suspension to the job queue.
    ReportSuspension,
    /// Terminate the program. Its parent will record the result.
    Stop,
    /// Make sure that no process of the attempt is running, and record this result.
    RecordEnd(AttemptEnd),
    /// Report the attempt's result to the job queue.
    ReportEnd(AttemptEnd),
    /// Do nothing until the job's parent reports a change.
    Wait,
}

impl DesiredState {
    /// Derives the desired state from a task in the queue.
    #[must_use]
    pub fn from_task(task: &Task) -> DesiredState {
        let is_pid_reported = matches!(task.state, TaskState::Running { pid: Some(_), .. });
        if task.must_stop() { DesiredState::Cancelled } else { DesiredState::Running { is_pid_reported } }
    }
}

/// Returns the next action, given the queue's desired state and the record's phase.
#[must_use]
pub fn next_action(desired: DesiredState, phase: RecordPhase) -> AttemptAction {
    let lost = |reason: &str| AttemptEnd::Lost { reason: reason.into() };
    match (desired, phase) {
        (_, RecordPhase::Ended(end)) => AttemptAction::ReportEnd(end),
        (_, RecordPhase::Missing) => {
            AttemptAction::ReportEnd(lost("its record is gone from its home node's disk"))
        }
        (_, RecordPhase::ParentDied) => AttemptAction::RecordEnd(lost(
            "the exit status is unknown: its home node was restarted, or the job's parent process was killed",
        )),
        (DesiredState::Cancelled, RecordPhase::NotStarted | RecordPhase::Prefetched) => {
            AttemptAction::RecordEnd(AttemptEnd::Cancelled { reason: "before it was started".into() })
        }
        (DesiredState::Cancelled, RecordPhase::Running) => AttemptAction::Stop,
        (DesiredState::Cancelled, RecordPhase::Suspended { .. }) => {
            AttemptAction::RecordEnd(AttemptEnd::Signal(libc::SIGKILL))
        }
        (
            DesiredState::Running { .. } | DesiredState::Suspended,
            RecordPhase::Suspended { is_reported: false },
        ) => AttemptAction::ReportSuspension,
        (
            DesiredState::Running { .. },
            RecordPhase::NotStarted | RecordPhase::Suspended { is_reported: true },
        ) => AttemptAction::Start,
        (DesiredState::Running { .. }, RecordPhase::Prefetched) => AttemptAction::Unclaim,
        (DesiredState::Running { is_pid_reported: false }, RecordPhase::Running) => {
            AttemptAction::ReportStart
        }
        (DesiredState::Running { is_pid_reported: true }, RecordPhase::Running)
        | (DesiredState::Suspended, _)
        | (_, RecordPhase::Starting) => AttemptAction::Wait,
    }
}
