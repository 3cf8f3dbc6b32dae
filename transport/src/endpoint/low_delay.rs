//! A delay-based congestion controller that fills the link but keeps the bottleneck queue short.
//!
//! Loss-based control (Cubic) fills whatever buffer the link has, and every forwarded system call waits behind it: 37
//! ms on 1 Gbit/s with a 50 ms buffer. Like Vegas and FAST, this controller steers the queueing delay to a target
//! instead. With a window `w` and a round trip of `base + queue`, the link carries `w / (base + queue)`, so a window of
//! `w * (base + target) / (base + queue)` would queue for exactly the target.
//!
//! `base` is the minimum RTT ever seen on the path. `queue` is estimated once per round trip from the minimum RTT
//! within it, which filters out delayed acknowledgements and scheduling delays.
//!
//! If even the smallest window leaves a long queue, a bulk connection [competes](competition) for the link instead.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory};
use quinn_proto::RttEstimator;

use super::fragments::DATAGRAM_BYTES;

mod competition;
mod lossy;

use competition::{Competition, Step};
pub(super) use lossy::LargePacketBan;
use lossy::LossMeter;

/// Creates congestion controllers that aim for a given queueing delay.
#[derive(Clone, Debug)]
pub(super) struct LowDelayControllerFactory {
    /// The target queueing delay.
    pub(super) target_queue_delay: Duration,
    /// Whether to keep a share of the link beside flows that fill its queue.
    pub(super) may_compete: bool,
    /// The ban that the endpoint's socket obeys, if the endpoint sends large packets.
    pub(super) large_packet_ban: Option<LargePacketBan>,
}

impl ControllerFactory for LowDelayControllerFactory {
    fn build(self: Arc<Self>, now: Instant, mtu_bytes: u16) -> Box<dyn Controller> {
        let mut controller = LowDelayController::new(self.target_queue_delay, now);
        controller.round_trips_until_competition = self.may_compete.then_some(CROWDED_ROUND_TRIPS);
        controller.loss_meter = self.large_packet_ban.clone().map(LossMeter::new);
        controller.on_mtu_update(mtu_bytes);
        Box::new(controller)
    }
}

/// Congestion control state for one path.
#[derive(Clone, Debug)]
pub(super) struct LowDelayController {
    /// The queueing delay that the controller aims for.
    target_queue_delay: Duration,
    /// Congestion window: the number of bytes that may be in flight.
    window_bytes: u64,
    /// The smallest window for the current packet size.
    window_bytes_min: u64,
    /// Whether the window still doubles every round trip. Slow start ends at the first sign of a queue.
    is_slow_start: bool,
    /// Minimum RTT of the path.
    base_rtt: Duration,
    round_trip: RoundTripStats,
    /// Start of the last recovery. Losses of packets sent earlier do not shrink the window again.
    recovery_start: Instant,
    /// How much longer the smallest window must leave a long queue. Absent if the connection never competes.
    round_trips_until_competition: Option<u32>,
    competition: Option<Competition>,
    /// Present if the endpoint sends large packets.
    loss_meter: Option<LossMeter>,
    /// Whether the current packet size is above that of one datagram on every path.
    has_large_mtu: bool,
    /// Send time of the newest packet that the peer has acknowledged on this path. Packets received from the peer later
    /// do not prove that it still receives from this side.
    pub(super) last_acked_send_time: Option<Instant>,
}

/// Measurements of one round trip.
#[derive(Clone, Debug)]
struct RoundTripStats {
    /// Start of the measured round trip. It ends when a packet sent at or after this time is acknowledged.
    started_at: Instant,
    /// Lowest RTT sample during this round trip.
    min_rtt: Duration,
    /// Number of acknowledgements received during this round trip.
    ack_count: u32,
    /// Whether the sender had too little data to fill the congestion window, which then must not grow.
    app_limited: bool,
}

impl LowDelayController {
    fn new(target_queue_delay: Duration, now: Instant) -> LowDelayController {
        LowDelayController {
            target_queue_delay,
            window_bytes: WINDOW_BYTES_MIN,
            window_bytes_min: WINDOW_BYTES_MIN,
            is_slow_start: true,
            base_rtt: Duration::MAX,
            round_trip: RoundTripStats::new(now),
            recovery_start: now,
            round_trips_until_competition: None,
            competition: None,
            loss_meter: None,
            has_large_mtu: false,
            last_acked_send_time: None,
        }
    }

    fn record_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool) {
        self.last_acked_send_time = self.last_acked_send_time.max(Some(sent));
        if let Some(meter) = &mut self.loss_meter {
            meter.record_ack(bytes);
        }
        let round_trip = now.saturating_duration_since(sent);
        self.base_rtt = self.base_rtt.min(round_trip);
        self.round_trip.min_rtt = self.round_trip.min_rtt.min(round_trip);
        self.round_trip.app_limited |= app_limited;
        if self.is_slow_start && !app_limited {
            self.set_window(self.window_bytes.saturating_add(bytes));
        }
        self.round_trip.ack_count += 1;
        // In slow start the window doubles, so an overshoot must be detected before the round ends.
        let overshoots = self.is_slow_start
            && self.round_trip.ack_count >= SLOW_START_EXIT_ACKS
            && self.queue_delay() > self.target_queue_delay;
        if sent >= self.round_trip.started_at || overshoots {
            self.end_round_trip(now);
        }
    }

    fn end_round_trip(&mut self, now: Instant) {
        if self.competition.is_some() {
            self.steer_by_share();
        } else {
            self.steer_by_delay();
            self.compete_if_crowded_out();
        }
        self.round_trip = RoundTripStats::new(now);
    }

    fn steer_by_delay(&mut self) {
        let queue_delay = self.queue_delay();
        let may_grow = !self.round_trip.app_limited && !self.is_slow_start;
        if queue_delay > self.target_queue_delay {
            self.is_slow_start = false;
        }
        let ratio = (self.base_rtt + self.target_queue_delay).as_secs_f64()
            / (self.base_rtt + queue_delay).as_secs_f64();
        if ratio < 1.0 || may_grow {
            self.scale_window(ratio.clamp(WINDOW_FACTOR_MIN, WINDOW_FACTOR_MAX));
        }
    }

    fn compete_if_crowded_out(&mut self) {
        let is_crowded_out = self.window_bytes == self.window_bytes_min
            && self.queue_delay() > self.target_queue_delay
            && self.round_trip.min_rtt > self.crowded_rtt();
        let Some(remaining) = &mut self.round_trips_until_competition else { return };
        *remaining = if is_crowded_out { remaining.saturating_sub(1) } else { CROWDED_ROUND_TRIPS };
        if *remaining == 0 {
            self.competition = Some(Competition::default());
        }
    }

    fn steer_by_share(&mut self) {
        let RoundTripStats { min_rtt, app_limited, .. } = self.round_trip;
        let has_queue = self.queue_delay() > self.target_queue_delay;
        let Some(competition) = &mut self.competition else { return };
        // A window that is not used has no effect on the round trip.
        if app_limited {
            competition.restart();
            return;
        }
        let pause = match competition.end_round_trip(min_rtt, has_queue) {
            Step::Keep => return,
            Step::Scale(factor) if factor < 1.0 && self.window_bytes == self.window_bytes_min => {
                SLOW_LINK_ROUND_TRIPS
            }
            Step::Scale(factor) => return self.scale_window(factor),
            Step::End => {
                // The shortest round trip so far may include this connection's own queue.
                self.window_bytes = self.window_bytes_min;
                CROWDED_ROUND_TRIPS
            }
        };
        (self.competition, self.round_trips_until_competition) = (None, Some(pause));
    }

    /// Returns the round trip above which competing is worthwhile. The smallest windows of a few migrations stay below it.
    fn crowded_rtt(&self) -> Duration {
        2 * self.target_queue_delay
    }

    /// Returns the queueing delay in the current round trip: how far its lowest RTT exceeds the path's minimum.
    fn queue_delay(&self) -> Duration {
        self.round_trip.min_rtt - self.base_rtt
    }

    #[expect(clippy::cast_possible_truncation)]
    fn scale_window(&mut self, factor: f64) {
        // The window is far below 2^52, and no factor is negative.
        self.set_window((self.window_bytes as f64 * factor) as u64);
    }

    fn set_window(&mut self, bytes: u64) {
        self.window_bytes = bytes.clamp(self.window_bytes_min, WINDOW_BYTES_MAX);
    }
}

impl RoundTripStats {
    fn new(now: Instant) -> RoundTripStats {
        RoundTripStats { started_at: now, min_rtt: Duration::MAX, ack_count: 0, app_limited: false }
    }
}

impl Controller for LowDelayController {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, _rtt: &RttEstimator) {
        self.record_ack(now, sent, bytes, app_limited);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost_bytes: u64) {
        if let Some(meter) = self.loss_meter.as_mut().filter(|_| self.has_large_mtu) {
            meter.record_loss(now, lost_bytes, sent > self.recovery_start);
        }
        if persistent {
            self.window_bytes = self.window_bytes_min;
        } else if sent > self.recovery_start {
            let was_doubled = self.competition.as_mut().is_some_and(Competition::restart);
            self.scale_window(if was_doubled { WINDOW_FACTOR_ON_PROBE_LOSS } else { WINDOW_FACTOR_ON_LOSS });
        } else {
            return;
        }
        self.is_slow_start = false;
        self.recovery_start = now;
    }

    fn on_mtu_update(&mut self, mtu_bytes: u16) {
        self.has_large_mtu = usize::from(mtu_bytes) > DATAGRAM_BYTES;
        self.window_bytes_min = WINDOW_BYTES_MIN.max(WINDOW_PACKETS_MIN * u64::from(mtu_bytes));
        if let Some(meter) = self.loss_meter.as_mut().filter(|_| !self.has_large_mtu) {
            meter.record_fallback();
            self.window_bytes_min = LOSSY_WINDOW_BYTES_MIN;
        }
        self.set_window(self.window_bytes);
    }

    fn window(&self) -> u64 {
        self.competition.as_ref().map_or(self.window_bytes, |state| state.window_bytes(self.window_bytes))
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.window_bytes_min
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// Initial congestion window of a path, and the minimum to which a queue shrinks it.
const WINDOW_BYTES_MIN: u64 = 64 * 1024;

/// Minimum window after a fallback to small packets, since the loss may come from a buffer that the usual one overruns.
const LOSSY_WINDOW_BYTES_MIN: u64 = 32 * 1024;

/// Minimum number of packets in the window. With fewer, a loss is often detected only by a timer.
const WINDOW_PACKETS_MIN: u64 = 8;

/// Maximum congestion window. Without it, the window on a link that never fills (such as loopback) would keep growing,
/// and the first path change would cause a huge burst.
const WINDOW_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Number of acknowledgements that must all indicate a queue before slow start ends early.
const SLOW_START_EXIT_ACKS: u32 = 8;

/// Number of round trips with the smallest window and a long queue after which a connection competes.
const CROWDED_ROUND_TRIPS: u32 = 3;

/// Number of round trips without another measurement, after one has shown that the smallest window has its share.
const SLOW_LINK_ROUND_TRIPS: u32 = 48;

/// Largest factor by which the congestion window grows in one round trip.
const WINDOW_FACTOR_MAX: f64 = 1.25;

/// Smallest factor by which queueing delay scales the congestion window in one round trip.
const WINDOW_FACTOR_MIN: f64 = 0.7;

/// Factor by which the congestion window shrinks after a packet loss.
const WINDOW_FACTOR_ON_LOSS: f64 = 0.7;

/// The same while a competing connection has doubled its window. Without it, a window whose double always overruns the
/// buffer would never be measured again.
const WINDOW_FACTOR_ON_PROBE_LOSS: f64 = 0.9;

#[cfg(test)]
mod tests;
