//! Puts the real terminal into raw mode and restores it on every exit path.

use std::io::{self, IsTerminal, Write};
use std::sync::Once;
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::Mutex;
use ratatui::crossterm::cursor::{Hide, Show};
use ratatui::crossterm::style::Print;
use ratatui::crossterm::terminal::{
    EndSynchronizedUpdate, EnterAlternateScreen, LeaveAlternateScreen, disable_raw_mode, enable_raw_mode,
    size,
};
use ratatui::crossterm::{event, execute};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::event::{Event, Key, MouseAction};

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
    /// Whether keys come from standard input; otherwise crossterm opens `/dev/tty`.
    reads_stdin: bool,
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
        let terminal = Terminal { reads_stdin: io::stdin().is_terminal() };
        let term = std::env::var("TERM").unwrap_or_default();
        let entered = enable_raw_mode()
            .and_then(|()| execute!(io::stdout(), EnterAlternateScreen, Hide, Print(ENABLE_MOUSE)));
        entered.map_err(|source| TerminalError::EnterRawMode { term, source })?;
        Ok(terminal)
    }

    /// Returns the terminal's current size in columns and rows.
    pub(crate) fn size(&self) -> Result<(u16, u16), TerminalError> {
        size().map_err(TerminalError::Draw)
    }

    /// Waits up to `timeout` for the next key, click or resize.
    pub(crate) fn next_event(&self, timeout: Duration) -> Result<Option<Event>, TerminalError> {
        if !self.wait_for_event(timeout).map_err(TerminalError::Read)? {
            return Ok(None);
        }
        Ok(match event::read().map_err(TerminalError::Read)? {
            event::Event::Resize(columns, rows) => Some(Event::Resize { columns, rows }),
            event::Event::Key(key) if !key.is_release() => translate_key(key).map(Event::Key),
            event::Event::Mouse(mouse) => translate_mouse(mouse),
            _ => None,
        })
    }

    /// Returns whether an event is ready. Crossterm reads a terminal that has hung up in an endless loop, so the
    /// waiting is done here, where a hangup is an error.
    fn wait_for_event(&self, timeout: Duration) -> io::Result<bool> {
        if !self.reads_stdin || wait_for_stdin(Duration::ZERO)? {
            return event::poll(timeout);
        }
        // A resize, or a key that crossterm has already read, does not make standard input readable.
        Ok(event::poll(Duration::ZERO)? || (wait_for_stdin(timeout)? && event::poll(timeout)?))
    }
}

/// Returns whether standard input becomes readable within `timeout`. Fails if it has hung up.
fn wait_for_stdin(timeout: Duration) -> io::Result<bool> {
    let (stdin, timeout) = (io::stdin(), Timespec::try_from(timeout).map_err(io::Error::other)?);
    let mut input = [PollFd::new(&stdin, PollFlags::IN)];
    match poll(&mut input, Some(&timeout)) {
        Ok(0) | Err(Errno::INTR) => Ok(false),
        Ok(_) if input[0].revents() == PollFlags::IN => Ok(true),
        Ok(_) => Err(io::ErrorKind::UnexpectedEof.into()),
        Err(error) => Err(error.into()),
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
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

fn translate_mouse(mouse: event::MouseEvent) -> Option<Event> {
    let action = match mouse.kind {
        event::MouseEventKind::Down(event::MouseButton::Left) => MouseAction::Click,
        event::MouseEventKind::ScrollUp => MouseAction::ScrollUp,
        event::MouseEventKind::ScrollDown => MouseAction::ScrollDown,
        _ => return None,
    };
    Some(Event::Mouse { action, column: mouse.column, row: mouse.row })
}

fn translate_key(key: event::KeyEvent) -> Option<Key> {
    use event::{KeyCode, KeyModifiers};
    let has_control_or_alt = key.modifiers.intersects(KeyModifiers::CONTROL | KeyModifiers::ALT);
    let key = match key.code {
        KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => Key::Interrupt,
        KeyCode::Char(_) if has_control_or_alt => return None,
        KeyCode::Char(character) => Key::Char(character),
        KeyCode::Up => Key::Up,
        KeyCode::Down => Key::Down,
        KeyCode::Left => Key::Left,
        KeyCode::Right => Key::Right,
        KeyCode::PageUp => Key::PageUp,
        KeyCode::PageDown => Key::PageDown,
        KeyCode::Home => Key::Home,
        KeyCode::End => Key::End,
        KeyCode::Tab => Key::Tab,
        KeyCode::BackTab => Key::BackTab,
        KeyCode::Enter => Key::Enter,
        KeyCode::Esc => Key::Esc,
        KeyCode::Backspace => Key::Backspace,
        _ => return None,
    };
    Some(key)
}

#[cfg(test)]
mod tests {
    use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

    use super::*;

    #[test]
    fn control_keys_are_not_mistaken_for_plain_keys() {
        for (code, modifiers, expected) in [
            (KeyCode::Char('c'), KeyModifiers::CONTROL, Some(Key::Interrupt)),
            (KeyCode::Char('x'), KeyModifiers::CONTROL, None),
            (KeyCode::Char('x'), KeyModifiers::ALT, None),
            (KeyCode::Char('G'), KeyModifiers::SHIFT, Some(Key::Char('G'))),
            (KeyCode::BackTab, KeyModifiers::SHIFT, Some(Key::BackTab)),
            (KeyCode::F(1), KeyModifiers::NONE, None),
        ] {
            assert_eq!(translate_key(KeyEvent::new(code, modifiers)), expected, "{code:?} {modifiers:?}");
        }
    }

    #[test]
    fn restore_without_enter_does_nothing() {
        restore_terminal();
        assert!(TERMINAL_OWNER.lock().is_none());
    }
}
