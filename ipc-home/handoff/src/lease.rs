//! The lease rules as pure functions: what happens to a family depending on how long the peer warden has been silent.
//!
//! Only acknowledgements of a warden's own probes count, because a link may work in one direction only. The lease does
//! not decide which body is valid: home never executes calls of a stale body, and never runs a second one. It only
//! saves the guest from useless computation, and processes that wait for the program from waiting forever.

use std::time::Duration;

/// The state of the link to the peer warden, by how long it has been silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkHealth {
    /// The peer has responded recently.
    Alive,
    /// The peer has been silent for one keep-alive interval, so the peer should be probed.
    NeedsProbe,
    /// The peer was probed and has not responded.
    Suspect,
    /// The peer has been silent for 80 % of the lease.
    Lost,
    /// The peer has been silent for the whole lease.
    Expired,
}

impl LinkHealth {
    /// Returns the link state when the last acknowledged probe was sent `silence` ago.
    #[must_use]
    pub fn from_silence(silence: Duration, lease: Duration) -> LinkHealth {
        match silence {
            _ if silence >= lease => LinkHealth::Expired,
            _ if silence >= lease / 10 * PAUSE_AT_LEASE_TENTHS => LinkHealth::Lost,
            _ if silence >= keep_alive(lease) * 2 => LinkHealth::Suspect,
            _ if silence >= keep_alive(lease) => LinkHealth::NeedsProbe,
            _ => LinkHealth::Alive,
        }
    }
}

/// Returns how long home waits for a silent guest before it considers the body lost. This exceeds the lease, because
/// the guest's lease may have been renewed later than home's, and the guest must have killed the body by then.
#[must_use]
pub fn body_lost_timeout(lease: Duration) -> Duration {
    lease + keep_alive(lease) * 2
}

/// Returns whether a guest should give up a family that has never run there, because home has been silent for too long.
/// Nothing is lost, since home resumes it at its source. The timeout allows for replies that take seconds on a link
/// saturated by the memory transfer.
#[must_use]
pub fn has_start_timed_out(has_run: bool, silence: Duration) -> bool {
    !has_run && silence >= FAMILY_START_TIMEOUT
}

/// Returns the interval until the link to the peer warden is checked again. It is shorter than the keep-alive
/// interval, or timely replies would seem late.
#[must_use]
pub fn link_check_interval(contact: LinkHealth, lease: Duration) -> Duration {
    let usual = keep_alive(lease) / 2;
    match contact {
        LinkHealth::Alive | LinkHealth::NeedsProbe => usual,
        LinkHealth::Suspect | LinkHealth::Lost | LinkHealth::Expired => HOME_PROBE_INTERVAL.min(usual),
    }
}

/// Returns the silence after which an active family's warden probes its peer. An idle family
/// [rests](crate::heartbeat) in addition.
#[must_use]
pub fn keep_alive(lease: Duration) -> Duration {
    KEEP_ALIVE_INTERVAL.min(lease / 6)
}

/// The fraction of the lease, in tenths, after which the family is paused.
const PAUSE_AT_LEASE_TENTHS: u32 = 8;

/// How long a guest waits for a silent home if the family has not run there yet.
const FAMILY_START_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between probes to a silent home. Probes are small, and wait for QUIC's own timers only if the congestion
/// window was full when the link failed.
pub const HOME_PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Keep-alive interval of an active family, unless the lease is short.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_is_paused_before_home_gives_up_even_with_a_slow_clock() {
        for seconds in [5, 10, 120, 7200] {
            let lease = Duration::from_secs(seconds);
            // Silence is measured from before the probe was sent, so only the last check can be late.
            let latest = lease / 10 * PAUSE_AT_LEASE_TENTHS + link_check_interval(LinkHealth::Suspect, lease);
            assert!(latest * 10 / 9 < lease, "{latest:?} of {lease:?}");
        }
    }

    #[test]
    fn contact_is_lost_at_four_fifths_of_the_lease() {
        let after = |ms| LinkHealth::from_silence(Duration::from_millis(ms), Duration::from_secs(10));
        let seen = [0, 999, 1000, 1999, 2000, 7999, 8000, 9999, 10_000].map(after);
        use LinkHealth::{Alive, Expired, Lost, NeedsProbe, Suspect};
        assert_eq!(seen, [Alive, Alive, NeedsProbe, NeedsProbe, Suspect, Suspect, Lost, Lost, Expired]);
    }

    /// Models a link that starts dropping packets in one direction only.
    #[test]
    fn home_gives_up_after_the_guest_in_a_one_way_partition() {
        for seconds in [5, 10, 120] {
            let lease = Duration::from_secs(seconds);
            // Both sides probe after one keep-alive interval of silence and check twice as often, which bounds how much
            // older home's last acknowledged probe is than the guest's.
            let skew = keep_alive(lease) + link_check_interval(LinkHealth::NeedsProbe, lease);
            let guest_ends = lease + link_check_interval(LinkHealth::Lost, lease);
            assert!(body_lost_timeout(lease) >= guest_ends + skew - keep_alive(lease) / 2, "{seconds} s");
            let guest_pauses =
                lease / 10 * PAUSE_AT_LEASE_TENTHS + link_check_interval(LinkHealth::Suspect, lease);
            assert!(body_lost_timeout(lease) > skew + guest_pauses * 10 / 9, "{seconds} s");
        }
    }

    #[test]
    fn saturated_link_does_not_abandon_a_family_early() {
        assert!(
            !has_start_timed_out(false, Duration::from_secs(9))
                && has_start_timed_out(false, Duration::from_secs(10))
        );
        assert!(!has_start_timed_out(true, Duration::from_secs(60)));
    }
}
