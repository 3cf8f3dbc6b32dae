//! The error in another agent's reply.

use serde::{Deserialize, Serialize};

/// Why another agent did not carry out a request. It is encoded as its text, which is all that earlier releases send.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum PeerError {
    /// The home has no record of the attempt whose output was requested.
    #[error("{OUTPUT_GONE_MESSAGE}")]
    OutputGone,
    /// The task that was to be signalled has not started yet, or has just ended.
    #[error("{TASK_NOT_RUNNING_MESSAGE}")]
    TaskNotRunning,
    /// Any other error, as text that the requester displays without interpreting it.
    #[error("{0}")]
    Reported(String),
}

impl From<String> for PeerError {
    fn from(text: String) -> PeerError {
        match text.as_str() {
            OUTPUT_GONE_MESSAGE => PeerError::OutputGone,
            TASK_NOT_RUNNING_MESSAGE => PeerError::TaskNotRunning,
            _ => PeerError::Reported(text),
        }
    }
}

impl From<PeerError> for String {
    fn from(error: PeerError) -> String {
        error.to_string()
    }
}

/// Identifies [`PeerError::OutputGone`] on the wire, so it must not change.
const OUTPUT_GONE_MESSAGE: &str =
    "it was removed to make room for its owner's newer output, or is at an earlier home of the job";

/// Identifies [`PeerError::TaskNotRunning`] on the wire, so it must not change.
const TASK_NOT_RUNNING_MESSAGE: &str = "the task is not running";
