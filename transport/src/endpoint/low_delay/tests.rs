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
