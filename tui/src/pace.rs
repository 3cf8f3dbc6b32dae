//! Decides when to redraw: immediately after a key, at the refresh rate for views, and after a burst of resizes ends.

use std::time::Duration;

/// How long the terminal size must be stable before a redraw.
pub(crate) const RESIZE_DEBOUNCE: Duration = Duration::from_millis(50);

/// Minimum interval between redraws caused by keys, so that a held key does not flood the terminal.
const INPUT_REDRAW_INTERVAL_MIN: Duration = Duration::from_millis(33);

/// Schedules redraws. The caller supplies all times, measured from the start of the dashboard.
#[derive(Debug, Default)]
pub(crate) struct FramePacer {
    last_drawn: Option<Duration>,
    /// When the next frame is due, if one is.
    next_frame_at: Option<Duration>,
    last_resize: Option<Duration>,
}

impl FramePacer {
    /// Schedules a redraw for a change that the user did not cause, at no more than `rate_hz` frames per second.
    pub(crate) fn on_data_change(&mut self, now: Duration, rate_hz: f32) {
        self.schedule_frame(now, Duration::from_secs_f32(1.0 / rate_hz));
    }

    /// Schedules a prompt redraw after user input.
    pub(crate) fn on_input(&mut self, now: Duration) {
        self.schedule_frame(now, INPUT_REDRAW_INTERVAL_MIN);
    }

    /// Schedules a redraw after the terminal was resized.
    pub(crate) fn on_resize(&mut self, now: Duration) {
        self.last_resize = Some(now);
        self.on_input(now);
    }

    /// Returns the time until the next redraw; `None` if none is scheduled.
    pub(crate) fn time_until_frame(&self, now: Duration) -> Option<Duration> {
        let due = self.next_frame_at?;
        let quiet = self.last_resize.map_or(due, |resized| resized + RESIZE_DEBOUNCE);
        Some(due.max(quiet).saturating_sub(now))
    }

    /// Records that a frame was drawn.
    pub(crate) fn on_drawn(&mut self, now: Duration) {
        *self = FramePacer { last_drawn: Some(now), next_frame_at: None, last_resize: None };
    }

    fn schedule_frame(&mut self, now: Duration, min_interval: Duration) {
        let earliest = self.last_drawn.map_or(now, |drawn| (drawn + min_interval).max(now));
        self.next_frame_at = Some(self.next_frame_at.map_or(earliest, |due| due.min(earliest)));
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
        let mut pace = FramePacer::default();
        assert_eq!(pace.time_until_frame(ms(0)), None);
        pace.on_data_change(ms(0), 2.0);
        assert_eq!(pace.time_until_frame(ms(0)), Some(ms(0)), "the first frame must not be delayed");
        pace.on_drawn(ms(0));
        assert_eq!(pace.time_until_frame(ms(0)), None);
        pace.on_data_change(ms(100), 2.0);
        assert_eq!(pace.time_until_frame(ms(100)), Some(ms(400)));
        pace.on_input(ms(110));
        assert_eq!(pace.time_until_frame(ms(110)), Some(ms(0)));
        pace.on_drawn(ms(110));
        pace.on_input(ms(120));
        assert_eq!(pace.time_until_frame(ms(120)), Some(ms(23)), "a held key must be rate-limited");
    }

    #[test]
    fn a_burst_of_resizes_is_drawn_once() {
        let mut pace = FramePacer::default();
        let mut frames = 0;
        for millisecond in 0..1_000 {
            pace.on_resize(ms(millisecond));
            if pace.time_until_frame(ms(millisecond)) == Some(ms(0)) {
                frames += 1;
                pace.on_drawn(ms(millisecond));
            }
        }
        assert_eq!(frames, 0);
        assert_eq!(pace.time_until_frame(ms(999)), Some(RESIZE_DEBOUNCE));
    }
}
