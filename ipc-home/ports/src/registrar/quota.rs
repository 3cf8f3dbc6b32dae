//! Port quotas: selects which entries are listed when there are too many.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::path::Path;

use machine::accounts::user_name;

use super::tree::{FILES_MAX, PortTree};
use crate::names::{Name, PORTS_MAX};

/// A directory entry that may become a port.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) name: Name,
    /// The user whose quota the entry counts against.
    pub(super) uid: u32,
    /// Whether the entry was in the previous listing.
    pub(super) is_listed: bool,
    /// Inode number, used as the age: a tmpfs numbers its inodes in order of creation.
    pub(super) inode: u64,
}

/// An exceeded limit that keeps ports from being listed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LimitExceeded {
    /// This directory has too many sockets, FIFOs and links.
    Ports(Name),
    /// This directory has too many files of any kind.
    Files(Name),
    /// The node has too many ports, and this user is among those who have the most.
    Node(u32),
    /// Following the links of this user takes too long.
    Stalled(u32),
}

impl fmt::Display for LimitExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LimitExceeded::Ports(directory) => {
                write!(f, "the limit of {DIRECTORY_PORTS_MAX} ports in {directory}/ is reached")
            }
            LimitExceeded::Files(directory) => {
                write!(f, "the limit of {FILES_MAX} files in {directory}/ is reached")
            }
            LimitExceeded::Node(uid) => write!(
                f,
                "the node's limit of {PORTS_MAX} ports is reached, and {} is among those who have the most",
                user_name(*uid)
            ),
            LimitExceeded::Stalled(uid) => write!(
                f,
                "the ports of {} that are links are not updated: one leads to a file system that does not answer",
                user_name(*uid)
            ),
        }
    }
}

impl std::error::Error for LimitExceeded {}

/// Checks that a newly created port is within the limits of its directory. `node_dir` is this node's ports directory.
///
/// # Errors
/// Returns the limit that is exceeded.
pub fn check_limits(node_dir: &Path, port: &Name) -> Result<(), LimitExceeded> {
    let directory = port.first_component();
    let Ok(walk) = PortTree::open(node_dir).map(|tree| tree.walk(&directory, None)) else { return Ok(()) };
    if walk.is_truncated {
        return Err(LimitExceeded::Files(directory));
    }
    if walk.entries.len() > DIRECTORY_PORTS_MAX { Err(LimitExceeded::Ports(directory)) } else { Ok(()) }
}

/// Truncates the candidates of one directory to its limit. Returns whether any were dropped.
pub(super) fn limit_directory(candidates: &mut Vec<Candidate>) -> bool {
    !truncate_fairly(candidates, DIRECTORY_PORTS_MAX).is_empty()
}

/// Truncates the candidates of the whole node to its limit. Returns the users who lose some.
pub(super) fn limit_node(candidates: &mut Vec<Candidate>) -> BTreeSet<u32> {
    truncate_fairly(candidates, PORTS_MAX)
}

/// Keeps up to `limit` candidates, round-robin by user, so users with the most lose first. For each user, already
/// listed ports have priority, then the oldest. Returns the users who lose some.
fn truncate_fairly(candidates: &mut Vec<Candidate>, limit: usize) -> BTreeSet<u32> {
    candidates.sort_by_key(|candidate| (!candidate.is_listed, candidate.inode));
    let mut counts: HashMap<u32, usize> = HashMap::new();
    let rank = |candidate: Candidate| {
        (*counts.entry(candidate.uid).and_modify(|count| *count += 1).or_default(), candidate)
    };
    let mut ranked: Vec<_> = candidates.drain(..).map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    candidates.extend(ranked.into_iter().map(|(_, candidate)| candidate));
    candidates.drain(limit.min(candidates.len())..).map(|candidate| candidate.uid).collect()
}

/// Maximum number of ports below one user or service directory.
const DIRECTORY_PORTS_MAX: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates(uid: u32, count: u64) -> Vec<Candidate> {
        let name = |inode| Name::try_from(format!("uid{uid}/{inode}")).unwrap();
        (0..count).map(|inode| Candidate { name: name(inode), uid, is_listed: false, inode }).collect()
    }

    #[test]
    fn a_directory_has_at_most_512_ports() {
        assert!(!limit_directory(&mut candidates(7, 512)));
        let mut all = candidates(7, 513);
        assert!(limit_directory(&mut all));
        assert!(all.iter().map(|candidate| candidate.inode).eq(0..512));
    }

    #[test]
    fn a_node_has_at_most_4096_ports() {
        let mut all: Vec<_> = (1..=8).flat_map(|uid| candidates(uid, 512)).collect();
        assert!(limit_node(&mut all).is_empty());
        all.extend(candidates(9, 1));
        let losers = limit_node(&mut all);
        assert!(all.len() == 4096 && losers.len() == 1 && !losers.contains(&9), "{losers:?}");
    }
}
