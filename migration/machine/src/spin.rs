//! Adaptive waiting for the next event: spins briefly if one is likely to arrive soon, and sleeps otherwise.
//!
//! A forwarded system call passes through four sleeping threads on two machines. Waking one takes the kernel longer
//! than all of homing's work on the call, especially on an idle CPU: on two idle virtual CPUs, a `getppid` takes 145 us
//! if every thread sleeps immediately and 52 us if both wardens spin.

use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedReceiver;

/// Tracks the recent wait times of a warden or relay to decide whether it should spin.
#[derive(Debug)]
pub struct AdaptiveSpin {
    /// Moving average of recent waits, each capped at [`WAIT_SAMPLE_MAX`].
    mean_wait: Duration,
    /// Spinning is suspended until this time, because other processes need the CPU.
    suspended_until: Option<Instant>,
    /// How long spinning is suspended the next time that other processes need the CPU.
    backoff: Duration,
    /// Number of spin waits since the last suspension during which no other process wanted the CPU.
    uncontended_waits: u32,
}

impl Default for AdaptiveSpin {
    /// Creates a waiter that does not spin until it has seen short waits.
    fn default() -> AdaptiveSpin {
        AdaptiveSpin {
            mean_wait: WAIT_SAMPLE_MAX,
            suspended_until: None,
            backoff: BACKOFF_MIN,
            uncontended_waits: 0,
        }
    }
}

impl AdaptiveSpin {
    /// Waits for the next event. Returns `None` when all senders are dropped.
    pub async fn next_event<T>(&mut self, inbox: &mut UnboundedReceiver<T>) -> Option<T> {
        let started = Instant::now();
        let event = match self.spin(inbox, started).await {
            Some(event) => Some(event),
            None => inbox.recv().await,
        };
        self.record_wait(started.elapsed());
        event
    }

    fn record_uncontended(&mut self) {
        self.uncontended_waits += 1;
        if self.uncontended_waits >= WAITS_TO_RESET_BACKOFF {
            self.backoff = BACKOFF_MIN;
        }
    }

    fn back_off(&mut self) -> Duration {
        self.uncontended_waits = 0;
        let backoff = self.backoff;
        self.backoff = (backoff * 2).min(BACKOFF_MAX);
        backoff
    }

    fn record_wait(&mut self, wait: Duration) {
        self.mean_wait = (self.mean_wait * 7 + wait.min(WAIT_SAMPLE_MAX)) / 8;
    }

    /// Polls repeatedly and yields the CPU between polls, so that threads that share it, usually the body or the shadow
    /// thread, run first.
    async fn spin<T>(&mut self, inbox: &mut UnboundedReceiver<T>, started: Instant) -> Option<T> {
        if self.mean_wait > SPIN_MEAN_WAIT_MAX || self.suspended_until.is_some_and(|until| started < until) {
            return None;
        }
        let mut now = started;
        while now - started < SPIN_TIME_MAX {
            if let Ok(event) = inbox.try_recv() {
                self.record_uncontended();
                return Some(event);
            }
            let yielded_at = Instant::now();
            std::thread::yield_now();
            now = Instant::now();
            if now - yielded_at > CONTENDED_YIELD_MIN {
                self.suspended_until = Some(now + self.back_off());
                break;
            }
            // Let the event loop poll its descriptors.
            tokio::task::yield_now().await;
        }
        None
    }
}

/// Mean wait above which there is no spinning, because the CPU time then matters more than the wake-up latency.
const SPIN_MEAN_WAIT_MAX: Duration = Duration::from_micros(150);

/// Maximum spin time for one event: a call and its reply between two machines on a LAN.
const SPIN_TIME_MAX: Duration = Duration::from_micros(250);

/// Cap on one sample in the moving average of event wait times, so that a long pause counts only as this much.
const WAIT_SAMPLE_MAX: Duration = Duration::from_millis(1);

/// A yield that takes longer than this means that unrelated work wants the CPU. Normally it returns at once, or after
/// the body, shadow thread or other warden has done its part of the call.
const CONTENDED_YIELD_MIN: Duration = Duration::from_micros(200);

/// Initial suspension of spinning after CPU contention. It doubles each time the contention recurs.
const BACKOFF_MIN: Duration = Duration::from_millis(2);

/// Maximum suspension of spinning.
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// Number of spin waits without CPU contention after which the suspension of spinning returns to its minimum length.
const WAITS_TO_RESET_BACKOFF: u32 = 200;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rapid_calls_enable_spinning_and_a_pause_disables_it() {
        let mut spinner = AdaptiveSpin::default();
        (0..30).for_each(|_| spinner.record_wait(Duration::from_micros(90)));
        assert!(spinner.mean_wait < SPIN_MEAN_WAIT_MAX);
        (0..2).for_each(|_| spinner.record_wait(Duration::from_secs(5)));
        assert!(spinner.mean_wait > SPIN_MEAN_WAIT_MAX);
    }

    #[test]
    fn cpu_contention_backs_off_exponentially() {
        let mut spinner = AdaptiveSpin::default();
        let backoffs: Vec<Duration> = (0..12).map(|_| spinner.back_off()).collect();
        assert_eq!((backoffs[0], backoffs[1], backoffs[11]), (BACKOFF_MIN, BACKOFF_MIN * 2, BACKOFF_MAX));
        (1..WAITS_TO_RESET_BACKOFF).for_each(|_| spinner.record_uncontended());
        assert_eq!(spinner.backoff, BACKOFF_MAX);
        spinner.record_uncontended();
        assert_eq!(spinner.back_off(), BACKOFF_MIN);
    }

    #[test]
    fn sporadic_calls_never_enable_spinning() {
        let mut spinner = AdaptiveSpin::default();
        for _ in 0..50 {
            spinner.record_wait(Duration::from_micros(90));
            spinner.record_wait(Duration::from_millis(1));
            assert!(spinner.mean_wait > SPIN_MEAN_WAIT_MAX);
        }
    }
}
