//! This node's identity and addresses, and the agent's place on its machine: service and self-test.

use machine::config::NodeDirs;
use protocol::api::AgentSettings;
use protocol::peer::{Member, NodeBoot};

use crate::identity::MachineIdentity;
use addresses::AddressState;
use cloned::CloneSuspicion;

pub(super) mod addresses;
pub(super) mod cloned;
pub mod hardening;
pub mod self_test;
pub mod service;

/// The local node's description of itself.
#[derive(Debug)]
pub(super) struct LocalNode {
    pub(super) cluster_name: String,
    /// This node's ID, name and address, as other members know them.
    pub(super) me: Member,
    pub(super) dirs: NodeDirs,
    /// The flags that the agent runs with.
    pub(super) settings: AgentSettings,
    /// The users who may reclaim this machine.
    pub(super) owner_uids: Vec<u32>,
    /// Boot and network namespace in which the agent runs.
    pub(super) machine: NodeBoot,
    /// Description of this machine that is sent to peers for clone detection.
    pub(super) machine_identity: MachineIdentity,
    /// The addresses on which the node listens and that it advertises.
    pub(super) addresses: AddressState,
    /// Whether this machine is suspected to be a clone of another.
    pub(super) clone_suspicion: CloneSuspicion,
}
