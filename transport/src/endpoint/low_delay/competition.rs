//! Keeps a share of a link whose queue other flows keep full.
//!
//! Beside a loss-based flow, a smaller window does not shorten the queue, and steering by delay would leave the link to
//! that flow. A flow's share of a full link is its share `s` of the bytes in flight, so doubling its window
//! makes the round trip longer by the fraction `s`. Alternating between two windows thus measures the share, and
//! tells other flows from a link that is merely slow, on which the share is 1.

use std::time::Duration;

/// The state of the measurement, which is advanced once in each round trip.
#[derive(Clone, Debug, Default)]
pub(super) struct Competition {
    /// Round trips since the window last changed.
    round_trips: u32,
    /// The round trip with the plain window. It is present while the doubled window is in use.
    plain_rtt: Option<Duration>,
    /// Number of consecutive measurements that found no queue.
    without_queue: u32,
}

/// The change to the plain (not doubled) window after a round trip.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Step {
    Keep,
    Scale(f64),
    /// The other flows have gone, so steering by delay works again.
    End,
}

impl Competition {
    /// Returns the window to use, given the plain one.
    pub(super) fn window_bytes(&self, plain_bytes: u64) -> u64 {
        if self.plain_rtt.is_some() { 2 * plain_bytes } else { plain_bytes }
    }

    /// Abandons the current measurement. Returns whether that has shrunk the window.
    pub(super) fn restart(&mut self) -> bool {
        self.round_trips = 0;
        self.plain_rtt.take().is_some()
    }

    pub(super) fn end_round_trip(&mut self, rtt: Duration, has_queue: bool) -> Step {
        self.round_trips += 1;
        if self.round_trips < SETTLING_ROUND_TRIPS {
            return Step::Keep;
        }
        self.round_trips = 0;
        if let Some(plain_rtt) = self.plain_rtt.take() {
            let share = rtt.div_duration_f64(plain_rtt) - 1.0;
            return Step::Scale((SHARE_GOAL / share.max(f64::EPSILON)).clamp(FACTOR_MIN, FACTOR_MAX));
        }
        self.without_queue = if has_queue { 0 } else { self.without_queue + 1 };
        self.plain_rtt = Some(rtt);
        if self.without_queue < MEASUREMENTS_WITHOUT_QUEUE_MAX { Step::Keep } else { Step::End }
    }
}

/// The share that the plain window aims for. It is below a half, so that two such flows do not outbid each other.
const SHARE_GOAL: f64 = 0.4;

/// Number of round trips after which all acknowledgements of a round trip reflect a new window.
const SETTLING_ROUND_TRIPS: u32 = 3;

/// The queue also seems short for a while whenever another flow backs off.
const MEASUREMENTS_WITHOUT_QUEUE_MAX: u32 = 16;

/// Bounds of the factor by which one measurement changes the window.
const FACTOR_MIN: f64 = 0.7;
const FACTOR_MAX: f64 = 3.0;
