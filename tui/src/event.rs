//! The dashboard's input events and output requests, as two exhaustive enums so that every case must be handled.

use std::time::Duration;

use derive_more::Display;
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
    /// The agent sent a new snapshot of the cluster's nodes and processes.
    View(View),
    /// An updated list of connections between programs. It arrives separately from [`Event::View`], because it takes
    /// longer to collect.
    Conversations(Vec<Conversation>),
    /// A clock tick, with the time since the dashboard started.
    Tick(Duration),
    /// The agent is unreachable for this reason, until the next [`Event::View`] arrives.
    Disconnected(String),
    /// The caller has executed a request of the dashboard, with this outcome.
    RequestDone(Request, RequestOutcome),
    /// The caller wants the dashboard to exit, for example after SIGTERM.
    Exit,
}

/// How a request has ended, with the text to show to the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestOutcome {
    /// The request succeeded.
    Done(String),
    /// The request failed.
    Failed(String),
}

/// A key, independent of the terminal's encoding. It is formatted as on the help page.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq)]
pub enum Key {
    /// A printable character.
    #[display("{}", if *_0 == ' ' { "Space".to_owned() } else { _0.to_string() })]
    Char(char),
    /// Arrow up.
    Up,
    /// Arrow down.
    Down,
    /// The Page Up key.
    #[display("PgUp")]
    PageUp,
    /// The Page Down key.
    #[display("PgDn")]
    PageDown,
    /// The Home key.
    Home,
    /// The End key.
    End,
    /// The Tab key.
    Tab,
    /// Shift-Tab.
    #[display("Shift-Tab")]
    BackTab,
    /// The Enter key.
    Enter,
    /// The Escape key.
    Esc,
    /// The Backspace key.
    Backspace,
    /// Ctrl-C.
    #[display("Ctrl-C")]
    Interrupt,
}

/// An action that the dashboard asks its caller to perform. It is formatted for messages to the user.
#[derive(Clone, Debug, Display, PartialEq, Eq)]
pub enum Request {
    /// Migrate a process to a node.
    #[display("move {} to {node}", process.pid)]
    Move {
        /// The process to migrate.
        process: ProcessRef,
        /// The target node.
        node: String,
    },
    /// Migrate a process back to its home.
    #[display("bring {} home to {}", process.pid, process.home)]
    Home {
        /// The process to bring home.
        process: ProcessRef,
    },
    /// Explain where a process can migrate and what prevents it.
    #[display("why {}", process.pid)]
    Why {
        /// The process to explain.
        process: ProcessRef,
    },
    /// Send the process a signal.
    #[display("send {signal} to {}", process.pid)]
    Signal {
        /// The process to signal.
        process: ProcessRef,
        /// The signal to send.
        signal: Signal,
    },
    /// Exit the dashboard.
    #[display("quit")]
    Quit,
}

/// The signals that the dashboard can send, in the order of its menu, with their numbers on x86_64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::VariantArray)]
#[strum(serialize_all = "UPPERCASE")]
#[repr(i32)]
pub enum Signal {
    /// SIGTERM: request termination.
    Term = 15,
    /// SIGINT: interrupt.
    Int = 2,
    /// SIGHUP: hangup.
    Hup = 1,
    /// SIGQUIT: quit with a core dump.
    Quit = 3,
    /// SIGKILL: kill immediately; cannot be caught.
    Kill = 9,
    /// SIGSTOP: stop; cannot be caught.
    Stop = 19,
    /// SIGCONT: continue if stopped.
    Cont = 18,
    /// SIGUSR1: first user-defined signal.
    Usr1 = 10,
    /// SIGUSR2: second user-defined signal.
    Usr2 = 12,
}

impl Signal {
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

#[cfg(test)]
mod tests {
    use strum::VariantArray;

    use super::*;

    #[test]
    fn the_menu_starts_with_sigterm_and_has_no_duplicates() {
        assert_eq!(Signal::VARIANTS[0], Signal::Term);
        let mut numbers: Vec<i32> = Signal::VARIANTS.iter().map(|signal| signal.number()).collect();
        numbers.sort_unstable();
        assert_eq!(numbers, [1, 2, 3, 9, 10, 12, 15, 18, 19]);
        assert_eq!(Signal::Usr1.to_string(), "USR1");
    }
}
