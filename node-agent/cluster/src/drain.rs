//! The nodes that are being drained. This is replicated state, so every node respects it and it survives restarts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use transport::NodeId;

/// The draining nodes, which accept no guests or jobs and migrate their processes away.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainingNodes(BTreeMap<NodeId, Drain>);

/// The start time and deadline of a node's drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// Time of the drain request, in seconds since the Unix epoch.
    pub since_unix_s: u64,
    /// Time by which the node should be empty, if the user set one.
    pub deadline_unix_s: Option<u64>,
    /// Whether the node suspends the tasks whose home it is. This needs storage format 3.
    #[serde(default, with = "transport::wire::added", skip_serializing_if = "crate::format::is_default")]
    pub suspends_jobs: bool,
}

/// A command that starts or stops a drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Starts draining a node.
    Start {
        /// The node to drain.
        node: NodeId,
        /// Start time and deadline.
        drain: Drain,
    },
    /// Stops draining a node. Has no effect if it is not being drained.
    Stop {
        /// The node to return to service.
        node: NodeId,
    },
}

impl DrainingNodes {
    /// Returns the drain of a node, if it is being drained.
    #[must_use]
    pub fn get(&self, node: NodeId) -> Option<&Drain> {
        self.0.get(&node)
    }

    /// Starts or stops the drain of one node.
    pub(super) fn apply(&mut self, command: Command) {
        match command {
            Command::Start { node, drain } => self.0.insert(node, drain),
            Command::Stop { node } => self.0.remove(&node),
        };
    }
}
