//! View types for logged events and migrations in progress.

use serde::{Deserialize, Serialize};

use super::ProcessRef;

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
}

impl MoveInProgress {
    /// Returns the percentage sent, or `None` if the total is unknown. It is capped at 99, because a migration
    /// completes with the commit, not with the last byte.
    #[must_use]
    pub fn percent(&self) -> Option<u8> {
        let total = self.bytes_total.filter(|&total| total > 0)?;
        let percent = u128::from(self.bytes_sent) * 100 / u128::from(total);
        Some(u8::try_from(percent).unwrap_or(99).min(99))
    }
}
