//! Puts the real terminal into raw mode and restores it on every exit path.

use std::io::{self, IsTerminal, Write};
use std::sync::Once;
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::Mutex;
use ratatui::crossterm::cursor::{Hide, Show};
use ratatui::crossterm::execute;
use ratatui::crossterm::style::Print;
use ratatui::crossterm::terminal::{
    EndSynchronizedUpdate, EnterAlternateScreen, LeaveAlternateScreen, disable_raw_mode, enable_raw_mode,
    size,
};

use crate::event::Event;
use input::Input;

mod input;

/// Turns on reports of buttons and the wheel. Crossterm's own command also asks for every motion of the pointer, which
/// would wake the dashboard for nothing.
const ENABLE_MOUSE: &str = "\x1b[?1000h\x1b[?1006h";

const DISABLE_MOUSE: &str = "\x1b[?1006l\x1b[?1000l";

/// Maximum bytes of panic messages buffered while the dashboard is on screen; later messages are dropped.
const DEFERRED_PANICS_BYTES_MAX: usize = 64 << 10;

/// The thread that owns the active [`Terminal`], if any.
static TERMINAL_OWNER: Mutex<Option<ThreadId>> = Mutex::new(None);

/// Panic messages from other threads, printed when the terminal is restored.
static DEFERRED_PANICS: Mutex<String> = Mutex::new(String::new());

/// Guard that keeps this process's terminal in raw mode on the alternate screen. Restores it on drop and on a panic.
#[derive(Debug)]
pub struct Terminal {
    input: Option<Input>,
}

/// An error while using the terminal.
#[derive(Debug, thiserror::Error)]
pub enum TerminalError {
    /// Standard output is not a terminal.
    #[error(
        "the dashboard needs a terminal, but standard output is not one; `homing ps --json` prints the same data"
    )]
    NotATerminal,
    /// The terminal could not be put into raw mode.
    #[error("could not put the terminal into raw mode; is it a full-featured terminal? (TERM is {term:?})")]
    EnterRawMode {
        /// The value of `TERM`.
        term: String,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// Keys could not be read.
    #[error("could not read keys from the terminal; was it closed?")]
    Read(#[source] io::Error),
    /// A frame could not be written.
    #[error("could not write to the terminal; was it closed?")]
    Draw(#[source] io::Error),
}

impl Terminal {
    /// Switches the terminal to raw mode and the alternate screen.
    ///
    /// # Errors
    ///
    /// Returns [`TerminalError::NotATerminal`] or [`TerminalError::EnterRawMode`], and leaves the terminal unchanged.
    pub fn enter_raw_mode() -> Result<Terminal, TerminalError> {
        if !io::stdout().is_terminal() {
            return Err(TerminalError::NotATerminal);
        }
        restore_on_panic();
        *TERMINAL_OWNER.lock() = Some(thread::current().id());
        // From here on, dropping the guard undoes any partial setup.
        let mut terminal = Terminal { input: None };
        let term = std::env::var("TERM").unwrap_or_default();
        let entered = enable_raw_mode()
            .and_then(|()| execute!(io::stdout(), EnterAlternateScreen, Hide, Print(ENABLE_MOUSE)));
        entered.map_err(|source| TerminalError::EnterRawMode { term, source })?;
        terminal.input = Some(Input::start().map_err(TerminalError::Read)?);
        Ok(terminal)
    }

    /// Returns the terminal's current size in columns and rows.
    pub(crate) fn size(&self) -> Result<(u16, u16), TerminalError> {
        size().map_err(TerminalError::Draw)
    }

    /// Waits up to `timeout` for the next key, click or resize.
    pub(crate) fn next_event(&self, timeout: Duration) -> Result<Option<Event>, TerminalError> {
        self.input.as_ref().map_or(Ok(None), |input| input.next_event(timeout)).map_err(TerminalError::Read)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // What the user types from now on is for the shell.
        self.input = None;
        restore_terminal();
    }
}

/// Restores the terminal if a [`Terminal`] is active, and prints deferred panic messages. A second call does nothing.
fn restore_terminal() {
    if TERMINAL_OWNER.lock().take().is_some() {
        // The terminal may be gone, in which case there is nowhere to report an error.
        let _ =
            execute!(io::stdout(), EndSynchronizedUpdate, Print(DISABLE_MOUSE), Show, LeaveAlternateScreen);
        let _ = disable_raw_mode();
        let _ = io::stderr().write_all(std::mem::take(&mut *DEFERRED_PANICS.lock()).as_bytes());
    }
}

/// Installs a panic hook so that panic messages appear on the normal screen. If the dashboard's own thread panics, the
/// terminal is restored first; if another thread does, the message is deferred until the dashboard exits.
fn restore_on_panic() {
    static INSTALL_PANIC_HOOK: Once = Once::new();
    INSTALL_PANIC_HOOK.call_once(|| {
        let print_message = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let owner = *TERMINAL_OWNER.lock();
            if owner.is_some_and(|owner| owner != thread::current().id()) {
                let mut deferred = DEFERRED_PANICS.lock();
                if deferred.len() < DEFERRED_PANICS_BYTES_MAX {
                    deferred.push_str(&format!("{panic}\n"));
                }
                return;
            }
            restore_terminal();
            print_message(panic);
        }));
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_without_enter_does_nothing() {
        restore_terminal();
        assert!(TERMINAL_OWNER.lock().is_none());
    }
}
