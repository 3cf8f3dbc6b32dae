//! When a warden probes its peer, and from when it counts the peer's silence against the [lease](crate::lease).
//!
//! While a family is active, the silence begins when the last acknowledged probe was sent. While it is idle, each
//! acknowledged probe is followed by a *rest*, in which no probe is due and the silence does not count. An idle family
//! therefore survives an outage as long as an active one does. Any activity ends the rest.
//!
//! The silence begins at most one [`rest_max`] after an acknowledged probe. Home waits that much longer for a silent
//! guest, because it cannot know whether the guest was resting when the link failed.
//!
//! A warden that wakes alone runs with cold caches, which costs several times as much as its work. A guest therefore
//! ends each rest a little early, so that its probe coincides with those of other idle families on its node.

use std::time::{Duration, Instant};

use crate::lease::{LinkHealth, body_lost_timeout, keep_alive, link_check_interval};

/// The warden that a [`Heartbeat`] belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The home warden. Its reply to the guest's probe serves as its own probe.
    Home,
    /// The guest warden. It rests a little less than home, so that it probes first.
    Guest,
}

/// One warden's record of its link to the other.
#[derive(Clone, Copy, Debug)]
pub struct Heartbeat {
    lease: Duration,
    rest: Duration,
    /// Send time of the newest packet that the peer has acknowledged.
    last_acked: Instant,
    /// When the silence begins. It is in the future during a rest.
    silent_from: Instant,
    /// The family counts as idle from this time on.
    idle_from: Instant,
    /// When this warden last replied to a probe.
    replied_at: Instant,
    /// On a guest, the instant from which all its wardens count the times for the probes of idle families.
    probe_origin: Option<Instant>,
}

impl Heartbeat {
    /// Creates the record of a link that was established at `now`. `origin` is a past instant that is the same for all
    /// wardens of the node.
    #[must_use]
    pub fn new(side: Side, lease: Duration, origin: Instant, now: Instant) -> Heartbeat {
        let rest = match side {
            Side::Home => rest_max(lease),
            Side::Guest => rest_max(lease).saturating_sub(keep_alive(lease) / 2),
        };
        let idle_from = now + IDLE_AFTER;
        let probe_origin = (side == Side::Guest && !rest.is_zero()).then_some(origin);
        Heartbeat { lease, rest, last_acked: now, silent_from: now, idle_from, replied_at: now, probe_origin }
    }

    /// Records that the peer has acknowledged a packet that was sent at `sent`.
    pub fn on_ack(&mut self, sent: Instant) {
        if sent > self.last_acked {
            self.last_acked = sent;
            let rest = if sent >= self.idle_from { self.rest_after(sent) } else { Duration::ZERO };
            self.silent_from = self.silent_from.max(sent + rest);
        }
    }

    /// Returns the rest that follows a probe at `sent`.
    fn rest_after(&self, sent: Instant) -> Duration {
        let Some(origin) = self.probe_origin else { return self.rest };
        let slot = (self.rest + keep_alive(self.lease)) / PROBE_SLOTS;
        let late_ns = sent.saturating_duration_since(origin).as_nanos() % slot.as_nanos();
        self.rest.saturating_sub(Duration::from_nanos_u128(late_ns))
    }

    /// Records that the family has done something that may need the link. If the family [was idle](Self::is_idle), the
    /// caller must pass the latest acknowledgement first, and check the link afterwards.
    pub fn on_activity(&mut self, now: Instant) {
        self.idle_from = now + IDLE_AFTER;
        self.silent_from = self.silent_from.min(now);
    }

    /// Records that this warden has replied to a probe.
    pub fn on_probe_answered(&mut self, now: Instant) {
        self.replied_at = now;
    }

    /// Returns whether the family has done nothing for a while.
    #[must_use]
    pub fn is_idle(&self, now: Instant) -> bool {
        now >= self.idle_from
    }

    /// Returns the silence that counts against the lease.
    #[must_use]
    pub fn silence(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.silent_from)
    }

    /// Returns how long the peer has acknowledged nothing. Unlike the [silence](Self::silence), this includes a rest.
    #[must_use]
    pub fn time_since_ack(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.last_acked)
    }

    /// Returns the state of the link.
    #[must_use]
    pub fn health(&self, now: Instant) -> LinkHealth {
        LinkHealth::from_silence(self.silence(now), self.lease)
    }

    /// Returns the time until the link must be checked again.
    #[must_use]
    pub fn next_check_in(&self, now: Instant) -> Duration {
        let health = self.health(now);
        if health != LinkHealth::Alive || self.rest.is_zero() || self.last_acked < self.idle_from {
            return link_check_interval(health, self.lease);
        }
        // The acknowledgement of a reply is collected when the next probe arrives, which saves a wake-up.
        let rest_end = self.silent_from.max(self.replied_at + self.rest);
        (rest_end + keep_alive(self.lease)).saturating_duration_since(now)
    }
}

/// Returns the longest interval between the probes of an idle family. With a short lease it is that of an active one.
#[must_use]
pub fn idle_probe_interval(lease: Duration) -> Duration {
    let interval = IDLE_PROBE_INTERVAL_MAX.min(lease / IDLE_PROBES_PER_LEASE);
    if interval >= keep_alive(lease) * 2 { interval } else { keep_alive(lease) }
}

/// Returns the longest time after an acknowledged probe that does not count as silence.
#[must_use]
pub fn rest_max(lease: Duration) -> Duration {
    idle_probe_interval(lease) - keep_alive(lease)
}

/// Returns the [silence](Heartbeat::silence) after which home gives up a guest warden.
#[must_use]
pub fn give_up_timeout(lease: Duration) -> Duration {
    body_lost_timeout(lease) + rest_max(lease)
}

/// Time without activity after which a family is idle. It spans several probes, so a migration, which counts each as
/// activity, never rests.
const IDLE_AFTER: Duration = Duration::from_secs(3);

/// Number of times in each probe interval at which a guest's idle families probe. More would make the bursts shorter.
const PROBE_SLOTS: u32 = 6;

const IDLE_PROBES_PER_LEASE: u32 = 6;

/// NAT routers commonly forget a UDP mapping after 30 s without traffic.
const IDLE_PROBE_INTERVAL_MAX: Duration = Duration::from_secs(25);

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(120);
    const SECOND: Duration = Duration::from_secs(1);

    /// Returns an idle link, and the send time of its last acknowledged probe.
    fn resting(side: Side, lease: Duration) -> (Heartbeat, Instant) {
        let start = Instant::now();
        let mut link = Heartbeat::new(side, lease, start + IDLE_AFTER, start);
        link.on_ack(start + IDLE_AFTER);
        (link, start + IDLE_AFTER)
    }

    #[test]
    fn an_idle_guest_probes_before_home_and_only_six_times_in_a_lease() {
        let ((guest, acked), (home, home_acked)) = (resting(Side::Guest, LEASE), resting(Side::Home, LEASE));
        let wait = guest.next_check_in(acked);
        assert_eq!((wait, home.next_check_in(home_acked)), (SECOND * 39 / 2, SECOND * 20));
        assert_eq!(guest.health(acked + wait), LinkHealth::NeedsProbe);
        assert_eq!(home.health(home_acked + wait), LinkHealth::Alive);
    }

    #[test]
    fn idle_families_of_a_guest_probe_together_and_never_later() {
        let (origin, interval) = (Instant::now(), SECOND * 39 / 2);
        let next_probe = |sent: Instant| {
            let mut guest = Heartbeat::new(Side::Guest, LEASE, origin, origin);
            guest.on_ack(sent);
            let due = sent + guest.next_check_in(sent);
            assert_eq!(guest.health(due), LinkHealth::NeedsProbe);
            assert!(due <= sent + interval && due > sent + interval - interval / PROBE_SLOTS);
            due
        };
        let sent = (0..500).map(|family| origin + interval + interval * family / 500);
        let probes: std::collections::BTreeSet<Instant> = sent.map(next_probe).collect();
        assert_eq!(probes.len(), PROBE_SLOTS as usize);
        // A probe that leaves a little late does not shorten the next interval.
        assert!(probes.iter().all(|due| next_probe(*due + SECOND / 10) == *due + interval));
    }

    #[test]
    fn home_needs_no_check_between_two_probes_of_the_guest() {
        let (mut home, acked) = resting(Side::Home, LEASE);
        let probed = acked + SECOND * 39 / 2;
        home.on_probe_answered(probed);
        assert_eq!(home.next_check_in(probed), SECOND * 20);
        // The reply was never acknowledged, so it has not renewed the lease.
        assert_eq!(home.silence(acked + SECOND * 40), SECOND * 21);
        assert_eq!(home.time_since_ack(acked + SECOND * 40), SECOND * 40);
    }

    #[test]
    fn activity_ends_the_rest() {
        let (mut link, acked) = resting(Side::Guest, LEASE);
        let called = acked + SECOND * 5;
        link.on_activity(called);
        assert_eq!(link.next_check_in(called), SECOND / 2);
        assert_eq!(link.health(called + SECOND * 2), LinkHealth::Suspect);
        link.on_ack(called + SECOND);
        assert_eq!(link.silence(called + SECOND * 2), SECOND);
    }

    #[test]
    fn activity_never_renews_the_lease() {
        let (mut link, acked) = resting(Side::Home, LEASE);
        for step in 3..30 {
            let now = acked + SECOND * 10 * step;
            link.on_ack(acked);
            link.on_activity(now);
            assert_eq!(link.silence(now), now - acked - rest_max(LEASE));
        }
    }

    #[test]
    fn a_rest_shortens_no_outage_and_home_gives_up_last() {
        for lease in [5, 8, 12, 20, 120, 7200].map(Duration::from_secs) {
            let (guest, acked) = resting(Side::Guest, lease);
            // The link fails just before the next probe.
            let cut = acked + guest.rest + keep_alive(lease);
            assert!(guest.silence(cut + lease) <= lease + keep_alive(lease), "{lease:?}");
            // The link fails at the start of the guest's rest, and home's silence counts from then.
            let margin = body_lost_timeout(lease) - lease;
            assert!(guest.silence(acked + give_up_timeout(lease)) >= lease + margin, "{lease:?}");
        }
    }

    #[test]
    fn a_short_lease_allows_no_rest() {
        assert_eq!(rest_max(Duration::from_secs(8)), Duration::ZERO);
        assert_eq!(idle_probe_interval(Duration::from_secs(7200)), IDLE_PROBE_INTERVAL_MAX);
    }
}
