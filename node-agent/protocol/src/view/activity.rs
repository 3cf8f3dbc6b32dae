//! View types for logged events and migrations in progress.

use machine::reason::ReasonCode;
use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;
use transport::text::Text;
use transport::wire::added;

use super::ProcessRef;
use crate::api::runs::RunReport;
use crate::control::RecallCause;

/// An entry in the event log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedEvent {
    /// Time of the event, in milliseconds since 1970-01-01 UTC.
    pub at_unix_ms: u64,
    /// Severity.
    pub level: EventLevel,
    /// The process that the event concerns, if any.
    pub process: Option<ProcessRef>,
    /// The node that the event concerns, if any.
    pub node: Option<String>,
    /// The complete message, including its subject and the reason.
    pub text: String,
    /// The kind of event and its data, for programs to read.
    #[serde(default, with = "added::or_default", skip_serializing_if = "added::not_in_json")]
    pub kind: EventKind,
    /// The owner of the job or process that the event concerns, if known.
    #[serde(default, with = "added", skip_serializing_if = "added::not_in_json")]
    pub user: Option<String>,
    /// The kind of reason for an automatic migration, a failed migration, or a job that waits or cannot be suspended or
    /// resumed. It is absent if `text` does not show the reason to the caller, and in the events of release 0.3.0 or earlier.
    #[serde(default, with = "added", skip_serializing_if = "added::is_none_in_json")]
    pub reason_code: Option<ReasonCode>,
}

/// What happened to the process or node of a [`LoggedEvent`], in machine-readable form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum EventKind {
    /// An event that only its text describes, or whose kind is newer than the reader.
    #[default]
    Other,
    /// A migration that a user requested has started.
    MigrationStarted {
        /// The source node.
        from: String,
        /// The target node.
        to: String,
    },
    /// A migration has completed.
    Migrated {
        /// The source node.
        from: String,
        /// The target node.
        to: String,
        /// The epoch of the process's stay on the target node.
        epoch: u64,
        /// How long the process was paused, in microseconds.
        pause_us: u64,
        /// The load balancer's reason, or `None` if a user requested the migration.
        reason: Option<Text>,
    },
    /// A migration that a user requested has failed.
    MigrationFailed {
        /// The source node.
        from: String,
        /// The target node.
        to: String,
    },
    /// The process was migrated home automatically, because it could not continue on its guest.
    CameHome {
        /// Why the process had to come home.
        cause: RecallCause,
    },
    /// The process was lost while it was away.
    ProcessLost,
    /// A warden of the process was killed.
    WardenDied,
    /// The node has joined the cluster.
    NodeJoined,
    /// A connection to the node was established.
    NodeConnected,
    /// The connection to the node was closed.
    NodeDisconnected,
    /// An attempt to connect to the node has failed.
    NodeUnreachable,
    /// The node has restarted and lost its processes.
    NodeRestarted,
    /// The node was removed from the cluster.
    NodeRemoved,
    /// A job, or the first task of an array, has started.
    JobStarted {
        /// Job number.
        job: u64,
    },
    /// The last task of a job has ended.
    JobEnded {
        /// Job number.
        job: u64,
        /// The exit status; for an array, that of its first failed task.
        code: u8,
        /// Number of tasks.
        tasks: u32,
        /// Number of tasks that have ended without status 0.
        failed: u32,
    },
    /// The first process of a run with `--report` has ended.
    RunEnded(RunReport),
    /// The process was lost with its guest, and continues at home from its recovery point.
    Recovered,
}

/// Describes an automatic migration home, for the event log and `homing ps`. The wording must not change, because
/// earlier releases search events for it.
#[must_use]
pub fn came_home_text(cause: &RecallCause) -> String {
    format!("came home by itself, for {cause}")
}

/// Returns the load balancer's reason for a migration without its figures, which follow the first `; `.
#[must_use]
pub fn reason_in_brief(reason: &str) -> &str {
    reason.split_once("; ").map_or(reason, |(cause, _)| cause)
}

/// Severity of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventLevel {
    /// Normal operation.
    Info,
    /// A condition that may need attention.
    Warning,
    /// Something was lost or refused.
    Error,
}

/// A migration in progress.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MoveInProgress {
    /// The migrating process.
    pub process: ProcessRef,
    /// The source node, where the body still runs.
    pub from: String,
    /// The target node.
    pub to: String,
    /// Pre-copy round, from 1; 0 before the first.
    pub round: u32,
    /// Bytes sent so far.
    pub bytes_sent: u64,
    /// Current estimate of the total bytes to send; `None` if unknown.
    pub bytes_total: Option<u64>,
    /// Start time, in milliseconds since 1970-01-01 UTC.
    pub started_unix_ms: u64,
    /// The load balancer's reason; `None` if a user requested the migration, or if its home does not report reasons.
    #[serde(default, with = "added", skip_serializing_if = "added::not_in_json")]
    pub reason: Option<String>,
}

impl MoveInProgress {
    /// Returns the percentage sent, or `None` if the total is unknown. It is capped at 99, because a migration
    /// completes with the commit, not with the last byte.
    #[must_use]
    pub fn percent_sent(&self) -> Option<u8> {
        let total = self.bytes_total.filter(|&total| total > 0)?;
        let percent = u128::from(self.bytes_sent) * 100 / u128::from(total);
        Some(u8::try_from(percent).unwrap_or(99).min(99))
    }
}
