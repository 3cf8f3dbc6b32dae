//! Keeps a Raft server out of consensus once it has learnt of its removal, also after a restart.

use cluster::Participant;
use machine::config::{NodeDirs, read_json, write_json};
use serde::{Deserialize, Serialize};
use transport::NodeId;

use super::Consensus;
use crate::node::LocalNode;

#[derive(Serialize, Deserialize)]
struct Removal {
    /// A report can arrive while `homing leave` deletes the node's files, and must not apply to the machine's next node.
    node: NodeId,
    reporter: String,
}

impl Consensus {
    /// Handles a report of this node's removal. A plain node records nothing, because a restore can make it a member again.
    pub(crate) fn on_removal_reported(&self, reporter: String, node: &LocalNode) {
        if !self.participant.is_server() {
            return;
        }
        let is_first = self.participant.reporter_of_removal().is_none();
        if is_first {
            self.participant.withdraw(reporter.clone());
        }
        // If the disk is full, a later report tries again.
        if node.dirs.node_file().exists()
            && recorded_reporter(node.me.id, &node.dirs).is_none()
            && let Err(error) = write_json(&node.dirs.removal_file(), &Removal { node: node.me.id, reporter })
            && is_first
        {
            tracing::error!("cannot record this server's removal from the cluster: {error}");
        }
    }
}

/// Withdraws the server `me` if an earlier agent has learnt of its removal.
pub(crate) fn apply_recorded_removal(participant: &Participant, me: NodeId, dirs: &NodeDirs) {
    if let Some(reporter) = recorded_reporter(me, dirs) {
        participant.withdraw(reporter);
    }
}

fn recorded_reporter(me: NodeId, dirs: &NodeDirs) -> Option<String> {
    let removal = read_json::<Removal>(&dirs.removal_file()).ok().flatten()?;
    (removal.node == me).then_some(removal.reporter)
}
