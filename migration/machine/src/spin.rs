//! Adaptive waiting for the next event: spins briefly if one is likely to arrive soon, and sleeps otherwise.
//!
//! Waking a thread on an idle CPU takes the kernel longer than all of homing's work on a forwarded call. Spinning avoids
//! that, but only helps on a core that nothing else needs. It stops while the machine has more runnable threads than
//! cores, and when it turns out to have delayed the event. `sched_yield` cannot replace these checks, because the
//! scheduler may ignore it many times in a row.

use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedReceiver;

use idle_core::IdleCoreCheck;

mod idle_core;

/// Tracks the recent wait times of a warden or relay to decide whether it should spin.
#[derive(Debug)]
pub struct AdaptiveSpin {
    /// Moving average of recent waits, each capped at [`WAIT_SAMPLE_MAX`].
    mean_wait: Duration,
    idle_core: IdleCoreCheck,
    /// How long spinning is suspended the next time that it delays an event.
    backoff: Duration,
    /// Number of waits since the last suspension that ended while spinning.
    successful_spins: u32,
    source: EventSource,
}

/// Where the events of a waiter come from. A local thread that the waiter has just woken is often queued on the
/// waiter's own core, and runs only if the waiter yields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EventSource {
    Network,
    /// A local thread, which may compute for any time before its next event.
    LocalThread,
    /// The network or a local thread. An event from the network can arrive while the waiter has yielded its core.
    Either,
}

impl Default for AdaptiveSpin {
    /// Creates a waiter that does not spin until it has seen short waits.
    fn default() -> AdaptiveSpin {
        AdaptiveSpin {
            mean_wait: WAIT_SAMPLE_MAX,
            idle_core: IdleCoreCheck::default(),
            backoff: BACKOFF_MIN,
            successful_spins: 0,
            source: EventSource::Network,
        }
    }
}

impl AdaptiveSpin {
    /// Creates a waiter for events from a local thread, to which it yields its core while it spins.
    pub fn for_local_thread() -> AdaptiveSpin {
        AdaptiveSpin { source: EventSource::LocalThread, ..AdaptiveSpin::default() }
    }

    /// Creates a waiter for messages from both the network and local programs. It yields its core while it spins, and
    /// suspends spinning if another thread keeps the core.
    pub fn for_relay() -> AdaptiveSpin {
        AdaptiveSpin { source: EventSource::Either, ..AdaptiveSpin::default() }
    }

    /// Waits for the next event. Returns `None` when all senders are dropped.
    pub async fn next_event<T>(&mut self, inbox: &mut UnboundedReceiver<T>) -> Option<T> {
        if let Ok(event) = inbox.try_recv() {
            return Some(event);
        }
        let started = Instant::now();
        let mut spins = self.mean_wait <= SPIN_MEAN_WAIT_MAX && self.idle_core.is_idle(started);
        while spins && started.elapsed() < SPIN_TIME_MAX {
            if self.source != EventSource::Network {
                let yielded_at = Instant::now();
                std::thread::yield_now();
                if self.source == EventSource::Either && yielded_at.elapsed() > CONTENDED_YIELD_MIN {
                    self.suspend();
                    spins = false;
                }
            }
            spins = spins && self.idle_core.is_idle(Instant::now());
            // Let the event loop poll its descriptors. An event ends the wait before they are polled again.
            tokio::select! {
                biased;
                event = inbox.recv() => {
                    self.record_success();
                    self.record_wait(started.elapsed());
                    return event;
                }
                () = tokio::task::yield_now() => {}
            }
        }
        let event = inbox.recv().await;
        let wait = started.elapsed();
        // An event soon after the end of the spinning probably comes from a thread that was waiting for this core.
        if spins && wait < SPIN_TIME_MAX * 3 / 2 {
            self.suspend();
        }
        self.record_wait(wait);
        event
    }

    fn suspend(&mut self) {
        let until = Instant::now() + self.back_off();
        self.idle_core.assume_busy_until(until);
    }

    fn record_success(&mut self) {
        self.successful_spins = self.successful_spins.saturating_add(1);
        if self.successful_spins >= SPINS_TO_RESET_BACKOFF {
            self.backoff = BACKOFF_MIN;
        }
    }

    fn back_off(&mut self) -> Duration {
        self.successful_spins = 0;
        let backoff = self.backoff;
        self.backoff = (backoff * 2).min(BACKOFF_MAX);
        backoff
    }

    fn record_wait(&mut self, wait: Duration) {
        self.mean_wait = (self.mean_wait * 7 + wait.min(WAIT_SAMPLE_MAX)) / 8;
    }
}

/// Mean wait above which there is no spinning, because the CPU time then matters more than the wake-up latency.
const SPIN_MEAN_WAIT_MAX: Duration = Duration::from_micros(350);

/// Maximum spin time for one event: a call and its reply between two machines on a LAN.
const SPIN_TIME_MAX: Duration = Duration::from_micros(500);

/// Cap on one sample in the moving average of event wait times, so that a long pause counts only as this much.
const WAIT_SAMPLE_MAX: Duration = Duration::from_millis(1);

/// A yield that takes longer than this means that other work needs the core. A program that only answers a message
/// returns it sooner.
const CONTENDED_YIELD_MIN: Duration = Duration::from_micros(200);

/// Initial suspension of spinning after it has delayed an event. It doubles each time that recurs.
const BACKOFF_MIN: Duration = Duration::from_millis(2);

/// Maximum suspension of spinning.
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// Number of successful spins after which the suspension of spinning returns to its minimum length.
const SPINS_TO_RESET_BACKOFF: u32 = 200;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rapid_calls_enable_spinning_and_a_pause_disables_it() {
        let mut spinner = AdaptiveSpin::default();
        (0..30).for_each(|_| spinner.record_wait(Duration::from_micros(90)));
        assert!(spinner.mean_wait < SPIN_MEAN_WAIT_MAX);
        (0..3).for_each(|_| spinner.record_wait(Duration::from_secs(5)));
        assert!(spinner.mean_wait > SPIN_MEAN_WAIT_MAX);
    }

    #[test]
    fn cpu_contention_backs_off_exponentially() {
        let mut spinner = AdaptiveSpin::default();
        let backoffs: Vec<Duration> = (0..12).map(|_| spinner.back_off()).collect();
        assert_eq!((backoffs[0], backoffs[1], backoffs[11]), (BACKOFF_MIN, BACKOFF_MIN * 2, BACKOFF_MAX));
        (1..SPINS_TO_RESET_BACKOFF).for_each(|_| spinner.record_success());
        assert_eq!(spinner.backoff, BACKOFF_MAX);
        spinner.record_success();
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
