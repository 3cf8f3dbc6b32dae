//! The replicated state, and the closed set of commands that change it.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use transport::NodeId;
use transport::wire::{WireError, stored};

use super::drain::{self, DrainingNodes};
use super::format::{Raise, StorageFormat};
use super::membership::{self, Membership, Node, Role, Token};
use super::request::{Proposal, ProposalId, RecentOutcomes};
use crate::queue::{self, Queue};

/// The replicated state: the result of the first [`State::applied`] entries of the Raft log, identical on every node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The cluster's members and join tokens.
    pub membership: Membership,
    /// The nodes that are being drained.
    pub drains: DrainingNodes,
    /// The job queue.
    pub queue: Queue,
    /// Index of the last Raft log entry that was applied.
    applied: u64,
    /// Outcomes of the latest proposals, by which retries are deduplicated.
    recent: RecentOutcomes,
}

/// A change to the replicated state, with one variant per module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// A change to the membership.
    Membership(membership::Command),
    /// The start or end of a drain.
    Drain(drain::Command),
    /// A change to the job queue.
    Queue(queue::Command),
    /// The switch to a later storage format.
    RaiseFormat(Raise),
}

/// Result of a successful command. Keep it small: it is stored for deduplication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The command succeeded and returns no data.
    Done,
    /// Result of a job queue command.
    Queue(queue::Reply),
}

/// Reason why a command was rejected without changing the state.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum Refused {
    /// A membership command was rejected.
    #[error(transparent)]
    Membership(membership::Refused),
    /// A job queue command was rejected.
    #[error(transparent)]
    Queue(queue::Refused),
    /// The proposer is not a Raft server, and the command does not concern the proposer itself.
    #[error("only a Raft server may make this change; other nodes may only change their own state")]
    NotAllowed,
    /// The command reached the log too late to determine whether an earlier copy of it was applied.
    #[error("the command was retried too late to determine whether it had already been applied")]
    #[serde(rename = "Late")]
    RetriedTooLate,
    /// The command needs a storage format that some members do not support, or are not known to.
    #[error(
        "this needs storage format {format}, but these nodes run an older version of homing or have not been \
         reachable: {}",
        .nodes.join(", ")
    )]
    OutdatedNodes {
        /// The format that the command needs.
        format: StorageFormat,
        /// Names of the nodes.
        nodes: Vec<String>,
    },
    /// The command reached the log before the storage format that it needs was in force.
    #[error("this needs storage format {0}, which the cluster does not use yet")]
    FormatNotInForce(StorageFormat),
}

/// Result of applying a command to the replicated state.
pub type Outcome = Result<Reply, Refused>;

impl State {
    /// Returns the initial state of a cluster with the given nodes (including its servers) and join tokens.
    #[must_use]
    pub fn bootstrap(nodes: Vec<(NodeId, Node)>, tokens: Vec<Token>) -> State {
        let mut state = State::default();
        let command = Command::Membership(membership::Command::Bootstrap { nodes, tokens });
        state.start_at_format(command.required_format());
        let first_proposal = Proposal { request: ProposalId::from_number(0, 0), command };
        // The first command cannot be rejected, because there are no nodes yet.
        let _ = state.apply(1, first_proposal);
        state
    }

    /// Makes joining nodes Raft servers until there are `wanted`. It is only for an initial state, before it is stored.
    #[must_use]
    pub fn with_servers_wanted(mut self, wanted: u8) -> State {
        if wanted > 1 {
            self.start_at_format(StorageFormat::V2);
            self.membership.set_servers_wanted(wanted);
        }
        self
    }

    /// Starts a new cluster at `format`, unless it already needs a later one. It is only for an initial state.
    #[must_use]
    pub fn with_format(mut self, format: StorageFormat) -> State {
        self.start_at_format(format);
        self
    }

    fn start_at_format(&mut self, format: StorageFormat) {
        if format > self.format() {
            let raise = Raise { format, supported_by: std::collections::BTreeSet::new() };
            // The members are checked before a raise is executed, which itself cannot fail.
            let _ = self.execute_command(Command::RaiseFormat(raise));
        }
    }

    /// Returns the index of the last applied log entry.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns the storage format in force.
    #[must_use]
    pub fn format(&self) -> StorageFormat {
        self.membership.format()
    }

    /// Encodes the state for a snapshot, in the format in force.
    ///
    /// # Errors
    /// Fails if the state is too large.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        stored::encode_large(self, self.format())
    }

    /// Applies the log entry at `index`. A duplicate proposal changes nothing and returns the original result.
    ///
    /// # Errors
    /// Returns the reason if the command is rejected; the state is then unchanged.
    pub fn apply(&mut self, index: u64, Proposal { request, command }: Proposal) -> Outcome {
        self.set_applied_index(index);
        if let Some(outcome) = self.outcome(&request) {
            return outcome;
        }
        if request.is_expired_at(index) {
            return Err(Refused::RetriedTooLate);
        }
        // Such a refusal is not remembered, because a snapshot in format 1 cannot contain it.
        self.check_format(&command)?;
        let outcome = self.execute_command(command);
        self.recent.insert(index, request, outcome.clone());
        outcome
    }

    /// Marks a log entry that contains no command as applied.
    pub fn set_applied_index(&mut self, index: u64) {
        assert!(index > self.applied, "entry {index} applied out of order, after entry {}", self.applied);
        self.applied = index;
    }

    /// Returns whether node `from` may propose `command`. Servers may propose anything, other nodes only commands about
    /// themselves.
    #[must_use]
    pub fn may_propose(&self, from: NodeId, command: &Command) -> bool {
        let Some(node) = self.membership.nodes().get(&from) else {
            // A node that is no longer a member may still request its own removal.
            return matches!(command, Command::Membership(membership::Command::Remove { id }) if *id == from);
        };
        node.role == Role::Server
            || match command {
                Command::Membership(
                    membership::Command::SetAddress { id, .. }
                    | membership::Command::Remove { id }
                    | membership::Command::Retire { id }
                    | membership::Command::ConfirmDemotion { id }
                    | membership::Command::ConfirmRotationStep { id, .. },
                ) => *id == from,
                Command::Membership(_) | Command::RaiseFormat(_) => false,
                Command::Drain(drain::Command::Start { node, .. } | drain::Command::Stop { node }) => {
                    *node == from
                }
                Command::Queue(command) => self.queue.may_propose(from, &node.name, command),
            }
    }

    /// Returns the result of a proposal, if it is still within the deduplication window.
    #[must_use]
    pub fn outcome(&self, request: &ProposalId) -> Option<Outcome> {
        self.recent.get(request).cloned()
    }

    fn check_format(&self, command: &Command) -> Result<(), Refused> {
        if self.format() == StorageFormat::NEWEST {
            return Ok(());
        }
        match (command, command.required_format()) {
            // This includes a repeated raise, which the release whose newest format is in force accepts unchecked.
            (_, required) if required <= self.format() => Ok(()),
            (Command::RaiseFormat(raise), _) => raise.check(&self.membership),
            (_, required) => Err(Refused::FormatNotInForce(required)),
        }
    }

    fn execute_command(&mut self, command: Command) -> Outcome {
        match command {
            Command::Membership(command @ membership::Command::Remove { id }) => {
                let name = self.membership.nodes().get(&id).map(|node| node.name.clone());
                self.membership.apply(command).map_err(Refused::Membership)?;
                if let Some(name) = name {
                    self.queue.remember_node_name(id, name);
                }
                self.drains.apply(drain::Command::Stop { node: id });
                self.queue.mark_tasks_lost(id);
                self.queue.place_end_hooks(&self.membership);
            }
            Command::Membership(command) => self.membership.apply(command).map_err(Refused::Membership)?,
            Command::Drain(command) => self.drains.apply(command),
            Command::RaiseFormat(Raise { format, .. }) => {
                self.membership.raise_format(format);
                self.queue.raise_format(format);
            }
            // A leader keeps running briefly after its removal. If it took a task then, the task's result would never
            // be reported.
            Command::Queue(
                queue::Command::Claim { node, .. } | queue::Command::ClaimWithMemory { node, .. },
            ) if self.membership.removed().contains(&node) => {
                return Err(Refused::Membership(membership::Refused::UnknownNode));
            }
            Command::Queue(command) => {
                let reply = self.queue.apply(command);
                self.queue.place_end_hooks(&self.membership);
                return reply.map(Reply::Queue).map_err(Refused::Queue);
            }
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests;
