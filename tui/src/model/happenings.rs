//! What has happened, and the moves that are under way.

use serde::{Deserialize, Serialize};

use super::ProcessRef;

/// Something that happened, in one sentence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedEvent {
    /// When, in milliseconds since 1970-01-01 UTC.
    pub at_unix_ms: u64,
    /// How much it matters.
    pub level: EventLevel,
    /// The process it is about, if one.
    pub process: Option<ProcessRef>,
    /// The node it is about, if one.
    pub node: Option<String>,
    /// The whole sentence: what it is about, and its reason.
    pub text: String,
}

/// How much an event matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventLevel {
    /// As wanted.
    Info,
    /// Somebody may want to act.
    Warning,
    /// Something was lost or refused.
    Error,
}

/// A move under way.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MoveInProgress {
    /// What moves.
    pub process: ProcessRef,
    /// Where the body still is.
    pub from: String,
    /// Where it goes.
    pub to: String,
    /// Pre-copy round, from 1; 0 before the first.
    pub round: u32,
    /// Bytes sent so far.
    pub bytes_sent: u64,
    /// Bytes to send in all, by the present estimate; `None` when not known.
    pub bytes_total: Option<u64>,
    /// When it began, in milliseconds since 1970-01-01 UTC.
    pub started_unix_ms: u64,
}

impl MoveInProgress {
    /// The share that is sent, 0 to 100; `None` when the total is not known. Never more than 99: the commit,
    /// not the last byte, ends a move.
    #[must_use]
    pub fn percent(&self) -> Option<u8> {
        let total = self.bytes_total.filter(|&total| total > 0)?;
        let percent = u128::from(self.bytes_sent) * 100 / u128::from(total);
        Some(u8::try_from(percent).unwrap_or(99).min(99))
    }
}
