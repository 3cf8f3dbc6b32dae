//! A line on the terminal of standard error that is redrawn in place and leaves nothing behind.

use std::io::{self, Write};

use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::termios::tcgetwinsize;

use crate::output::DEFAULT_TERMINAL_WIDTH;

/// A line that is erased when it is dropped. Until then it blocks the signals that end or stop the command, so its
/// owner must poll [`StatusLine::has_pending_signal`]. Unlike a handler, this leaves the signals' actions unchanged.
pub(super) struct StatusLine {
    text: String,
    /// A descriptor that is readable while one of the blocked signals is pending, and the signal mask to restore.
    blocked: Option<(SignalFd, SigSet)>,
}

impl StatusLine {
    pub(super) fn open() -> StatusLine {
        let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM, Signal::SIGTSTP]);
        // After a failure the signals take effect immediately, and the line stays on the screen.
        let blocked = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC)
            .ok()
            .and_then(|pending| Some((pending, signals.thread_swap_mask(SigmaskHow::SIG_BLOCK).ok()?)));
        StatusLine { text: String::new(), blocked }
    }

    /// Replaces the line with `text`, which must fit in [`usable_columns`].
    pub(super) fn draw(&mut self, text: String) {
        if text != self.text {
            overwrite_line(&text);
            self.text = text;
        }
    }

    pub(super) fn has_pending_signal(&self) -> bool {
        self.blocked.as_ref().is_some_and(|(pending, _)| {
            poll(&mut [PollFd::new(pending, PollFlags::IN)], Some(&Timespec::default())) != Ok(0)
        })
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        overwrite_line("");
        if let Some((_, former_mask)) = &self.blocked {
            // Setting a valid mask cannot fail.
            let _ = former_mask.thread_set_mask();
        }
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
