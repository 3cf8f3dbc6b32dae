//! Decides when to redraw: immediately after a key, at the refresh rate for views, and after a burst of resizes ends.

use std::time::Duration;

/// How long the terminal size must be stable before a redraw.
pub(crate) const RESIZE_QUIET: Duration = Duration::from_millis(50);

/// Minimum interval between redraws caused by keys, so that a held key does not flood the terminal.
const KEY_FRAME_MIN: Duration = Duration::from_millis(33);

/// Schedules redraws. The caller supplies all times, measured from the start of the dashboard.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    drawn: Option<Duration>,
    /// When the next frame is due, if one is.
    due: Option<Duration>,
    resized: Option<Duration>,
}

impl Pace {
    /// Schedules a redraw for a change that the user did not cause, at no more than `rate_hz` frames per second.
    pub(crate) fn changed(&mut self, now: Duration, rate_hz: f32) {
        self.want(now, Duration::from_secs_f32(1.0 / rate_hz));
    }

    /// Schedules a prompt redraw after user input.
    pub(crate) fn urgent(&mut self, now: Duration) {
        self.want(now, KEY_FRAME_MIN);
    }

    /// Schedules a redraw after the terminal was resized.
    pub(crate) fn resized(&mut self, now: Duration) {
        self.resized = Some(now);
        self.urgent(now);
    }

    /// Returns the time until the next redraw; `None` if none is scheduled.
    pub(crate) fn wait(&self, now: Duration) -> Option<Duration> {
        let due = self.due?;
        let quiet = self.resized.map_or(due, |resized| resized + RESIZE_QUIET);
        Some(due.max(quiet).saturating_sub(now))
    }

    /// Records that a frame was drawn.
    pub(crate) fn drawn(&mut self, now: Duration) {
        *self = Pace { drawn: Some(now), due: None, resized: None };
    }

    fn want(&mut self, now: Duration, apart: Duration) {
        let earliest = self.drawn.map_or(now, |drawn| (drawn + apart).max(now));
        self.due = Some(self.due.map_or(earliest, |due| due.min(earliest)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    #[test]
    fn views_are_drawn_at_the_rate_and_keys_at_once() {
        let mut pace = Pace::default();
        assert_eq!(pace.wait(ms(0)), None);
        pace.changed(ms(0), 2.0);
        assert_eq!(pace.wait(ms(0)), Some(ms(0)), "the first frame must not be delayed");
        pace.drawn(ms(0));
        assert_eq!(pace.wait(ms(0)), None);
        pace.changed(ms(100), 2.0);
        assert_eq!(pace.wait(ms(100)), Some(ms(400)));
        pace.urgent(ms(110));
        assert_eq!(pace.wait(ms(110)), Some(ms(0)));
        pace.drawn(ms(110));
        pace.urgent(ms(120));
        assert_eq!(pace.wait(ms(120)), Some(ms(23)), "a held key must be rate-limited");
    }

    #[test]
    fn a_storm_of_resizes_is_drawn_once() {
        let mut pace = Pace::default();
        let mut frames = 0;
        for millisecond in 0..1_000 {
            pace.resized(ms(millisecond));
            if pace.wait(ms(millisecond)) == Some(ms(0)) {
                frames += 1;
                pace.drawn(ms(millisecond));
            }
        }
        assert_eq!(frames, 0);
        assert_eq!(pace.wait(ms(999)), Some(RESIZE_QUIET));
    }
}
