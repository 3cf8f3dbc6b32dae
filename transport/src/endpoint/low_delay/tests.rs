//! Tests of the congestion controller on simulated links.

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

/// A TCP flow with Cubic's window (RFC 9438), in packets.
struct Cubic {
    peak: f64,
    last_loss: Instant,
}

impl Cubic {
    fn window(&self, now: Instant) -> f64 {
        let seconds_to_peak = (self.peak * 0.3 / 0.4).cbrt();
        0.4 * ((now - self.last_loss).as_secs_f64() - seconds_to_peak).powi(3) + self.peak
    }
}

/// Runs a controller that may compete for a minute, beside a Cubic flow that has filled the buffer and ends after
/// `cubic_seconds`. Returns, for each second, the controller's share of the link and the longest queue.
fn run_beside_cubic(link: &Link, cubic_seconds: u32) -> Vec<(f64, Duration)> {
    let start = Instant::now();
    let packet = Duration::from_secs_f64(PACKET_BYTES as f64 / link.bytes_per_s);
    let factory =
        LowDelayControllerFactory { target_queue_delay: 3 * MS, may_compete: true, large_packet_ban: None };
    let mut controller =
        Arc::new(factory).build(start, 15_444).into_any().downcast::<LowDelayController>().unwrap();
    let mut cubic = Cubic { peak: (link.buffer + link.base_rtt).div_duration_f64(packet), last_loss: start };
    // Packets in flight as (time of the acknowledgement or of noticing the loss, send time, flow, whether lost).
    let (mut in_flight, mut counts) = (VecDeque::new(), [0_u32; 2]);
    let (mut now, mut free) = (start, start);
    let mut seconds = vec![(0.0, Duration::ZERO); 60];
    while let Some((share, longest_queue)) =
        seconds.get_mut(usize::try_from((now - start).as_secs()).unwrap())
    {
        let has_cubic = now < start + cubic_seconds * 1000 * MS;
        let windows =
            [if has_cubic { cubic.window(now) } else { 0.0 }, (controller.window() / PACKET_BYTES) as f64];
        for (flow, window) in windows.into_iter().enumerate() {
            while f64::from(counts[flow]) < window {
                let queue_delay = free.saturating_duration_since(now);
                *longest_queue = queue_delay.max(*longest_queue);
                let is_lost = queue_delay > link.buffer;
                if !is_lost {
                    free = free.max(now) + packet;
                }
                in_flight.push_back((free + link.base_rtt, now, flow, is_lost));
                counts[flow] += 1;
            }
        }
        let (at, sent, flow, is_lost) = in_flight.pop_front().unwrap();
        (now, counts[flow]) = (at, counts[flow] - 1);
        match (flow, is_lost) {
            (0, true) if sent > cubic.last_loss => cubic = Cubic { peak: cubic.window(now), last_loss: now },
            (0, _) => {}
            (_, true) => controller.on_congestion_event(now, sent, false, PACKET_BYTES),
            (_, false) => {
                controller.record_ack(now, sent, PACKET_BYTES, false);
                *share += packet.as_secs_f64();
            }
        }
    }
    seconds
}

fn mean_share(seconds: &[(f64, Duration)]) -> f64 {
    seconds.iter().map(|(share, _)| share).sum::<f64>() / seconds.len() as f64
}

#[test]
fn a_link_is_shared_with_a_flow_that_fills_its_buffer_and_the_queue_is_short_afterwards() {
    for (megabytes_per_s, base_us, buffer_ms) in
        [(6.25, 200, 320), (12.5, 200, 160), (50.0, 200, 50), (25.0, 10_000, 100)]
    {
        let base_rtt = Duration::from_micros(base_us);
        let link = Link { bytes_per_s: megabytes_per_s * 1e6, base_rtt, buffer: buffer_ms * MS };
        let seconds = run_beside_cubic(&link, 40);
        let share = mean_share(&seconds[..40]);
        assert!((0.3..0.7).contains(&share), "a share of {share} at {megabytes_per_s} MB/s");
        assert!(mean_share(&seconds[56..]) > 0.95, "{seconds:?}");
        let smallest_window = Duration::from_secs_f64(8.0 * 15_444.0 / link.bytes_per_s);
        let limit = 2 * smallest_window.max(3 * MS) + MS;
        assert!(seconds[56..].iter().all(|(_, queue)| *queue < limit), "{seconds:?}");
    }
}

#[test]
fn a_slow_link_is_not_mistaken_for_a_crowded_one() {
    let link = Link { bytes_per_s: 1.25e6, base_rtt: MS, buffer: 2000 * MS };
    let seconds = run_beside_cubic(&link, 0);
    // The smallest window alone queues for 100 ms, and a measurement doubles it.
    assert!(seconds[5..].iter().all(|(_, queue)| *queue < 210 * MS), "{seconds:?}");
}
