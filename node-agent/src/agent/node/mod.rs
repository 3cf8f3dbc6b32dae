//! This node's identity and addresses.

use machine::config::Dirs;

use crate::agent::identity::Presence;
use crate::agent::protocol::Machine;
use crate::members::Member;
use copied::Copied;
use reach::Reach;

pub(super) mod copied;
pub(super) mod reach;

/// The local node's description of itself.
#[derive(Debug)]
pub(super) struct Node {
    /// Name of the cluster.
    pub(super) cluster: String,
    /// This node's ID, name and address, as other members know them.
    pub(super) me: Member,
    /// The node's state and runtime directories.
    pub(super) dirs: Dirs,
    /// Boot and network namespace in which the agent runs.
    pub(super) machine: Machine,
    /// Description of this machine that is sent to peers for clone detection.
    pub(super) presence: Presence,
    /// The addresses on which the node listens and that it advertises.
    pub(super) reach: Reach,
    /// Whether this machine is suspected to be a clone of another.
    pub(super) copied: Copied,
}
