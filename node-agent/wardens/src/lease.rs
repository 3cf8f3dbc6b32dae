//! The lease rules as pure functions: what happens to a family depending on how long the peer warden has been silent.
//!
//! Only acknowledgements of a warden's own probes count, because a link may work in one direction only. The lease does
//! not decide which body is valid: home never executes calls of a stale body, and never runs a second one. It only
//! saves the guest from useless computation, and processes that wait for the program from waiting forever.

use std::time::Duration;

/// The state of the link to the peer warden, by how long it has been silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Contact {
    /// The peer has responded recently.
    Kept,
    /// Silent for one keep-alive interval, so the peer should be probed.
    Quiet,
    /// The peer was probed and has not responded.
    Doubtful,
    /// Silent for 80 % of the lease.
    Lost,
    /// Silent for the whole lease.
    Over,
}

impl Contact {
    /// Returns the link state when the last acknowledged probe was sent `silence` ago.
    #[must_use]
    pub fn after(silence: Duration, lease: Duration) -> Contact {
        match silence {
            _ if silence >= lease => Contact::Over,
            _ if silence >= lease / 10 * TENTHS_OF_LEASE => Contact::Lost,
            _ if silence >= keep_alive(lease) * 2 => Contact::Doubtful,
            _ if silence >= keep_alive(lease) => Contact::Quiet,
            _ => Contact::Kept,
        }
    }
}

/// Returns how long home waits before it considers a body lost. The guest's last acknowledged probe may be later than
/// home's, and it must still have killed the body by then.
#[must_use]
pub fn patience_of_home(lease: Duration) -> Duration {
    lease + keep_alive(lease) * 2
}

/// Whether a family is paused because home is unreachable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Hold {
    /// The family is not paused.
    #[default]
    None,
    /// The family should be paused as soon as it can be frozen.
    Due,
    /// The family is paused.
    Holds,
}

/// A change to a family's pause state that the warden must carry out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// Pause the family. The state becomes [`PauseState::Paused`] once it has stopped.
    StandStill,
    /// Resume the family.
    GoOn,
}

impl Hold {
    /// Updates the state for the current link state, and returns the action to take.
    pub fn step(&mut self, contact: Contact) -> Option<Turn> {
        let (next, turn) = match (contact, *self) {
            (Contact::Lost | Contact::Over, Hold::None) => (Hold::Due, Some(Turn::StandStill)),
            (Contact::Kept, Hold::Holds) => (Hold::None, Some(Turn::GoOn)),
            (Contact::Kept, Hold::Due | Hold::None) => (Hold::None, None),
            (_, hold) => (hold, None),
        };
        *self = next;
        turn
    }
}

/// Returns whether a guest should give up a family that has never run there, because home has been silent for too long.
/// Nothing is lost, since home resumes it at its source. The timeout allows for replies that take seconds on a link
/// saturated by the memory transfer.
#[must_use]
pub fn is_forsaken(has_run: bool, silence: Duration) -> bool {
    !has_run && silence >= UNBORN_PATIENCE
}

/// Returns the interval until the next check. It is shorter than the keep-alive interval, or timely replies would seem
/// late.
#[must_use]
pub fn pause(contact: Contact, lease: Duration) -> Duration {
    let usual = keep_alive(lease) / 2;
    match contact {
        Contact::Kept | Contact::Quiet => usual,
        Contact::Doubtful | Contact::Lost | Contact::Over => ASK_PAUSE.min(usual),
    }
}

/// Returns the keep-alive interval of an idle connection for this lease.
#[must_use]
pub fn keep_alive(lease: Duration) -> Duration {
    KEEP_ALIVE.min(lease / 6)
}

/// The fraction of the lease, in tenths, after which the family is paused.
const TENTHS_OF_LEASE: u32 = 8;

/// How long a guest waits for a silent home if the family has not run there yet.
const UNBORN_PATIENCE: Duration = Duration::from_secs(10);

/// Interval between probes to a silent home. Probes are small, and wait for QUIC's own timers only if the congestion
/// window was full when the link failed.
pub const ASK_PAUSE: Duration = Duration::from_millis(250);

/// Keep-alive interval of an idle connection, unless the lease is short.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_stands_still_before_home_gives_it_up_though_its_clock_is_slow_by_a_tenth() {
        for seconds in [5, 10, 120, 7200] {
            let lease = Duration::from_secs(seconds);
            // Silence is measured from before the probe was sent, so only the last check can be late.
            let latest = lease / 10 * TENTHS_OF_LEASE + pause(Contact::Doubtful, lease);
            assert!(latest * 10 / 9 < lease, "{latest:?} of {lease:?}");
        }
    }

    #[test]
    fn contact_is_lost_at_four_fifths_of_the_lease() {
        let after = |ms| Contact::after(Duration::from_millis(ms), Duration::from_secs(10));
        let seen = [0, 999, 1000, 1999, 2000, 7999, 8000, 9999, 10_000].map(after);
        use Contact::{Doubtful, Kept, Lost, Over, Quiet};
        assert_eq!(seen, [Kept, Kept, Quiet, Quiet, Doubtful, Doubtful, Lost, Lost, Over]);
    }

    /// Models a link that starts dropping packets in one direction only.
    #[test]
    fn home_gives_up_behind_the_guest_whoever_is_not_heard() {
        for seconds in [5, 10, 120] {
            let lease = Duration::from_secs(seconds);
            // Both sides probe after one keep-alive interval of silence and check twice as often, which bounds how much
            // older home's last acknowledged probe is than the guest's.
            let skew = keep_alive(lease) + pause(Contact::Quiet, lease);
            let guest_ends = lease + pause(Contact::Lost, lease);
            assert!(patience_of_home(lease) >= guest_ends + skew - keep_alive(lease) / 2, "{seconds} s");
            let guest_stands = lease / 10 * TENTHS_OF_LEASE + pause(Contact::Doubtful, lease);
            assert!(patience_of_home(lease) > skew + guest_stands * 10 / 9, "{seconds} s");
        }
    }

    #[test]
    fn a_line_that_is_full_ends_no_family_before_it_runs() {
        assert!(!is_forsaken(false, Duration::from_secs(9)) && is_forsaken(false, Duration::from_secs(10)));
        assert!(!is_forsaken(true, Duration::from_secs(60)));
    }

    #[test]
    fn a_family_stands_still_until_it_is_answered() {
        let mut hold = Hold::None;
        assert_eq!([Contact::Quiet, Contact::Doubtful].map(|contact| hold.step(contact)), [None; 2]);
        assert_eq!(hold.step(Contact::Lost), Some(Turn::StandStill));
        hold = Hold::Holds;
        assert_eq!([Contact::Over, Contact::Quiet].map(|contact| hold.step(contact)), [None; 2]);
        assert_eq!(hold.step(Contact::Kept), Some(Turn::GoOn));
    }
}
