//! The agent's interface for proposing commands and reading the replicated state, independent of the driver behind it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::format::{NodeFormats, StorageFormat};
use super::queue;
use super::request::{Proposal, ProposalId};
use super::state::{Command, Outcome, Refused, Reply, State};

/// A handle for reading and changing the replicated state. All clones send their proposals to the same Raft driver.
#[derive(Clone, Debug)]
pub struct ClusterHandle {
    /// The current driver, which is replaced when the node is promoted or demoted.
    driver: Arc<Mutex<DriverLink>>,
    state: watch::Receiver<Arc<State>>,
    node_formats: NodeFormats,
}

#[derive(Clone, Debug)]
struct DriverLink {
    proposals: mpsc::Sender<ProposalRequest>,
    /// Whether proposals go into this node's own log. Otherwise the Raft server that receives them raises the format.
    is_server: bool,
}

/// A request to the driver to commit a proposal and return its outcome.
#[derive(Debug)]
pub(super) struct ProposalRequest {
    pub(super) proposal: Proposal,
    /// Channel for the outcome. The proposer closes it when it stops waiting.
    pub(super) reply: oneshot::Sender<Result<Outcome, ProposeError>>,
}

/// The Raft driver's side of a [`ClusterHandle`]: it receives proposals and publishes the replicated state.
#[derive(Debug)]
pub(super) struct DriverChannels {
    pub(super) proposals: mpsc::Receiver<ProposalRequest>,
    pub(super) state: watch::Sender<Arc<State>>,
}

/// The reason why a command was not applied, or is not known to be applied.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// The command was committed, but the state machine refused it for this reason.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// No quorum of voters responded in time. The command may still be applied later; proposing it again with the same
    /// [`ProposalId`] applies it only once. The text is the cause, as far as this node knows.
    #[error("no majority of the cluster's Raft servers responded within {s} s: {0}", s = PROPOSE_TIMEOUT.as_secs())]
    NoQuorum(String),
    /// The command was committed, but this node's copy of the replicated state still lacks it. The field is its
    /// reply, unless it was refused; a later read can contradict that.
    #[error(
        "the Raft servers have handled the command, but their log has not reached this node within {} s",
        APPLY_TIMEOUT.as_secs()
    )]
    NotApplied(Option<Reply>),
    /// The command exceeds the maximum size of a log entry.
    #[error("the change to the cluster's state is larger than the limit of {} KiB", COMMAND_BYTES_MAX / 1024)]
    TooLarge,
    /// This node no longer participates in consensus.
    #[error("this node does not participate in Raft consensus: {0}")]
    RaftStopped(String),
}

/// Makes `state` visible through every [`ClusterHandle`], unless they already see a later one. A reopened log, or the
/// server that this node follows, may be behind what this node has published.
pub(super) fn publish_state(sender: &watch::Sender<Arc<State>>, state: &State) {
    let state = Arc::new(state.clone());
    // The comparison is made under the channel's lock, because two drivers overlap when one replaces the other.
    sender.send_if_modified(|published| {
        let is_current = state.applied() >= published.applied();
        if is_current {
            *published = state;
        }
        is_current
    });
}

fn driver_gone_error() -> ProposeError {
    ProposeError::RaftStopped("the node has no Raft log, or its agent is shutting down".into())
}

impl ClusterHandle {
    pub(super) fn new(state: State) -> (ClusterHandle, DriverChannels) {
        let (proposals, proposal_receiver) = mpsc::channel(PROPOSAL_QUEUE_CAPACITY);
        let (state_sender, state) = watch::channel(Arc::new(state));
        let channels = DriverChannels { proposals: proposal_receiver, state: state_sender };
        let driver = Arc::new(Mutex::new(DriverLink { proposals, is_server: false }));
        (ClusterHandle { driver, state, node_formats: NodeFormats::default() }, channels)
    }

    /// Directs the proposals of all clones to a new driver. The previous driver's queue closes, which ends it.
    pub(super) fn replace_driver(&self, is_server: bool) -> mpsc::Receiver<ProposalRequest> {
        let (proposals, receiver) = mpsc::channel(PROPOSAL_QUEUE_CAPACITY);
        *self.driver.lock() = DriverLink { proposals, is_server };
        receiver
    }

    fn driver(&self) -> DriverLink {
        self.driver.lock().clone()
    }

    /// Proposes a command and waits until it is committed and applied, though not necessarily on this node.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(&self, command: Command) -> Result<Reply, ProposeError> {
        let id = self.new_proposal_id().await?;
        self.propose_with_id(id, command).await
    }

    /// Creates an idempotency key for a command that may have to be proposed more than once. Waits until this node has
    /// the replicated state.
    ///
    /// # Errors
    /// [`ProposeError::NoQuorum`] and [`ProposeError::RaftStopped`].
    pub async fn new_proposal_id(&self) -> Result<ProposalId, ProposeError> {
        let mut state = self.state();
        let initialized = state.wait_for(|state| state.applied() > 0);
        let Ok(state) = timeout(PROPOSE_TIMEOUT, initialized).await else {
            let reason = "this node has not received the replicated state from any of them yet";
            return Err(ProposeError::NoQuorum(reason.into()));
        };
        let applied = state.map_err(|_| driver_gone_error())?.applied();
        Ok(ProposalId::new(applied))
    }

    /// Proposes a command with an idempotency key. However often this is called, the command is applied once.
    ///
    /// The storage format is raised first if the command needs that. It is also raised as far as possible before a
    /// job is submitted, so that the job is accounted for.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose_with_id(&self, id: ProposalId, command: Command) -> Result<Reply, ProposeError> {
        if self.format() < StorageFormat::NEWEST {
            self.require_format(command.required_format()).await?;
            if matches!(command, Command::Queue(queue::Command::Submit(_))) {
                for format in [StorageFormat::V2, StorageFormat::V3, StorageFormat::V4] {
                    match self.require_format(format).await {
                        Ok(()) => {}
                        Err(ProposeError::Refused(_)) => break,
                        Err(error) => return Err(error),
                    }
                }
            }
        }
        self.send_to_driver(id, command).await
    }

    /// Raises the storage format to `format` if this node is a Raft server. Any other node only checks that it will not
    /// send a proposal to a server that cannot decode it.
    pub(super) async fn require_format(&self, format: StorageFormat) -> Result<(), ProposeError> {
        if format <= self.format() {
            return Ok(());
        }
        // This waits until the members are known.
        let id = self.new_proposal_id().await?;
        let state = self.state.borrow().clone();
        if format <= state.format() {
            return Ok(());
        }
        if !self.driver().is_server {
            return Ok(self.node_formats.check_none_outdated(format, &state.membership)?);
        }
        let raise = self.node_formats.raise_to(format, &state.membership)?;
        self.send_to_driver(id, Command::RaiseFormat(raise)).await.map(drop)
    }

    async fn send_to_driver(&self, id: ProposalId, command: Command) -> Result<Reply, ProposeError> {
        let (reply, outcome) = oneshot::channel();
        let proposal_request = ProposalRequest { proposal: Proposal { request: id, command }, reply };
        let exchange = async {
            let proposals = self.driver().proposals;
            proposals.send(proposal_request).await.map_err(|_| driver_gone_error())?;
            // A sender would keep a replaced driver running.
            drop(proposals);
            outcome.await.map_err(|_| driver_gone_error())?
        };
        // Wait a little longer than the driver, which can report a more precise reason.
        match timeout(PROPOSE_TIMEOUT + Duration::from_secs(1), exchange).await {
            Ok(result) => Ok(result??),
            Err(_) => Err(ProposeError::NoQuorum("this node's Raft driver is too busy".into())),
        }
    }

    /// Like [`ClusterHandle::propose_with_id`], and also waits until this node has applied the command, so that later
    /// local reads see it.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose_and_wait_applied(
        &self,
        id: ProposalId,
        command: Command,
    ) -> Result<Reply, ProposeError> {
        let result = self.propose_with_id(id, command).await;
        let is_committed = match &result {
            Ok(_) => true,
            Err(ProposeError::Refused(refused)) => !matches!(
                refused,
                Refused::NotAllowed
                    | Refused::RetriedTooLate
                    | Refused::OutdatedNodes { .. }
                    | Refused::FormatNotInForce(_)
            ),
            Err(_) => false,
        };
        if is_committed {
            let mut state = self.state();
            // A snapshot can be so far ahead that it has forgotten the outcome.
            let applied =
                state.wait_for(|state| state.outcome(&id).is_some() || id.is_expired_at(state.applied()));
            if !matches!(timeout(APPLY_TIMEOUT, applied).await, Ok(Ok(_))) {
                return Err(ProposeError::NotApplied(result.ok()));
            }
        }
        result
    }

    /// Waits until this node has applied everything that was committed before the call, by committing a `harmless`
    /// command after it.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn read_barrier(&self, harmless: Command) -> Result<(), ProposeError> {
        let id = self.new_proposal_id().await?;
        self.propose_and_wait_applied(id, harmless).await.map(drop)
    }

    /// Returns the storage format in force, according to this node's copy of the replicated state. It never decreases.
    #[must_use]
    pub fn format(&self) -> StorageFormat {
        self.state.borrow().format()
    }

    /// Returns the map in which the agent records the storage formats that the nodes support.
    #[must_use]
    pub fn node_formats(&self) -> &NodeFormats {
        &self.node_formats
    }

    /// Returns a receiver for this node's latest copy of the replicated state.
    #[must_use]
    pub fn state(&self) -> watch::Receiver<Arc<State>> {
        self.state.clone()
    }
}

/// How long a proposal waits for a quorum. It is longer than a leader election.
pub const PROPOSE_TIMEOUT: Duration = Duration::from_secs(6);

/// How long a committed proposal may take to reach this node. A node that follows a silent server needs about six
/// seconds to give up on it, and the next one may be silent too.
const APPLY_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum size of an encoded command. The log is not meant for bulk data.
pub const COMMAND_BYTES_MAX: usize = 512 * 1024;

/// Capacity of the driver's proposal queue. Further proposers wait.
const PROPOSAL_QUEUE_CAPACITY: usize = 256;

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;
    use crate::drain;
    use crate::request::DEDUP_WINDOW_ENTRIES;
    use crate::simulation::node_id;

    /// Returns whether a committed proposal stops waiting after `advance` has changed this node's state.
    fn wait_ends_after(advance: impl FnOnce(&mut State, Proposal)) -> bool {
        let mut state = State::bootstrap(Vec::new(), Vec::new());
        let (handle, mut driver) = ClusterHandle::new(state.clone());
        let command = Command::Drain(drain::Command::Stop { node: node_id(1) });
        let mut waiting = pin!(handle.propose_and_wait_applied(ProposalId::new(state.applied()), command));
        let mut poll = || waiting.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(poll().is_pending());
        let ProposalRequest { proposal, reply } = driver.proposals.try_recv().unwrap();
        reply.send(Ok(Ok(Reply::Done))).unwrap();
        assert!(poll().is_pending());
        advance(&mut state, proposal);
        publish_state(&driver.state, &state);
        poll().map(|result| assert_eq!(result, Ok(Reply::Done))).is_ready()
    }

    #[tokio::test]
    async fn a_proposal_waits_until_this_node_has_applied_it() {
        assert!(!wait_ends_after(|state, _| state.set_applied_index(1 + DEDUP_WINDOW_ENTRIES)));
        assert!(wait_ends_after(|state, proposal| drop(state.apply(2, proposal))));
    }

    #[tokio::test]
    async fn a_snapshot_that_has_forgotten_the_outcome_ends_the_wait() {
        assert!(wait_ends_after(|state, _| state.set_applied_index(2 + DEDUP_WINDOW_ENTRIES)));
    }
}
