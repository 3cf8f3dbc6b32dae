//! A line on the terminal of standard error that is redrawn in place and leaves nothing behind.

use std::io::{self, Write};

use nix::sys::signal::Signal;
use rustix::termios::tcgetwinsize;

use super::DeferredSignals;
use crate::output::DEFAULT_TERMINAL_WIDTH;

/// A line that is erased when it is dropped. Until then it blocks the signals that end or stop the command, so its
/// owner must poll [`StatusLine::has_pending_signal`].
pub(super) struct StatusLine {
    text: String,
    signals: DeferredSignals,
}

impl StatusLine {
    pub(super) fn open() -> StatusLine {
        let signals =
            DeferredSignals::block([Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM, Signal::SIGTSTP]);
        StatusLine { text: String::new(), signals }
    }

    /// Replaces the line with `text`, which must fit in [`usable_columns`].
    pub(super) fn draw(&mut self, text: String) {
        if text != self.text {
            overwrite_line(&text);
            self.text = text;
        }
    }

    pub(super) fn has_pending_signal(&self) -> bool {
        self.signals.is_pending()
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        overwrite_line("");
    }
}

/// Returns whether another job has the terminal, whose output the line would overwrite.
pub(super) fn is_in_background() -> bool {
    crate::terminal::is_in_foreground(io::stderr()) == Some(false)
}

/// Returns the maximum width of the line. It leaves room for the cursor and the echo `^C`, because a line that has
/// wrapped cannot be erased.
pub(super) fn usable_columns() -> usize {
    let columns = tcgetwinsize(io::stderr()).ok().map(|size| size.ws_col).filter(|columns| *columns > 0);
    usize::from(columns.unwrap_or(DEFAULT_TERMINAL_WIDTH)).saturating_sub(3)
}

fn overwrite_line(text: &str) {
    // There is no way to report a failure to write to standard error.
    let _ = io::stderr().write_all(format!("\r{text}\x1b[K").as_bytes());
}
