//! The error in another agent's reply.

use serde::{Deserialize, Serialize};

/// Why another agent did not carry out a request. It is encoded as its text, which is all that earlier releases send.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum PeerError {
    /// The home has no record of the attempt whose output was requested.
    #[error("{OUTPUT_GONE_MESSAGE}")]
    OutputGone,
    /// Any other error, as text that the requester displays without interpreting it.
    #[error("{0}")]
    Reported(String),
}

impl From<String> for PeerError {
    fn from(text: String) -> PeerError {
        if text == OUTPUT_GONE_MESSAGE { PeerError::OutputGone } else { PeerError::Reported(text) }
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
