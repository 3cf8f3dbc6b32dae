//! The state transitions of a shadow thread after a ptrace stop, as a pure function.
//!
//! | state | requested stop | job control stop | signal with a handler | other signal | call completed |
//! |---|---|---|---|---|---|
//! | idle | parks if there is work | listens | parks | resumes | |
//! | in a call | resumes, or aborts the call if requested | listens | ends the call | resumes | ends the call |

use migration::sys::wait::Event;

/// The state that a thread was in when it stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// Parked and ready for work. Events other than exec are ignored.
    Parked,
    /// Idle, waiting for signals.
    Dozing {
        /// The thread has queued work.
        has_work: bool,
    },
    /// Executing a call for its body.
    Calling {
        /// The call must be aborted, because a signal handler is about to run in the body.
        is_settling: bool,
    },
    /// Executing exit(2).
    Ending,
    /// The thread had not responded in time and has now stopped.
    Lost,
}

/// The reason for a ptrace stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Seen {
    /// The stop was requested with PTRACE_INTERRUPT, or the process was continued by job control.
    Stop,
    /// Job control has stopped the process.
    JobStop,
    /// A signal is about to be delivered.
    Signal {
        /// The program has a handler for it, which runs in the body.
        is_caught: bool,
    },
    /// The call has completed and the thread has reached the trap after it.
    CallEnd,
    /// The process has called exec.
    Exec,
    /// An event that needs no action, such as the creation of another thread.
    Other,
}

impl Seen {
    /// Classifies an event. Signals count as uncaught here, because only the program's signal actions can tell
    /// otherwise.
    pub(super) fn of(event: Event) -> Seen {
        match event {
            Event::Stop(libc::SIGTRAP) => Seen::Stop,
            Event::Stop(_) => Seen::JobStop,
            Event::Signal(_) => Seen::Signal { is_caught: false },
            Event::Exec => Seen::Exec,
            _ => Seen::Other,
        }
    }
}

/// The action to take after a stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Leave the thread as it is.
    Stay,
    /// Park the thread, ready for work.
    Park,
    /// Put the thread back into pause(2).
    Doze,
    /// Keep the thread in the group-stop until SIGCONT (PTRACE_LISTEN).
    Listen,
    /// Resume the thread, and let the kernel deliver any signal normally.
    GoOn,
    /// Complete the call with the result in the registers.
    EndCall,
    /// Report the exec, so that the new program can migrate to its family.
    Renew,
}

pub(super) fn next(place: Place, seen: Seen) -> Next {
    match (place, seen) {
        (_, Seen::Exec) => Next::Renew,
        (Place::Parked, _) => Next::Stay,
        (Place::Lost, _) => Next::Park,
        (Place::Ending, _) => Next::GoOn,
        (_, Seen::JobStop) => Next::Listen,
        (Place::Dozing { has_work: true }, Seen::Stop) => Next::Park,
        (Place::Dozing { has_work: false }, Seen::Stop) => Next::Doze,
        (Place::Dozing { .. }, Seen::Signal { is_caught: true }) => Next::Park,
        (Place::Calling { is_settling: true }, Seen::Stop) => Next::EndCall,
        (Place::Calling { .. }, Seen::CallEnd | Seen::Signal { is_caught: true }) => Next::EndCall,
        _ => Next::GoOn,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOZING: Place = Place::Dozing { has_work: false };
    const CALLING: Place = Place::Calling { is_settling: false };
    const CAUGHT: Seen = Seen::Signal { is_caught: true };
    const OTHERS: Seen = Seen::Signal { is_caught: false };

    #[test]
    fn every_stop_has_an_answer() {
        let seen = [Seen::Stop, Seen::JobStop, CAUGHT, OTHERS, Seen::CallEnd, Seen::Exec, Seen::Other];
        use Next::{Doze, EndCall, GoOn, Listen, Park, Renew, Stay};
        for (place, expect) in [
            (Place::Parked, [Stay, Stay, Stay, Stay, Stay, Renew, Stay]),
            (DOZING, [Doze, Listen, Park, GoOn, GoOn, Renew, GoOn]),
            (Place::Dozing { has_work: true }, [Park, Listen, Park, GoOn, GoOn, Renew, GoOn]),
            (CALLING, [GoOn, Listen, EndCall, GoOn, EndCall, Renew, GoOn]),
            (Place::Calling { is_settling: true }, [EndCall, Listen, EndCall, GoOn, EndCall, Renew, GoOn]),
            (Place::Ending, [GoOn, GoOn, GoOn, GoOn, GoOn, Renew, GoOn]),
            (Place::Lost, [Park, Park, Park, Park, Park, Renew, Park]),
        ] {
            assert_eq!(seen.map(|seen| next(place, seen)), expect, "{place:?}");
        }
    }

    #[test]
    fn events_say_what_they_are() {
        assert_eq!(Seen::of(Event::Stop(libc::SIGTRAP)), Seen::Stop);
        assert_eq!(Seen::of(Event::Stop(libc::SIGTSTP)), Seen::JobStop);
        assert_eq!(Seen::of(Event::Signal(libc::SIGUSR1)), OTHERS);
        assert_eq!([Event::Clone, Event::Fork].map(Seen::of), [Seen::Other; 2]);
    }
}
