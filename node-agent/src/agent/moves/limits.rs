//! Checks a family against a node's [limits](Limits) before the node is asked to accept it.

use std::path::Path;

use transport::NodeId;
use transport::endpoint::Connection;
use wardens::control::{Needs, Requirements};

use crate::agent::nursery;
use crate::agent::peers::{Peers, facts};
use crate::mover::Refusal;
use crate::mover::limits::{Limits, has_large_rseq};

/// Returns the limits that a node published when it connected.
pub(in crate::agent) fn known(peers: &Peers, id: NodeId) -> Limits {
    peers.get(id).map_or_else(Limits::default, |peer| Limits::published(&peer.facts))
}

/// Asks the home warden on `socket` for its family's requirements, unless none of `nodes` restricts them.
pub(in crate::agent) async fn requirements(socket: &Path, nodes: &[Limits]) -> Requirements {
    if !nodes.iter().any(|limits| limits.restrict_kernel()) {
        return Requirements::default();
    }
    let with_rseq = nodes.iter().any(|limits| limits.has_fixed_rseq) && has_large_rseq();
    nursery::requirements(socket, with_rseq).await
}

/// Returns the reasons why a node cannot host a family. Before refusing, it refetches the limits, which may have been
/// raised.
pub(in crate::agent) async fn check(
    connection: &Connection,
    known: Limits,
    needs: &Needs,
    requirements: Requirements,
) -> Vec<Refusal> {
    if known.check(needs, requirements).is_empty() {
        return Vec::new();
    }
    Limits::published(&facts::ask(connection).await).check(needs, requirements)
}
