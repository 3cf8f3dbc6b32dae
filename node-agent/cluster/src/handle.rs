//! The agent's interface for proposing commands and reading the replicated state, independent of the driver behind it.

use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::request::{Proposal, Request};
use super::state::{Command, Outcome, Refused, Reply, State};

/// A handle for reading and changing the replicated state. Clones share one driver.
#[derive(Clone, Debug)]
pub struct Handle {
    asks: mpsc::Sender<Ask>,
    state: watch::Receiver<Arc<State>>,
}

/// A request to the driver to commit a proposal and return its outcome.
#[derive(Debug)]
pub(super) struct Ask {
    pub(super) proposal: Proposal,
    /// Channel for the outcome. The proposer closes it when it stops waiting.
    pub(super) reply: oneshot::Sender<Result<Outcome, ProposeError>>,
}

/// The driver's ends of the channels of a [`Handle`].
#[derive(Debug)]
pub(super) struct Ends {
    pub(super) asks: mpsc::Receiver<Ask>,
    pub(super) state: watch::Sender<Arc<State>>,
}

/// The reason why a command was not applied, or is not known to be applied.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// The command was committed, but the state machine refused it for this reason.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// No quorum of voters responded in time. The command may still be applied later; proposing it again with the same
    /// [`Request`] applies it only once.
    #[error("no majority of the cluster's Raft servers responded within {} s: {reason}", waited.as_secs())]
    NoQuorum {
        /// How long the proposer waited.
        waited: Duration,
        /// The cause, as far as this node knows.
        reason: String,
    },
    /// The command exceeds the maximum size of a log entry.
    #[error("the command is larger than {} KiB", COMMAND_BYTES_MAX / 1024)]
    TooLarge,
    /// This node no longer participates in consensus.
    #[error("this node does not participate in Raft consensus: {0}")]
    Stopped(String),
}

impl Handle {
    pub(super) fn new(state: State) -> (Handle, Ends) {
        let (asks, asked) = mpsc::channel(ASKS_MAX);
        let (told, state) = watch::channel(Arc::new(state));
        (Handle { asks, state }, Ends { asks: asked, state: told })
    }

    /// Proposes a command and waits until it is committed and applied, though not necessarily on this node.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(&self, command: Command) -> Result<Reply, ProposeError> {
        let request = self.request().await?;
        self.propose_as(request, command).await
    }

    /// Creates an idempotency key for a command that may have to be proposed more than once. Waits until this node has
    /// the replicated state.
    ///
    /// # Errors
    /// [`ProposeError::NoQuorum`] and [`ProposeError::Stopped`].
    pub async fn request(&self) -> Result<Request, ProposeError> {
        let mut state = self.state();
        let known = state.wait_for(|state| state.applied() > 0);
        match timeout(PROPOSE_MAX, known).await {
            Ok(Ok(state)) => Ok(Request::new(state.applied())),
            Ok(Err(_)) => Err(ProposeError::Stopped("it has no Raft log, or its agent is shutting down".into())),
            Err(_) => {
                let reason = "this node has not received the replicated state from any of them yet".into();
                Err(ProposeError::NoQuorum { waited: PROPOSE_MAX, reason })
            }
        }
    }

    /// Proposes a command with an idempotency key. However often this is called, the command is applied once.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose_as(&self, request: Request, command: Command) -> Result<Reply, ProposeError> {
        let ended = || ProposeError::Stopped("it has no Raft log, or its agent is shutting down".into());
        let (reply, outcome) = oneshot::channel();
        let ask = Ask { proposal: Proposal { request, command }, reply };
        let exchange = async {
            self.asks.send(ask).await.map_err(|_| ended())?;
            outcome.await.map_err(|_| ended())?
        };
        // Wait a little longer than the driver, which can report a more precise reason.
        match timeout(PROPOSE_MAX + Duration::from_secs(1), exchange).await {
            Ok(answer) => Ok(answer??),
            Err(_) => {
                Err(ProposeError::NoQuorum { waited: PROPOSE_MAX, reason: "this node is too busy".into() })
            }
        }
    }

    /// Like [`Handle::propose_as`], and also waits until this node has applied the command, so that later local reads
    /// see it.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose_and_see(&self, request: Request, command: Command) -> Result<Reply, ProposeError> {
        let answer = self.propose_as(request, command).await;
        let stands_in_log = match &answer {
            Ok(_) => true,
            Err(ProposeError::Refused(refused)) => !matches!(refused, Refused::NotAllowed | Refused::Late),
            Err(_) => false,
        };
        if stands_in_log {
            let mut state = self.state();
            // Return the outcome even if this node does not catch up in time.
            let _ = timeout(PROPOSE_MAX, state.wait_for(|state| state.outcome(&request).is_some())).await;
        }
        answer
    }

    /// Returns a receiver for this node's latest copy of the replicated state.
    #[must_use]
    pub fn state(&self) -> watch::Receiver<Arc<State>> {
        self.state.clone()
    }
}

/// How long a proposal waits for a quorum. It is longer than a leader election.
pub const PROPOSE_MAX: Duration = Duration::from_secs(6);

/// Maximum size of an encoded command. The log is not meant for bulk data.
pub const COMMAND_BYTES_MAX: usize = 512 * 1024;

/// Capacity of the driver's proposal queue. Further proposers wait.
const ASKS_MAX: usize = 256;
