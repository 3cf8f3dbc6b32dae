//! Limits on the number of ports: selects which ones are published when there are too many.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;

use machine::accounts::user_name;

use super::tree::{PortTree, WALK_FILES_MAX};
use crate::names::{PORTS_MAX, PortName};

/// A directory entry that may become a port.
#[derive(Clone, Debug)]
pub(super) struct PortCandidate {
    pub(super) name: PortName,
    /// The user whose quota the entry counts against.
    pub(super) uid: u32,
    /// Whether the entry was in the previously published port list.
    pub(super) is_published: bool,
    /// Inode number, which orders the candidates by age: a tmpfs numbers its inodes in order of creation.
    pub(super) inode: u64,
}

/// A limit that keeps some of this node's ports from being published to the other nodes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum LimitExceeded {
    #[error("the limit of {DIRECTORY_PORTS_MAX} ports in {0}/ is reached")]
    PortsInDirectory(PortName),
    #[error("the limit of {WALK_FILES_MAX} files in {0}/ is reached")]
    FilesInDirectory(PortName),
    #[error(
        "the node's limit of {PORTS_MAX} ports is reached, and {} is one of the users with the most ports",
        user_name(*.0)
    )]
    PortsOnNode(u32),
    #[error(
        "the symlinked ports of {} are not updated: one leads to a file system that does not respond",
        user_name(*.0)
    )]
    SymlinkTimeout(u32),
}

/// Checks that a newly created port is within the limits of its directory. `node_dir` is this node's ports directory.
///
/// # Errors
/// Returns the limit that is exceeded.
pub fn check_limits(node_dir: &Path, port: &PortName) -> Result<(), LimitExceeded> {
    let directory = port.first_component();
    let Ok(walk) = PortTree::open(node_dir).map(|tree| tree.walk(&directory, None)) else { return Ok(()) };
    if walk.is_truncated {
        return Err(LimitExceeded::FilesInDirectory(directory));
    }
    let is_within_limit = walk.entries.len() <= DIRECTORY_PORTS_MAX;
    if is_within_limit { Ok(()) } else { Err(LimitExceeded::PortsInDirectory(directory)) }
}

/// Keeps up to `limit` candidate ports, round-robin by user, so that the users with the most lose ports first. For each
/// user, already published ports have priority, then the oldest. Returns the users who lose some.
pub(super) fn truncate_fairly(candidates: &mut Vec<PortCandidate>, limit: usize) -> BTreeSet<u32> {
    candidates.sort_by_key(|candidate| (!candidate.is_published, candidate.inode));
    let mut counts: HashMap<u32, usize> = HashMap::new();
    let rank = |candidate: PortCandidate| {
        (*counts.entry(candidate.uid).and_modify(|count| *count += 1).or_default(), candidate)
    };
    let mut ranked: Vec<_> = candidates.drain(..).map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    candidates.extend(ranked.into_iter().map(|(_, candidate)| candidate));
    candidates.drain(limit.min(candidates.len())..).map(|candidate| candidate.uid).collect()
}

/// Maximum number of ports below one user or service directory.
pub(super) const DIRECTORY_PORTS_MAX: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates(uid: u32, count: u64) -> Vec<PortCandidate> {
        let name = |inode| PortName::try_from(format!("uid{uid}/{inode}")).unwrap();
        (0..count).map(|inode| PortCandidate { name: name(inode), uid, is_published: false, inode }).collect()
    }

    #[test]
    fn a_directory_has_at_most_512_ports() {
        assert!(truncate_fairly(&mut candidates(7, 512), DIRECTORY_PORTS_MAX).is_empty());
        let mut all = candidates(7, 513);
        assert!(!truncate_fairly(&mut all, DIRECTORY_PORTS_MAX).is_empty());
        assert!(all.iter().map(|candidate| candidate.inode).eq(0..512));
    }

    #[test]
    fn a_node_has_at_most_4096_ports() {
        let mut all: Vec<_> = (1..=8).flat_map(|uid| candidates(uid, 512)).collect();
        assert!(truncate_fairly(&mut all, PORTS_MAX).is_empty());
        all.extend(candidates(9, 1));
        let losers = truncate_fairly(&mut all, PORTS_MAX);
        assert!(all.len() == 4096 && losers.len() == 1 && !losers.contains(&9), "{losers:?}");
    }
}
