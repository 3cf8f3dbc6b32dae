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
    Alive,
    /// The peer has been silent for one keep-alive interval, so the peer should be probed.
    Quiet,
    /// The peer was probed and has not responded.
    Suspect,
    /// The peer has been silent for 80 % of the lease.
    Lost,
    /// The peer has been silent for the whole lease.
    Expired,
}

impl Contact {
    /// Returns the link state when the last acknowledged probe was sent `silence` ago.
    #[must_use]
    pub fn from_silence(silence: Duration, lease: Duration) -> Contact {
        match silence {
            _ if silence >= lease => Contact::Expired,
            _ if silence >= lease / 10 * PAUSE_AFTER_TENTHS => Contact::Lost,
            _ if silence >= keep_alive(lease) * 2 => Contact::Suspect,
            _ if silence >= keep_alive(lease) => Contact::Quiet,
            _ => Contact::Alive,
        }
    }
}

/// Returns how long home waits for a silent guest before it considers the body lost. This exceeds the lease, because
/// the guest's lease may have been renewed later than home's, and the guest must have killed the body by then.
#[must_use]
pub fn home_timeout(lease: Duration) -> Duration {
    lease + keep_alive(lease) * 2
}

/// Returns whether a guest should give up a family that has never run there, because home has been silent for too long.
/// Nothing is lost, since home resumes it at its source. The timeout allows for replies that take seconds on a link
/// saturated by the memory transfer.
#[must_use]
pub fn is_abandoned(has_run: bool, silence: Duration) -> bool {
    !has_run && silence >= NOT_STARTED_TIMEOUT
}

/// Returns the interval until the link to the peer warden is checked again. It is shorter than the keep-alive
/// interval, or timely replies would seem late.
#[must_use]
pub fn check_interval(contact: Contact, lease: Duration) -> Duration {
    let usual = keep_alive(lease) / 2;
    match contact {
        Contact::Alive | Contact::Quiet => usual,
        Contact::Suspect | Contact::Lost | Contact::Expired => PROBE_INTERVAL.min(usual),
    }
}

/// Returns the keep-alive interval of an idle connection for this lease.
#[must_use]
pub fn keep_alive(lease: Duration) -> Duration {
    KEEP_ALIVE_INTERVAL.min(lease / 6)
}

/// The fraction of the lease, in tenths, after which the family is paused.
const PAUSE_AFTER_TENTHS: u32 = 8;

/// How long a guest waits for a silent home if the family has not run there yet.
const NOT_STARTED_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between probes to a silent home. Probes are small, and wait for QUIC's own timers only if the congestion
/// window was full when the link failed.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Keep-alive interval of an idle connection, unless the lease is short.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_is_paused_before_home_gives_up_even_with_a_slow_clock() {
        for seconds in [5, 10, 120, 7200] {
            let lease = Duration::from_secs(seconds);
            // Silence is measured from before the probe was sent, so only the last check can be late.
            let latest = lease / 10 * PAUSE_AFTER_TENTHS + check_interval(Contact::Suspect, lease);
            assert!(latest * 10 / 9 < lease, "{latest:?} of {lease:?}");
        }
    }

    #[test]
    fn contact_is_lost_at_four_fifths_of_the_lease() {
        let after = |ms| Contact::from_silence(Duration::from_millis(ms), Duration::from_secs(10));
        let seen = [0, 999, 1000, 1999, 2000, 7999, 8000, 9999, 10_000].map(after);
        use Contact::{Alive, Expired, Lost, Quiet, Suspect};
        assert_eq!(seen, [Alive, Alive, Quiet, Quiet, Suspect, Suspect, Lost, Lost, Expired]);
    }

    /// Models a link that starts dropping packets in one direction only.
    #[test]
    fn home_gives_up_after_the_guest_in_a_one_way_partition() {
        for seconds in [5, 10, 120] {
            let lease = Duration::from_secs(seconds);
            // Both sides probe after one keep-alive interval of silence and check twice as often, which bounds how much
            // older home's last acknowledged probe is than the guest's.
            let skew = keep_alive(lease) + check_interval(Contact::Quiet, lease);
            let guest_ends = lease + check_interval(Contact::Lost, lease);
            assert!(home_timeout(lease) >= guest_ends + skew - keep_alive(lease) / 2, "{seconds} s");
            let guest_pauses = lease / 10 * PAUSE_AFTER_TENTHS + check_interval(Contact::Suspect, lease);
            assert!(home_timeout(lease) > skew + guest_pauses * 10 / 9, "{seconds} s");
        }
    }

    #[test]
    fn saturated_link_does_not_abandon_a_family_early() {
        assert!(!is_abandoned(false, Duration::from_secs(9)) && is_abandoned(false, Duration::from_secs(10)));
        assert!(!is_abandoned(true, Duration::from_secs(60)));
    }
}
