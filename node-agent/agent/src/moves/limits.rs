//! Checks a family against a node's [limits](NodeLimits) before the node is asked to accept it.

use std::path::Path;

use protocol::control::{KernelRequirements, ResourceNeeds};
use transport::endpoint::Connection;
use transport::version::FAMILY_PROTOCOL_VERSION;
use transport::{Capabilities, NodeId};

use crate::mover::Refusal;
use crate::mover::limits::{NodeLimits, kernel_has_large_rseq};
use crate::peers::{Peers, capabilities};
use crate::warden_client;

/// Returns the kernel limits and warden version that a node advertised when it connected.
pub(crate) fn cached_limits(peers: &Peers, id: NodeId) -> NodeLimits {
    peers.get(id).map_or_else(NodeLimits::default, |peer| NodeLimits::from_capabilities(&peer.capabilities))
}

/// Returns whether a node starts wardens of this build's version, or `None` if its capabilities have not arrived yet.
pub(crate) fn runs_current_version(peers: &Peers, id: NodeId) -> Option<bool> {
    peers.get(id).filter(|peer| peer.capabilities != Capabilities::default())?;
    Some(cached_limits(peers, id).warden_protocol_version == Some(FAMILY_PROTOCOL_VERSION))
}

/// Asks the home warden on `socket` for its family's highest thread ID and rseq size, unless none of `nodes` limits
/// them.
pub(crate) async fn fetch_requirements(socket: &Path, nodes: &[NodeLimits]) -> KernelRequirements {
    if !nodes.iter().any(|limits| limits.limits_pids_or_rseq()) {
        return KernelRequirements::default();
    }
    let with_rseq = nodes.iter().any(|limits| limits.has_fixed_rseq_size) && kernel_has_large_rseq();
    warden_client::fetch_requirements(socket, with_rseq).await
}

/// Returns the reasons why a node cannot host a family. Before refusing, it refetches the limits, which may have been
/// raised.
pub(crate) async fn hosting_refusals(
    connection: &Connection,
    cached: NodeLimits,
    needs: &ResourceNeeds,
    requirements: KernelRequirements,
) -> Vec<Refusal> {
    if cached.check(needs, requirements).is_empty() {
        return Vec::new();
    }
    let current = capabilities::fetch(connection).await;
    // A lost connection says nothing about the node's version. The request that follows reports it.
    if connection.close_reason().is_some() {
        return Vec::new();
    }
    NodeLimits::from_capabilities(&current).check(needs, requirements)
}
