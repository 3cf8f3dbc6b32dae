//! The dashboard's requests to its caller, and their equivalent command lines.

use derive_more::Display;
use itertools::Itertools;
use protocol::view::ProcessRef;

/// An action that the dashboard asks its caller to perform. It is formatted for messages to the user.
///
/// The caller replies with [`Event::RequestDone`](crate::Event::RequestDone).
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
    /// Migrate all processes of a job or task.
    #[display("move job {job} to {node}")]
    MoveJob {
        /// The job or task, such as `71` or `71_3`.
        job: String,
        /// The target node, or `home`.
        node: String,
    },
    /// Unpin all processes of a job or task. Moving a job pins each of them separately.
    #[display("unpin job {job}")]
    UnpinJob {
        /// The job or task, such as `71` or `71_3`.
        job: String,
        /// Its processes.
        processes: Vec<ProcessRef>,
    },
    /// Rank the nodes for a migration. On success the reply is [`Event::MoveOptions`](crate::Event::MoveOptions).
    #[display("rank the nodes for {}", process.pid)]
    MoveOptions {
        /// The process to migrate.
        process: ProcessRef,
    },
    /// Migrate a process back to its home.
    #[display("bring {} home to {}", process.pid, process.home)]
    Home {
        /// The process to bring home.
        process: ProcessRef,
    },
    /// Pin or unpin a process.
    #[display("{} {}", if *pins { "pin" } else { "unpin" }, process.pid)]
    Pin {
        /// The process to pin or unpin.
        process: ProcessRef,
        /// True to pin, false to unpin.
        pins: bool,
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
    /// Drain or undrain a node.
    #[display("{} {node}", if *drains { "drain" } else { "undrain" })]
    Drain {
        /// Name of the node.
        node: String,
        /// True to drain, false to undrain.
        drains: bool,
    },
    /// Block or unblock new guest processes. It is offered only for the node that the dashboard runs on.
    #[display("{} {node}", if *blocks { "block" } else { "unblock" })]
    Block {
        /// Name of the node.
        node: String,
        /// True to block, false to unblock.
        blocks: bool,
    },
    /// Cancel a job or task.
    #[display("cancel job {job}")]
    Cancel {
        /// The job or task, such as `71` or `71_3`.
        job: String,
    },
    /// Hold a job, so that no more of its tasks start.
    #[display("hold job {job}")]
    Hold {
        /// The job's number.
        job: String,
    },
    /// Release a held job.
    #[display("resume job {job}")]
    Resume {
        /// The job's number.
        job: String,
    },
    /// Submit the tasks of a finished job that did not succeed as a new job.
    #[display("run the failed tasks of {job} again")]
    RerunFailed {
        /// The job or task, such as `71` or `71_3`.
        job: String,
    },
    /// Exit the dashboard.
    #[display("quit")]
    Quit,
}

impl Request {
    /// Returns the process that the request is about.
    pub(crate) fn process(&self) -> Option<&ProcessRef> {
        match self {
            Request::Move { process, .. }
            | Request::MoveOptions { process }
            | Request::Home { process }
            | Request::Pin { process, .. }
            | Request::Why { process }
            | Request::Signal { process, .. } => Some(process),
            Request::UnpinJob { processes, .. } => processes.first(),
            _ => None,
        }
    }

    /// Returns the command line that does the same, or `None` if the request changes nothing.
    #[must_use]
    pub fn command_line(&self) -> Option<String> {
        let name = |process: &ProcessRef| format!("{}/{}", process.home, process.pid);
        let un = |does: &bool| if *does { "" } else { "un" };
        let arguments = match self {
            Request::Move { process, node } => format!("move {} {node}", name(process)),
            Request::MoveJob { job, node } => format!("move -j {job} {node}"),
            Request::UnpinJob { processes, .. } => {
                processes.iter().map(|process| format!("unpin {}", name(process))).join("; homing ")
            }
            Request::Home { process } => format!("move {} home", name(process)),
            Request::Pin { process, pins } => format!("{}pin {}", un(pins), name(process)),
            Request::Signal { process, signal } => format!("kill -s {signal} {}", name(process)),
            Request::Drain { node, drains } => format!("{}drain {node}", un(drains)),
            Request::Block { blocks, .. } => format!("{}block", un(blocks)),
            Request::Cancel { job } => format!("cancel {job}"),
            Request::Hold { job } => format!("hold {job}"),
            Request::Resume { job } => format!("resume {job}"),
            Request::RerunFailed { job } => format!("rerun {job} --failed"),
            Request::MoveOptions { .. } | Request::Why { .. } | Request::Quit => return None,
        };
        Some(format!("homing {arguments}"))
    }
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
