//! Adaptive waiting for the next event: spins briefly if one is likely to arrive soon, and sleeps otherwise.
//!
//! Waking a thread on an idle CPU takes the kernel longer than all of homing's work on a forwarded call. Spinning avoids
//! that, but only helps on a core that nothing else needs. It stops while the machine has more runnable threads than
//! cores, and when it turns out to have delayed the event. `sched_yield` cannot replace these checks, because the
//! scheduler may ignore it many times in a row.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedReceiver;

/// Tracks the recent wait times of a warden or relay to decide whether it should spin.
#[derive(Debug)]
pub struct AdaptiveSpin {
    /// Moving average of recent waits, each capped at [`WAIT_SAMPLE_MAX`].
    mean_wait: Duration,
    /// Whether a core was idle at the last check, and when the next check is due.
    idle_core: Option<(bool, Instant)>,
    /// How long spinning is suspended the next time that it delays an event.
    backoff: Duration,
    /// Number of waits since the last suspension that ended while spinning.
    successful_spins: u32,
    /// Whether the event comes from a thread that the waiter has just woken, and that may be queued on its core.
    yields: bool,
}

impl Default for AdaptiveSpin {
    /// Creates a waiter that does not spin until it has seen short waits.
    fn default() -> AdaptiveSpin {
        AdaptiveSpin {
            mean_wait: WAIT_SAMPLE_MAX,
            idle_core: None,
            backoff: BACKOFF_MIN,
            successful_spins: 0,
            yields: false,
        }
    }
}

impl AdaptiveSpin {
    /// Creates a waiter for events from a local thread, to which it yields its core while it spins.
    pub fn for_local_thread() -> AdaptiveSpin {
        AdaptiveSpin { yields: true, ..AdaptiveSpin::default() }
    }

    /// Waits for the next event. Returns `None` when all senders are dropped.
    pub async fn next_event<T>(&mut self, inbox: &mut UnboundedReceiver<T>) -> Option<T> {
        if let Ok(event) = inbox.try_recv() {
            return Some(event);
        }
        let started = Instant::now();
        let spins = self.mean_wait <= SPIN_MEAN_WAIT_MAX && self.has_idle_core(started);
        while spins && started.elapsed() < SPIN_TIME_MAX {
            if self.yields {
                std::thread::yield_now();
            }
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
            self.idle_core = Some((false, started + wait + self.back_off()));
        }
        self.record_wait(wait);
        event
    }

    fn has_idle_core(&mut self, now: Instant) -> bool {
        if self.idle_core.is_none_or(|(_, due)| due <= now) {
            let is_idle = read_runnable_threads().is_some_and(|threads| threads <= *CORES);
            self.idle_core = Some((is_idle, now + IDLE_CHECK_INTERVAL));
        }
        self.idle_core.is_some_and(|(is_idle, _)| is_idle)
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

/// Reads the number of runnable threads. The file stays open, because opening it costs more than reading it.
fn read_runnable_threads() -> Option<usize> {
    static LOADAVG: LazyLock<Option<File>> = LazyLock::new(|| File::open("/proc/loadavg").ok());
    let mut text = [0; 128];
    let length = LOADAVG.as_ref()?.read_at(&mut text, 0).ok()?;
    runnable_threads(str::from_utf8(&text[..length]).ok()?)
}

/// Returns the number of runnable threads on the machine, including the caller, from the text of `/proc/loadavg`.
fn runnable_threads(loadavg: &str) -> Option<usize> {
    loadavg.split_whitespace().nth(3)?.split_once('/')?.0.parse().ok()
}

/// The number of cores that this process may use, within its affinity and its cgroup's quota.
static CORES: LazyLock<usize> = LazyLock::new(|| available_parallelism().map_or(1, usize::from));

/// Mean wait above which there is no spinning, because the CPU time then matters more than the wake-up latency.
const SPIN_MEAN_WAIT_MAX: Duration = Duration::from_micros(350);

/// Maximum spin time for one event: a call and its reply between two machines on a LAN.
const SPIN_TIME_MAX: Duration = Duration::from_micros(500);

/// Cap on one sample in the moving average of event wait times, so that a long pause counts only as this much.
const WAIT_SAMPLE_MAX: Duration = Duration::from_millis(1);

/// Interval between checks for an idle core, while events are frequent enough for spinning.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(4);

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
    fn runnable_threads_are_read_from_loadavg() {
        assert_eq!(runnable_threads("0.52 0.58 0.59 3/467 12345\n"), Some(3));
        assert_eq!(runnable_threads(""), None);
        assert!(read_runnable_threads().is_some() && read_runnable_threads().is_some());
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
