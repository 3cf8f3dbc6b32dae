//! Errors of forwarding a request to another node.

use machine::accounts::NoAnswer;
use machine::exit::{ExitCode, Failure};
use tokio::time::error::Elapsed;
use transport::frame::FrameError;

use crate::mover::Refusal;

/// Why a request was not forwarded, was not admitted by its receiver, or got no reply.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ForwardError {
    #[error("this kind of request cannot be forwarded")]
    NotForwardable,
    #[error("the process that connected has exited, or is in a PID namespace that this agent cannot see")]
    UnknownCaller,
    #[error("your process runs in another {0} namespace than the agent, perhaps in a container")]
    OtherNamespace(&'static str),
    #[error("your process is confined")]
    Confined,
    #[error("its version of homing does not accept requests from other nodes")]
    Unsupported,
    #[error("{}", .0.reason().text)]
    Unreachable(Refusal),
    #[error("uid {uid} is {sender_user} at {sender}, but {receiver_user} there")]
    UserMismatch { uid: u32, sender: String, sender_user: String, receiver_user: String },
    #[error("this node cannot look up your user")]
    SenderLookup(#[source] NoAnswer),
    #[error("it cannot look up your user")]
    ReceiverLookup(#[source] NoAnswer),
    #[error("too many forwarded requests of {0} are in progress there")]
    TooManyRequests(String),
    #[error("the connection was lost before the reply")]
    Frame(#[source] FrameError),
    #[error("its agent closed the stream without a reply")]
    StreamClosed,
    #[error("its agent does not reply")]
    Timeout(#[from] Elapsed),
}

impl From<FrameError> for ForwardError {
    fn from(error: FrameError) -> ForwardError {
        match error {
            FrameError::UnsupportedRequest => ForwardError::Unsupported,
            error => ForwardError::Frame(error),
        }
    }
}

impl ForwardError {
    /// Returns the failure that the user sees for a request to the named node.
    pub(crate) fn to_failure(&self, node: &str) -> Failure {
        let (code, advice) = match self {
            ForwardError::NotForwardable => (ExitCode::NotAllowed, format!("run the command at {node}")),
            ForwardError::UnknownCaller | ForwardError::OtherNamespace(_) | ForwardError::Confined => {
                (ExitCode::NotAllowed, "run the command directly from a shell on a node".into())
            }
            ForwardError::Unsupported => {
                (ExitCode::Version, format!("upgrade {node}, or run the command there"))
            }
            ForwardError::Unreachable(_) => {
                (ExitCode::NoAgent, "retry when the node is reachable again: homing nodes".into())
            }
            ForwardError::UserMismatch { .. } => {
                (ExitCode::NotAllowed, "give each user the same UID on all machines".into())
            }
            ForwardError::SenderLookup(_) => (ExitCode::Failed, "try again when `id` works here".into()),
            ForwardError::ReceiverLookup(_) => {
                (ExitCode::Failed, format!("try again when `id` works at {node}"))
            }
            ForwardError::TooManyRequests(_) => {
                (ExitCode::Refused, "run fewer homing commands at the same time".into())
            }
            ForwardError::Frame(_) | ForwardError::StreamClosed | ForwardError::Timeout(_) => (
                ExitCode::NoAgent,
                "the command may have taken effect: check homing ps or homing jobs".into(),
            ),
        };
        Failure::from_error(code, format!("cannot forward the request to {node}"), self).with_advice(advice)
    }
}
