//! The dashboard's input events and output requests, as two exhaustive enums so that every case must be handled.

use std::fmt;
use std::time::Duration;

use protocol::view::{Conversation, ProcessRef, View};

/// An input to the dashboard.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A key was pressed.
    Key(Key),
    /// The terminal has a new size, in cells.
    Resize {
        /// New width.
        columns: u16,
        /// New height.
        rows: u16,
    },
    /// The agent sent a new view.
    View(View),
    /// An updated list of connections between programs, which takes longer to collect than a view.
    Conversations(Vec<Conversation>),
    /// A clock tick, with the time since the dashboard started.
    Tick(Duration),
    /// The agent is unreachable for this reason; the next view clears the condition.
    Disconnected(String),
    /// A request has finished.
    RequestDone(Request, Outcome),
    /// The caller wants the dashboard to exit, for example after SIGTERM.
    Stop,
}

/// How a request has ended, with the text to show to the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request succeeded.
    Done(String),
    /// The request failed.
    Failed(String),
}

/// A key, independent of the terminal's encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    /// A printable character.
    Char(char),
    /// Arrow up.
    Up,
    /// Arrow down.
    Down,
    /// The Page Up key.
    PageUp,
    /// The Page Down key.
    PageDown,
    /// The Home key.
    Home,
    /// The End key.
    End,
    /// The Tab key.
    Tab,
    /// Shift-Tab.
    BackTab,
    /// The Enter key.
    Enter,
    /// The Escape key.
    Esc,
    /// The Backspace key.
    Backspace,
    /// Ctrl-C.
    Interrupt,
}

/// Formats the key as it appears on the help page.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Key::Char(' ') => f.write_str("Space"),
            Key::Char(character) => write!(f, "{character}"),
            Key::Interrupt => f.write_str("Ctrl-C"),
            Key::PageUp => f.write_str("PgUp"),
            Key::PageDown => f.write_str("PgDn"),
            Key::BackTab => f.write_str("Shift-Tab"),
            named => write!(f, "{named:?}"),
        }
    }
}

/// An action that the dashboard asks its caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Migrate a process to a node.
    Move {
        /// The process to migrate.
        process: ProcessRef,
        /// The target node.
        node: String,
    },
    /// Migrate a process back to its home.
    Home {
        /// The process to bring home.
        process: ProcessRef,
    },
    /// Explain where a process can migrate and what prevents it.
    Why {
        /// The process to explain.
        process: ProcessRef,
    },
    /// Send the process a signal.
    Signal {
        /// The process to signal.
        process: ProcessRef,
        /// The signal to send.
        signal: Signal,
    },
    /// Exit the dashboard.
    Quit,
}

/// Formats the request for messages to the user.
impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Request::Move { process, node } => write!(f, "move {} to {node}", process.pid),
            Request::Home { process } => write!(f, "bring {} home to {}", process.pid, process.home),
            Request::Why { process } => write!(f, "why {}", process.pid),
            Request::Signal { process, signal } => write!(f, "send {signal} to {}", process.pid),
            Request::Quit => f.write_str("quit"),
        }
    }
}

/// The signals that the menu offers, with their numbers on x86_64.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i32)]
pub enum Signal {
    /// SIGHUP: hangup.
    Hup = 1,
    /// SIGINT: interrupt.
    Int = 2,
    /// SIGQUIT: quit with a core dump.
    Quit = 3,
    /// SIGKILL: kill immediately; cannot be caught.
    Kill = 9,
    /// SIGUSR1: first user-defined signal.
    Usr1 = 10,
    /// SIGUSR2: second user-defined signal.
    Usr2 = 12,
    /// SIGTERM: request termination.
    Term = 15,
    /// SIGCONT: continue if stopped.
    Cont = 18,
    /// SIGSTOP: stop; cannot be caught.
    Stop = 19,
}

impl Signal {
    /// All signals in menu order; the first one is preselected.
    pub const ALL: [Signal; 9] = [
        Signal::Term,
        Signal::Int,
        Signal::Hup,
        Signal::Quit,
        Signal::Kill,
        Signal::Stop,
        Signal::Cont,
        Signal::Usr1,
        Signal::Usr2,
    ];

    /// Returns the signal number.
    #[must_use]
    pub fn number(self) -> i32 {
        self as i32
    }

    /// Describes the signal's usual effect.
    #[must_use]
    pub fn effect(self) -> &'static str {
        match self {
            Signal::Term => "request termination",
            Signal::Int => "interrupt, like Ctrl-C",
            Signal::Hup => "terminal hangup",
            Signal::Quit => "quit with a core dump",
            Signal::Kill => "kill immediately",
            Signal::Stop => "stop the process",
            Signal::Cont => "continue if stopped",
            Signal::Usr1 | Signal::Usr2 => "user-defined",
        }
    }
}

/// Formats the signal's name in upper case, without the `SIG` prefix.
impl fmt::Display for Signal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_ascii_uppercase())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_menu_starts_with_sigterm_and_has_no_duplicates() {
        assert_eq!(Signal::ALL[0], Signal::Term);
        let mut numbers: Vec<i32> = Signal::ALL.iter().map(|signal| signal.number()).collect();
        numbers.sort_unstable();
        assert_eq!(numbers, [1, 2, 3, 9, 10, 12, 15, 18, 19]);
        assert_eq!(Signal::Usr1.to_string(), "USR1");
    }
}
