//! Accounts for the time in which a warden's event loop was blocked. It sent no probes then, so that time says nothing
//! about its peer. QUIC's idle timeout still detects a peer that dies meanwhile.

use std::time::{Duration, Instant};

/// The stalls of the event loop, which show as late checks of the link.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stalls {
    check_due: Instant,
    last_ended: Instant,
    /// The sum of the stalls that have ended during the peer's current silence.
    total: Duration,
}

impl Stalls {
    pub(super) fn new(now: Instant) -> Stalls {
        Stalls { check_due: now, last_ended: now, total: Duration::ZERO }
    }

    /// Records that the event loop runs at `now`, and will check the link after `wait`.
    pub(super) fn expect_check(mut self, now: Instant, wait: Duration, silence: Duration) -> Stalls {
        if silence <= now.duration_since(self.last_ended) {
            self.total = Duration::ZERO;
        }
        let delay = now.duration_since(self.check_due);
        if delay >= STALL_MIN {
            (self.total, self.last_ended) = (self.total + delay, now);
        }
        Stalls { check_due: now + wait, ..self }
    }

    /// Returns the part of the peer's `silence` in which the event loop ran. A stall counts even before the late check,
    /// because queued events may be handled first.
    pub(super) fn deduct_from(self, silence: Duration, now: Instant) -> Duration {
        let Stalls { total, last_ended, .. } = self.expect_check(now, Duration::ZERO, silence);
        silence.saturating_sub(total).max(silence.min(now.duration_since(last_ended)))
    }
}

/// The delay of a check from which the event loop counts as stalled, and not just busy.
const STALL_MIN: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stalls_within_the_silence_are_deducted() {
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        let at = |time| start + seconds(time);
        let stalls = Stalls::new(start).expect_check(start, seconds(2), seconds(0));
        assert_eq!(stalls.deduct_from(seconds(2), at(2)), seconds(2));
        assert_eq!(stalls.deduct_from(seconds(200), at(200)), seconds(2), "before the late check");
        let stalls = stalls.expect_check(at(200), seconds(1), seconds(200));
        let stalls = stalls.expect_check(at(300), seconds(10), seconds(300));
        assert_eq!(stalls.deduct_from(seconds(310), at(310)), seconds(13), "after two stalls");
        assert_eq!(stalls.deduct_from(seconds(60), at(310)), seconds(10), "answered during the second");
        assert_eq!(stalls.deduct_from(seconds(8), at(310)), seconds(8), "answered after both");
    }
}
