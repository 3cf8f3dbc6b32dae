//! What would become of the tasks of a home after a loss.

use cluster::queue::TaskId;
use serde::{Deserialize, Serialize};

/// Selects among the running and suspended tasks of the node that is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutlookQuery {
    /// One task.
    Task(TaskId),
    /// The task of the process with this PID.
    Process(u32),
    /// The next few tasks after this one, or the first. An empty reply ends the list.
    After(Option<TaskId>),
}

/// What would become of a task if something happened now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outlook {
    /// Job number.
    pub job: u64,
    /// The task's index, which is 0 outside an array.
    pub index: u32,
    /// The job or task, such as `71` or `71_3`.
    pub id: String,
    /// The owner's name.
    pub user: String,
    /// Whether it starts again where it would not survive.
    pub restarts: bool,
    /// After the loss of any of its guests.
    pub lost_guest: Prospect,
    /// After an orderly reboot of its home.
    pub reboot: Prospect,
    /// After a power cut or a crash of its home.
    pub power_cut: Prospect,
}

/// The consequence of one event for a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prospect {
    /// Whether it would continue, and not end or start again.
    pub survives: bool,
    /// The time of the state that it would go back to, in milliseconds since 1970-01-01 UTC; `None` if it repeats nothing.
    pub from_unix_ms: Option<u64>,
    /// Whether it survives only if it writes the same bytes again, and nobody has changed what it uses meanwhile.
    pub needs_replay: bool,
    /// Why it would lose work. Only the owner and root see a reason that can name files.
    pub reason: Option<String>,
}
