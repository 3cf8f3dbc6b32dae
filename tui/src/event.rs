//! The dashboard's inputs, and the [`Subscription`] that says which of them the current screen needs.

use std::time::Duration;

use derive_more::Display;
use protocol::api::jobs::JobRow;
use protocol::view::{FlowSnapshot, ProcessRef, View};

use crate::request::Request;

/// An input to the dashboard.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A key was pressed.
    Key(Key),
    /// The mouse was used on this cell, counted from 0.
    Mouse {
        /// The click or the turn of the wheel.
        action: MouseAction,
        /// Column of the pointer.
        column: u16,
        /// Row of the pointer.
        row: u16,
    },
    /// The terminal has a new size.
    Resize,
    /// A new snapshot of the cluster's nodes and processes. Every screen needs it.
    View(Box<View>),
    /// The jobs of all users that are active or ended in the last hour, in any order. Every screen needs them.
    Jobs(JobList),
    /// The tasks of the array job [`Subscription::tasks_of`]. If they do not all fit, failed and running ones matter
    /// most.
    Tasks {
        /// The job, as the subscription names it.
        job: String,
        /// Its tasks, in any order.
        tasks: JobList,
    },
    /// The end of the log of [`Subscription::log_of`]. It replaces the previous one.
    Log(LogTail),
    /// Connections, ports and the traffic between nodes, while [`Subscription::flows`] is set. Conversations by `calls`
    /// are ignored.
    Flows(FlowSnapshot),
    /// The flows could not be sampled for this reason. The dashboard keeps the previous ones.
    FlowsFailed(String),
    /// Today's usage by user, while [`Subscription::usage`] is set.
    Usage(Vec<UserUsage>),
    /// The reply to [`Request::MoveOptions`]. A failure is reported with [`Event::RequestDone`].
    MoveOptions {
        /// The process of the request.
        process: ProcessRef,
        /// The nodes other than the current one, best first; those that would refuse come last.
        options: Vec<MoveOption>,
    },
    /// A clock tick, with the time since the dashboard started.
    Tick(Duration),
    /// The agent is unreachable for this reason, until the next [`Event::View`] arrives.
    Disconnected(String),
    /// The caller has executed a request of the dashboard, with this outcome.
    RequestDone(Request, RequestOutcome),
    /// The caller wants the dashboard to exit, for example after SIGTERM.
    Exit,
}

/// The data that the current screen shows besides the view and the jobs. When it changes, the caller should fetch the
/// new parts at once, and then keep them fresh.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subscription {
    /// Whether [`Event::Flows`] is needed.
    pub flows: bool,
    /// Whether [`Event::Usage`] is needed.
    pub usage: bool,
    /// The array job for which [`Event::Tasks`] is needed, such as `71`.
    pub tasks_of: Option<String>,
    /// The job or task for which [`Event::Log`] is needed, such as `72` or `71_3`; never a whole array.
    pub log_of: Option<String>,
}

/// Jobs, or the tasks of one job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobList {
    /// The rows.
    pub rows: Vec<JobRow>,
    /// Number of further rows that were not fetched.
    pub more: u32,
    /// Why the rows could not be fetched. The dashboard then keeps the previous ones.
    pub error: Option<String>,
}

/// Maximum number of processes in a view. The dashboard reports a view with this many as incomplete.
pub const PROCESSES_MAX: usize = 20_000;

/// Maximum number of bytes of a [`LogTail`] that the dashboard keeps, counted from the end.
pub const LOG_BYTES_MAX: usize = 256 << 10;

/// The end of a task's output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogTail {
    /// The job or task, as the subscription names it.
    pub task: String,
    /// Standard output, not escaped.
    pub stdout: String,
    /// Standard error, not escaped. It is shown after the standard output.
    pub stderr: String,
    /// Whether earlier output was left out.
    pub is_truncated: bool,
    /// Whether the task will print no more.
    pub is_finished: bool,
    /// Why there is no output to show, such as a refusal or the name of the user's own output file.
    pub note: Option<String>,
}

/// The usage of one user's jobs since local midnight.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UserUsage {
    /// Name of the user.
    pub user: String,
    /// CPU time, in hours.
    pub core_hours: f64,
}

/// A node in the move dialog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MoveOption {
    /// Name of the node.
    pub node: String,
    /// Why the node would refuse the process; `None` if it would accept it.
    pub refusal: Option<String>,
    /// The move's benefit or cost, such as `saves 40s`; may be empty. The dashboard itself adds the node's idle
    /// cores and memory, and the memory to send.
    pub note: String,
}

/// How a request has ended, with the text to show to the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestOutcome {
    /// The request succeeded.
    Done(String),
    /// The request failed.
    Failed(String),
}

/// A mouse input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MouseAction {
    /// The left button was pressed.
    Click,
    /// The wheel was turned up.
    ScrollUp,
    /// The wheel was turned down.
    ScrollDown,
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
    /// Arrow left.
    Left,
    /// Arrow right.
    Right,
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
