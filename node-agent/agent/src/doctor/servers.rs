//! Checks that the cluster keeps its quorum when a Raft server fails.

use cluster::raft::voter_count;
use itertools::Itertools;
use protocol::view::{Node, NodeState};

use super::Check;

/// Returns the check of the Raft servers among `nodes`, or `None` if the agent does not report them.
#[must_use]
pub fn servers_check(nodes: &[Node]) -> Option<Check> {
    let servers = nodes.iter().filter(|node| node.server == Some(true));
    let servers = servers.map(|node| (node.name.as_str(), node.state == NodeState::Ok)).collect_vec();
    (!servers.is_empty()).then(|| check(&servers, nodes.len()))
}

/// `servers` has the name of each server, and whether it is reachable.
fn check(servers: &[(&str, bool)], nodes: usize) -> Check {
    let names = servers.iter().map(|(name, _)| name).sorted().join(", ");
    let down = servers.iter().filter(|(_, is_up)| !is_up).map(|(name, _)| name).sorted().join(", ");
    let voters = voter_count(servers.len());
    if voters == 1 {
        let fix = match nodes {
            ..3 => {
                "join three machines, and make sure that all are servers: homing nodes, homing node promote NAME"
            }
            _ => "on a Raft server, promote nodes until there are three servers: homing node promote NAME",
        };
        let detail = format!("{names}: a single server votes, and no job can be submitted while it is down");
        return Check::note(NAME, detail, fix);
    }
    if !down.is_empty() {
        let fix = "start their agents, or replace them: homing node promote NAME, homing node demote NAME";
        return Check::note(NAME, format!("{names}; not reachable: {down}"), fix);
    }
    Check::ok(NAME, format!("{names}: {} may fail", voters / 2))
}

const NAME: &str = "raft servers";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::CheckStatus;

    #[test]
    fn only_three_reachable_servers_pass() {
        let all = [("alpha", true), ("bravo", true), ("charlie", true)];
        let states = [1, 2, 3].map(|count| check(&all[..count], 3).state);
        assert_eq!(states, [CheckStatus::Note, CheckStatus::Note, CheckStatus::Ok]);
        let degraded = check(&[all[0], all[1], ("charlie", false)], 3);
        assert_eq!(degraded.state, CheckStatus::Note);
        assert!(degraded.detail.ends_with("not reachable: charlie"), "{degraded:?}");
    }
}
