//! Decides from the number of runnable threads whether the machine has a core to spin on.
//!
//! A single count is often too high, because the threads that pass a message along overlap for a few microseconds.
//! Other work that occupies all cores raises every count. The machine therefore counts as busy once all counts in a
//! short time were too high.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use crate::procfs::LoadAvg;

/// The result of the last check for an idle core, and the progress of the next one.
#[derive(Debug, Default)]
pub(super) struct IdleCoreCheck {
    is_idle: bool,
    /// When the next check begins. It lasts until a count shows an idle core, or for [`CHECK_TIME_MAX`].
    due: Option<Instant>,
    /// When the check in progress took its first count.
    started_at: Option<Instant>,
}

impl IdleCoreCheck {
    /// Returns whether the caller may spin.
    pub(super) fn is_idle(&mut self, now: Instant) -> bool {
        self.update(now, || read_runnable_threads().is_some_and(|threads| threads <= *CORES));
        self.is_idle
    }

    /// Forbids spinning until a check after `time` finds an idle core.
    pub(super) fn assume_busy_until(&mut self, time: Instant) {
        self.conclude(false, time);
    }

    fn update(&mut self, now: Instant, has_core_for_each_thread: impl FnOnce() -> bool) {
        if self.due.is_some_and(|due| now < due) {
            return;
        }
        let is_idle = has_core_for_each_thread();
        if is_idle || now >= *self.started_at.get_or_insert(now) + CHECK_TIME_MAX {
            self.conclude(is_idle, now + CHECK_INTERVAL);
        }
    }

    fn conclude(&mut self, is_idle: bool, due: Instant) {
        *self = IdleCoreCheck { is_idle, due: Some(due), started_at: None };
    }
}

/// Reads the number of runnable threads. The file stays open, because opening it costs more than reading it.
fn read_runnable_threads() -> Option<usize> {
    static LOADAVG: LazyLock<Option<File>> = LazyLock::new(|| File::open("/proc/loadavg").ok());
    let mut text = [0; 128];
    let length = LOADAVG.as_ref()?.read_at(&mut text, 0).ok()?;
    Some(LoadAvg::parse(str::from_utf8(&text[..length]).ok()?)?.runnable_threads as usize)
}

/// The number of cores that this process may use, within its affinity and its cgroup's quota.
static CORES: LazyLock<usize> = LazyLock::new(|| available_parallelism().map_or(1, usize::from));

/// Interval between checks for an idle core, while events are frequent enough for spinning.
const CHECK_INTERVAL: Duration = Duration::from_millis(4);

/// Maximum duration of one check. It spans a few round trips of a message.
const CHECK_TIME_MAX: Duration = Duration::from_micros(500);

#[cfg(test)]
mod tests {
    use super::*;

    /// Offers the same count every 100 us from `start`, and returns the verdict after each.
    fn verdicts(check: &mut IdleCoreCheck, start: Instant, is_low: bool, counts: u32) -> Vec<bool> {
        let verdict = |step| {
            check.update(start + Duration::from_micros(100) * step, || is_low);
            check.is_idle
        };
        (0..counts).map(verdict).collect()
    }

    #[test]
    fn only_a_lasting_excess_of_threads_stops_spinning() {
        let (mut check, start) = (IdleCoreCheck::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(verdicts(&mut check, start, true, 1), [true]);
        assert_eq!(verdicts(&mut check, at(10), false, 3), [true; 3]);
        assert_eq!(verdicts(&mut check, at(11), true, 1), [true]);
        assert_eq!(verdicts(&mut check, at(20), false, 6), [true, true, true, true, true, false]);
        assert_eq!(verdicts(&mut check, at(21), true, 1), [false], "the next check is not due yet");
    }

    #[test]
    fn spinning_starts_only_after_a_count_has_shown_an_idle_core() {
        let (mut check, start) = (IdleCoreCheck::default(), Instant::now());
        assert_eq!(verdicts(&mut check, start, false, 200), [false; 200]);
        let later = start + Duration::from_secs(1);
        check.assume_busy_until(later + Duration::from_micros(200));
        assert_eq!(verdicts(&mut check, later, true, 3), [false, false, true]);
    }

    #[test]
    fn runnable_threads_are_read_from_loadavg() {
        assert_eq!(
            LoadAvg::parse("0.52 0.58 0.59 3/467 12345\n"),
            Some(LoadAvg { runnable_threads: 3, last_pid: 12345 })
        );
        assert_eq!(LoadAvg::parse(""), None);
        assert!(read_runnable_threads().is_some() && read_runnable_threads().is_some());
    }
}
