//! Adaptive waiting for the next event: spins briefly if one is likely to arrive soon, and sleeps otherwise.
//!
//! A forwarded system call passes through four sleeping threads on two machines. Waking one takes the kernel longer
//! than all of homing's work on the call, especially on an idle CPU: on two idle virtual CPUs, a `getppid` takes 145 us
//! if every thread sleeps immediately and 52 us if both wardens spin.

use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedReceiver;

/// Tracks the recent wait times of a warden or relay to decide whether it should spin.
#[derive(Debug)]
pub struct Alert {
    /// Moving average of recent waits, each capped at [`WAIT_SAMPLE_MAX`].
    mean: Duration,
    /// Spinning is suspended until this time, because other processes need the CPU.
    asleep_until: Option<Instant>,
    /// Duration of the next suspension.
    rest: Duration,
    /// Number of spin waits since the last suspension during which no other process wanted the CPU.
    alone: u32,
}

impl Default for Alert {
    /// Starts in the sleeping mode.
    fn default() -> Alert {
        Alert { mean: WAIT_MAX, asleep_until: None, rest: REST_MIN, alone: 0 }
    }
}

impl Alert {
    /// Waits for the next event. Returns `None` when all senders are dropped.
    pub async fn next<T>(&mut self, inbox: &mut UnboundedReceiver<T>) -> Option<T> {
        let began = Instant::now();
        let event = match self.awake(inbox, began).await {
            Some(event) => Some(event),
            None => inbox.recv().await,
        };
        self.note(began.elapsed());
        event
    }

    fn was_alone(&mut self) {
        self.alone += 1;
        if self.alone >= ALONE {
            self.rest = REST_MIN;
        }
    }

    fn give_way(&mut self) -> Duration {
        self.alone = 0;
        let rest = self.rest;
        self.rest = (rest * 2).min(REST_MAX);
        rest
    }

    fn note(&mut self, wait: Duration) {
        self.mean = (self.mean * 7 + wait.min(WAIT_MAX)) / 8;
    }

    /// Polls repeatedly and yields the CPU between polls, so that threads that share it, usually the body or the shadow
    /// thread, run first.
    async fn awake<T>(&mut self, inbox: &mut UnboundedReceiver<T>, began: Instant) -> Option<T> {
        if self.mean > MEAN_MAX || self.asleep_until.is_some_and(|until| began < until) {
            return None;
        }
        let mut now = began;
        while now - began < AWAKE_MAX {
            if let Ok(event) = inbox.try_recv() {
                self.was_alone();
                return Some(event);
            }
            let given_away = Instant::now();
            std::thread::yield_now();
            now = Instant::now();
            if now - given_away > AWAY_MAX {
                self.asleep_until = Some(now + self.give_way());
                break;
            }
            // Let the event loop poll its descriptors.
            tokio::task::yield_now().await;
        }
        None
    }
}

/// Mean wait above which there is no spinning, because the CPU time then matters more than the wake-up latency.
const MEAN_MAX: Duration = Duration::from_micros(150);

/// Maximum spin time for one event: a call and its reply between two machines on a LAN.
const AWAKE_MAX: Duration = Duration::from_micros(250);

/// Cap on one wait in the moving average, so that a long pause counts only as this much.
const WAIT_MAX: Duration = Duration::from_millis(1);

/// A yield that takes longer than this means that unrelated work wants the CPU. Normally it returns at once, or after
/// the body, shadow thread or other warden has done its part of the call.
const AWAY_MAX: Duration = Duration::from_micros(200);

/// Initial suspension of spinning after CPU contention. It doubles each time the contention recurs.
const REST_MIN: Duration = Duration::from_millis(2);

/// Maximum suspension of spinning.
const REST_MAX: Duration = Duration::from_millis(500);

/// Number of uncontended waits after which the backoff is reset.
const ALONE: u32 = 200;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_without_pause_keep_it_awake_and_a_pause_lets_it_sleep() {
        let mut alert = Alert::default();
        (0..30).for_each(|_| alert.note(Duration::from_micros(90)));
        assert!(alert.mean < MEAN_MAX);
        (0..2).for_each(|_| alert.note(Duration::from_secs(5)));
        assert!(alert.mean > MEAN_MAX);
    }

    #[test]
    fn whoever_needs_the_processor_gets_it_for_longer_and_longer() {
        let mut alert = Alert::default();
        let rests: Vec<Duration> = (0..12).map(|_| alert.give_way()).collect();
        assert_eq!((rests[0], rests[1], rests[11]), (REST_MIN, REST_MIN * 2, REST_MAX));
        (1..ALONE).for_each(|_| alert.was_alone());
        assert_eq!(alert.rest, REST_MAX);
        alert.was_alone();
        assert_eq!(alert.give_way(), REST_MIN);
    }

    #[test]
    fn calls_now_and_then_never_wake_it() {
        let mut alert = Alert::default();
        for _ in 0..50 {
            alert.note(Duration::from_micros(90));
            alert.note(Duration::from_millis(1));
            assert!(alert.mean > MEAN_MAX);
        }
    }
}
