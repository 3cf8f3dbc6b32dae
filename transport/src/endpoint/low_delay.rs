//! A delay-based congestion controller that fills the link but keeps the bottleneck queue short.
//!
//! Loss-based control (Cubic) fills whatever buffer the link has, and every forwarded system call waits behind it: 37
//! ms on 1 Gbit/s with a 50 ms buffer. Like Vegas and FAST, this controller steers the queueing delay to a target
//! instead. With a window `w` and a round trip of `base + queue`, the link carries `w / (base + queue)`, so a window of
//! `w * (base + target) / (base + queue)` would queue for exactly the target.
//!
//! `base` is the minimum RTT ever seen on the path. `queue` is estimated once per round trip from the minimum RTT
//! within it, which filters out delayed acknowledgements and scheduling delays.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory};
use quinn_proto::RttEstimator;

/// Creates congestion controllers that aim for a given queueing delay.
#[derive(Clone, Copy, Debug)]
pub(super) struct LowDelayControllerFactory {
    /// The target queueing delay.
    pub(super) target_queue_delay: Duration,
}

impl ControllerFactory for LowDelayControllerFactory {
    fn build(self: Arc<Self>, now: Instant, mtu_bytes: u16) -> Box<dyn Controller> {
        let mut controller = LowDelayController::new(self.target_queue_delay, now);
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
            last_acked_send_time: None,
        }
    }

    fn record_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool) {
        self.last_acked_send_time = self.last_acked_send_time.max(Some(sent));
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
        self.round_trip = RoundTripStats::new(now);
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

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, _lost_bytes: u64) {
        if persistent {
            self.window_bytes = self.window_bytes_min;
        } else if sent > self.recovery_start {
            self.scale_window(WINDOW_FACTOR_ON_LOSS);
        } else {
            return;
        }
        self.is_slow_start = false;
        self.recovery_start = now;
    }

    fn on_mtu_update(&mut self, mtu_bytes: u16) {
        self.window_bytes_min = WINDOW_BYTES_MIN.max(WINDOW_PACKETS_MIN * u64::from(mtu_bytes));
        self.set_window(self.window_bytes);
    }

    fn window(&self) -> u64 {
        self.window_bytes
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

/// Initial congestion window of a path, and the minimum that a connection keeps when it competes with flows that fill
/// every buffer.
const WINDOW_BYTES_MIN: u64 = 64 * 1024;

/// Minimum number of packets in the window. With fewer, a loss is often detected only by a timer.
const WINDOW_PACKETS_MIN: u64 = 8;

/// Maximum congestion window. Without it, the window on a link that never fills (such as loopback) would keep growing,
/// and the first path change would cause a huge burst.
const WINDOW_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Number of acknowledgements that must all indicate a queue before slow start ends early.
const SLOW_START_EXIT_ACKS: u32 = 8;

/// Largest factor by which the congestion window grows in one round trip.
const WINDOW_FACTOR_MAX: f64 = 1.25;

/// Smallest factor by which queueing delay scales the congestion window in one round trip.
const WINDOW_FACTOR_MIN: f64 = 0.7;

/// Factor by which the congestion window shrinks after a packet loss.
const WINDOW_FACTOR_ON_LOSS: f64 = 0.7;

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const PACKET_BYTES: u64 = 1452;

    /// A simulated link with a bottleneck queue, fed by one controller that always has data to send.
    struct Link {
        bytes_per_s: f64,
        base_rtt: Duration,
        buffer: Duration,
    }

    /// Results of a simulation, measured after its first second.
    struct Outcome {
        utilisation: f64,
        longest_queue: Duration,
        lost: u32,
    }

    fn run(link: &Link, target: Duration, duration: Duration) -> Outcome {
        let start = Instant::now();
        let packet = Duration::from_secs_f64(PACKET_BYTES as f64 / link.bytes_per_s);
        let mut controller = LowDelayController::new(target, start);
        // Packets in flight as (ack time, send time), and the time at which the link becomes free.
        let mut in_flight: VecDeque<(Instant, Instant)> = VecDeque::new();
        let (mut now, mut free) = (start, start);
        let mut outcome = Outcome { utilisation: 0.0, longest_queue: Duration::ZERO, lost: 0 };
        let mut delivered = 0;
        while now < start + duration {
            while in_flight.len() as u64 * PACKET_BYTES < controller.window() {
                let queue_delay = free.saturating_duration_since(now);
                if queue_delay > link.buffer {
                    outcome.lost += 1;
                    controller.on_congestion_event(now, now, false, PACKET_BYTES);
                    break;
                }
                if now > start + 1000 * MS {
                    outcome.longest_queue = outcome.longest_queue.max(queue_delay);
                }
                free = free.max(now) + packet;
                in_flight.push_back((free + link.base_rtt, now));
            }
            let (at, sent) = in_flight.pop_front().unwrap();
            now = at;
            controller.record_ack(now, sent, PACKET_BYTES, false);
            delivered += u64::from(now > start + 1000 * MS);
        }
        let seconds = (duration - 1000 * MS).as_secs_f64();
        outcome.utilisation = delivered as f64 * PACKET_BYTES as f64 / seconds / link.bytes_per_s;
        outcome
    }

    fn check(link: &Link, target: Duration) {
        let Outcome { utilisation, longest_queue, lost } = run(link, target, 5000 * MS);
        assert!(utilisation > 0.95, "link utilisation is only {utilisation}");
        assert!(longest_queue < 2 * target + MS, "queueing delay reached {longest_queue:?}");
        assert_eq!(lost, 0, "lost packets");
    }

    #[test]
    fn links_are_filled_with_a_short_queue_and_without_loss() {
        for (megabytes_per_s, base_us) in
            [(125.0, 100), (125.0, 1_000), (12.5, 500), (1250.0, 50), (125.0, 20_000)]
        {
            let base_rtt = Duration::from_micros(base_us);
            check(&Link { bytes_per_s: megabytes_per_s * 1e6, base_rtt, buffer: 50 * MS }, 3 * MS);
        }
    }

    #[test]
    fn a_short_buffer_loses_packets_but_keeps_utilisation_high() {
        let link = Link { bytes_per_s: 125e6, base_rtt: MS, buffer: 2 * MS };
        let outcome = run(&link, 3 * MS, 5000 * MS);
        assert!(outcome.utilisation > 0.8, "link utilisation is only {}", outcome.utilisation);
        assert!(outcome.lost > 0);
    }

    #[test]
    fn an_app_limited_connection_does_not_grow_its_window() {
        let start = Instant::now();
        let mut controller = LowDelayController::new(MS, start);
        for n in 0..1000 {
            let sent = start + n * MS;
            controller.record_ack(sent + MS / 10, sent, PACKET_BYTES, true);
        }
        assert_eq!(controller.window(), WINDOW_BYTES_MIN);
    }

    #[test]
    fn the_window_is_bounded_both_ways() {
        let start = Instant::now();
        let mut controller = LowDelayController::new(MS, start);
        for n in 0..100_000 {
            let sent = start + n * MS;
            controller.record_ack(sent + MS / 10, sent, 1_000_000, false);
        }
        assert_eq!(controller.window(), WINDOW_BYTES_MAX);
        for n in 100_000..100_100 {
            controller.on_congestion_event(start + n * MS, start + n * MS, false, PACKET_BYTES);
        }
        assert_eq!(controller.window(), WINDOW_BYTES_MIN);
    }

    #[test]
    fn one_loss_event_shrinks_the_window_once() {
        let start = Instant::now();
        let mut controller = LowDelayController::new(MS, start);
        controller.set_window(1_000_000);
        controller.on_congestion_event(start + 5 * MS, start + MS, false, PACKET_BYTES);
        controller.on_congestion_event(start + 6 * MS, start + 2 * MS, false, PACKET_BYTES);
        assert_eq!(controller.window(), 700_000);
        controller.on_congestion_event(start + 9 * MS, start + 2 * MS, true, PACKET_BYTES);
        assert_eq!(controller.window(), WINDOW_BYTES_MIN);
    }
}
