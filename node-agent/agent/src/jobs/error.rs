//! Errors of the requests that a task's home serves: reading output, sending signals and killing leftovers.

use std::io;

use jobs::signal::SignalError;
use protocol::peer::PeerError;
use tokio::task::JoinError;

use crate::mover::Refusal;

/// Why a request to signal a task, read its output or kill its remaining processes has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TaskError {
    #[error("run this on the node where the job was submitted, or on a Raft server")]
    PeerNotAllowed,
    #[error("the job is unknown to its home node")]
    UnknownJob,
    #[error("the job belongs to another user")]
    NotOwner,
    #[error("there is no signal {0}")]
    UnknownSignal(i32),
    #[error("cannot read the task's record: {0}")]
    UnreadableRecord(#[source] io::Error),
    #[error("{}", PeerError::TaskNotRunning)]
    NotRunning,
    #[error(transparent)]
    Signal(#[from] SignalError),
    #[error(transparent)]
    Panic(#[from] JoinError),
    #[error("{}", PeerError::OutputGone)]
    OutputGone,
    #[error(transparent)]
    UnreadableOutput(io::Error),
    #[error("the node is not connected")]
    NotConnected,
    #[error("{}", .0.reason().text)]
    Unreachable(#[from] Refusal),
    #[error("the node sent an unexpected reply")]
    UnexpectedReply,
    /// The error with which the agent at the task's home replied.
    #[error("{0}")]
    FromPeer(PeerError),
}
