//! The state transitions of a shadow thread after a ptrace stop, as a pure function.
//!
//! | state | requested stop | job control stop | signal with a handler | other signal | call completed |
//! |---|---|---|---|---|---|
//! | idle | parks if there is work | listens | parks | resumes | |
//! | in a call | resumes, or aborts the call if requested | listens | ends the call | resumes | ends the call |

use machine::sys::wait::Event;

/// The state that a shadow thread was in when it entered a ptrace stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PriorState {
    /// The shadow thread is held in a ptrace stop, ready to execute a call. Events other than exec are ignored.
    Parked,
    /// The shadow thread sleeps in pause(2), so that it can receive signals.
    Idle {
        /// The thread has queued work.
        has_work: bool,
    },
    /// Executing a call for its body.
    InCall {
        /// The call must be aborted, because a signal handler is about to run in the body.
        is_aborting: bool,
    },
    /// Executing exit(2).
    Exiting,
    /// The shadow thread had not stopped in time when the warden waited for it, and has now stopped.
    Unresponsive,
}

/// The reason for a ptrace stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopReason {
    /// The stop was requested with PTRACE_INTERRUPT, or the process was continued by job control.
    InterruptOrContinue,
    /// Job control has stopped the process.
    GroupStop,
    /// A signal is about to be delivered.
    Signal {
        /// The program has a handler for it, which runs in the body.
        is_caught: bool,
    },
    /// The shadow thread has completed its system call and reached the trap instruction that follows it.
    CallCompleted,
    /// The process has called exec.
    Exec,
    /// An event that needs no action, such as the creation of another thread.
    Other,
}

impl StopReason {
    /// Classifies an event. Signals count as uncaught here, because only the program's signal actions can tell
    /// otherwise.
    pub(super) fn from_event(event: Event) -> StopReason {
        match event {
            Event::Stop(libc::SIGTRAP) => StopReason::InterruptOrContinue,
            Event::Stop(_) => StopReason::GroupStop,
            Event::Signal(_) => StopReason::Signal { is_caught: false },
            Event::Exec => StopReason::Exec,
            _ => StopReason::Other,
        }
    }
}

/// What the home warden does with a shadow thread after a ptrace stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopAction {
    /// Leave the thread as it is.
    LeaveAsIs,
    /// Keep the shadow thread in its ptrace stop, ready to execute a call.
    Park,
    /// Put the thread back into pause(2).
    GoIdle,
    /// Keep the thread in the group-stop until SIGCONT (PTRACE_LISTEN).
    StayInGroupStop,
    /// Resume the thread, and let the kernel deliver any signal normally.
    Resume,
    /// Complete the call with the result in the registers.
    CompleteCall,
    /// Report the exec, so that the new program can migrate to its family.
    HandleExec,
}

/// Returns what to do with a shadow thread that was in `state` and has stopped for `reason`.
pub(super) fn action_for_stop(state: PriorState, reason: StopReason) -> StopAction {
    match (state, reason) {
        (_, StopReason::Exec) => StopAction::HandleExec,
        (PriorState::Parked, _) => StopAction::LeaveAsIs,
        (PriorState::Unresponsive, _) => StopAction::Park,
        (PriorState::Exiting, _) => StopAction::Resume,
        (_, StopReason::GroupStop) => StopAction::StayInGroupStop,
        (PriorState::Idle { has_work: true }, StopReason::InterruptOrContinue) => StopAction::Park,
        (PriorState::Idle { has_work: false }, StopReason::InterruptOrContinue) => StopAction::GoIdle,
        (PriorState::Idle { .. }, StopReason::Signal { is_caught: true }) => StopAction::Park,
        (PriorState::InCall { is_aborting: true }, StopReason::InterruptOrContinue) => {
            StopAction::CompleteCall
        }
        (PriorState::InCall { .. }, StopReason::CallCompleted | StopReason::Signal { is_caught: true }) => {
            StopAction::CompleteCall
        }
        _ => StopAction::Resume,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: PriorState = PriorState::Idle { has_work: false };
    const CALLING: PriorState = PriorState::InCall { is_aborting: false };
    const CAUGHT: StopReason = StopReason::Signal { is_caught: true };
    const UNCAUGHT: StopReason = StopReason::Signal { is_caught: false };

    #[test]
    fn every_state_and_stop_reason_has_a_transition() {
        let seen = [
            StopReason::InterruptOrContinue,
            StopReason::GroupStop,
            CAUGHT,
            UNCAUGHT,
            StopReason::CallCompleted,
            StopReason::Exec,
            StopReason::Other,
        ];
        use StopAction::{CompleteCall, GoIdle, HandleExec, LeaveAsIs, Park, Resume, StayInGroupStop};
        for (state, expect) in [
            (
                PriorState::Parked,
                [LeaveAsIs, LeaveAsIs, LeaveAsIs, LeaveAsIs, LeaveAsIs, HandleExec, LeaveAsIs],
            ),
            (IDLE, [GoIdle, StayInGroupStop, Park, Resume, Resume, HandleExec, Resume]),
            (
                PriorState::Idle { has_work: true },
                [Park, StayInGroupStop, Park, Resume, Resume, HandleExec, Resume],
            ),
            (CALLING, [Resume, StayInGroupStop, CompleteCall, Resume, CompleteCall, HandleExec, Resume]),
            (
                PriorState::InCall { is_aborting: true },
                [CompleteCall, StayInGroupStop, CompleteCall, Resume, CompleteCall, HandleExec, Resume],
            ),
            (PriorState::Exiting, [Resume, Resume, Resume, Resume, Resume, HandleExec, Resume]),
            (PriorState::Unresponsive, [Park, Park, Park, Park, Park, HandleExec, Park]),
        ] {
            assert_eq!(seen.map(|seen| action_for_stop(state, seen)), expect, "{state:?}");
        }
    }

    #[test]
    fn wait_events_map_to_stop_reasons() {
        assert_eq!(StopReason::from_event(Event::Stop(libc::SIGTRAP)), StopReason::InterruptOrContinue);
        assert_eq!(StopReason::from_event(Event::Stop(libc::SIGTSTP)), StopReason::GroupStop);
        assert_eq!(StopReason::from_event(Event::Signal(libc::SIGUSR1)), UNCAUGHT);
        assert_eq!([Event::Clone, Event::Fork].map(StopReason::from_event), [StopReason::Other; 2]);
    }
}
