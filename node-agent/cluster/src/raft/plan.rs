//! Plans the configuration changes that make the Raft voters match the servers in the replicated membership. Pure
//! logic.

use std::collections::BTreeSet;

use crate::raft_types::VoterConfig;

/// The leader's view of the Raft servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LeaderView {
    /// Raft ID of the leader.
    pub(super) leader: u64,
    /// Current voters and learners.
    pub(super) conf: VoterConfig,
    /// Raft IDs of the members that have the server role.
    pub(super) servers: BTreeSet<u64>,
    /// Servers that have replicated nearly all of the log.
    pub(super) caught_up: BTreeSet<u64>,
    /// Servers from which a message was received recently.
    pub(super) alive: BTreeSet<u64>,
}

/// The Raft leader's next change to the voter configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ConfigStep {
    /// Leave the current joint configuration.
    LeaveJointConsensus,
    /// Change the Raft roles of these servers atomically.
    ChangeRoles(Vec<RoleChange>),
    /// Transfer leadership to this server.
    TransferLeadership(u64),
}

/// A change to the Raft role of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RoleChange {
    /// Make the server a voter.
    Voter(u64),
    /// Make the server a non-voting learner.
    Learner(u64),
    /// Remove the server from the configuration.
    Remove(u64),
}

/// Returns the next reconfiguration step, or `None` if the configuration is as it should be.
///
/// One, three or five servers vote, as many as are available: an even number would tolerate no more failures and make
/// each commit more expensive. A new server starts as a learner and becomes a voter once it has caught up. A voter that
/// has been silent for a long time is replaced by a learner.
pub(super) fn next_config_step(view: &LeaderView) -> Option<ConfigStep> {
    let LeaderView { leader, conf, servers, caught_up, alive } = view;
    if !conf.voters_outgoing.is_empty() {
        // The leader that entered the joint configuration may be gone, and the raft crate then never leaves it.
        return Some(ConfigStep::LeaveJointConsensus);
    }
    if let Some(newcomer) = servers.iter().find(|server| !conf.contains(**server)) {
        return Some(ConfigStep::ChangeRoles(vec![RoleChange::Learner(*newcomer)]));
    }
    let rank = |id: &u64| match (conf.voters.contains(id), alive.contains(id)) {
        _ if id == leader => 0,
        (true, true) => 1,
        (false, true) => 2,
        (true, false) => 3,
        (false, false) => 4,
    };
    let is_eligible =
        |id: &u64| id == leader || conf.voters.contains(id) || (caught_up.contains(id) && alive.contains(id));
    let mut candidates: Vec<u64> = servers.iter().copied().filter(is_eligible).collect();
    candidates.sort_by_key(|id| (rank(id), !caught_up.contains(id), *id));
    if candidates.is_empty() {
        return None;
    }
    let voter_count = voter_count(candidates.len());
    let chosen: BTreeSet<u64> = candidates.into_iter().take(voter_count).collect();
    let successor =
        chosen.iter().find(|id| conf.voters.contains(id) && caught_up.contains(id) && alive.contains(id));
    let leader_retires = !chosen.contains(leader);
    if leader_retires && let Some(successor) = successor {
        return Some(ConfigStep::TransferLeadership(*successor));
    }
    let is_removed = |id: &&u64| !servers.contains(id);
    let mut changes: Vec<RoleChange> = Vec::new();
    changes.extend(chosen.iter().filter(|id| !conf.voters.contains(id)).map(|id| RoleChange::Voter(*id)));
    // The leader stays a voter until leadership is transferred: once it has applied its own removal, it cannot announce
    // the commit.
    let retired = conf.voters.iter().filter(|id| !chosen.contains(id) && (!leader_retires || *id != leader));
    let demote = |id: &u64| if is_removed(&id) { RoleChange::Remove(*id) } else { RoleChange::Learner(*id) };
    changes.extend(retired.map(demote));
    changes.extend(conf.learners.iter().filter(is_removed).map(|id| RoleChange::Remove(*id)));
    (!changes.is_empty()).then_some(ConfigStep::ChangeRoles(changes))
}

/// Returns how many of this number of servers vote.
#[must_use]
pub fn voter_count(servers: usize) -> usize {
    match servers {
        0 => 0,
        1 | 2 => 1,
        3 | 4 => 3,
        _ => VOTERS_MAX,
    }
}

/// Maximum number of voters. More would make each commit slower and hardly safer.
const VOTERS_MAX: usize = 5;

#[cfg(test)]
mod tests {
    use super::*;

    fn check(
        voters: &[u64],
        learners: &[u64],
        servers: &[u64],
        lagging: &[u64],
        dead: &[u64],
        expected: Option<ConfigStep>,
    ) {
        let conf =
            VoterConfig { voters: voters.to_vec(), learners: learners.to_vec(), ..VoterConfig::default() };
        let all = || voters.iter().chain(learners).copied();
        let view = LeaderView {
            leader: voters[0],
            conf,
            servers: servers.iter().copied().collect(),
            caught_up: all().filter(|id| !lagging.contains(id)).collect(),
            alive: all().filter(|id| !dead.contains(id)).collect(),
        };
        assert_eq!(next_config_step(&view), expected, "{view:?}");
    }

    fn change(changes: &[RoleChange]) -> Option<ConfigStep> {
        Some(ConfigStep::ChangeRoles(changes.to_vec()))
    }

    #[test]
    fn new_servers_start_as_learners_and_voter_count_stays_odd() {
        use RoleChange::{Learner, Voter};
        check(&[1], &[], &[1], &[], &[], None);
        check(&[1], &[], &[1, 2], &[], &[], change(&[Learner(2)]));
        check(&[1], &[2], &[1, 2], &[], &[], None);
        check(&[1], &[2, 3], &[1, 2, 3], &[3], &[], None);
        check(&[1], &[2, 3], &[1, 2, 3], &[], &[], change(&[Voter(2), Voter(3)]));
        check(&[1, 2, 3], &[4], &[1, 2, 3, 4], &[], &[], None);
        check(&[1, 2, 3], &[4, 5], &[1, 2, 3, 4, 5], &[], &[], change(&[Voter(4), Voter(5)]));
        check(&[1, 2, 3, 4, 5], &[6], &[1, 2, 3, 4, 5, 6], &[], &[], None);
    }

    #[test]
    fn dead_voter_is_replaced_by_a_learner() {
        use RoleChange::{Learner, Remove, Voter};
        check(&[1, 2, 3], &[4], &[1, 2, 3, 4], &[], &[3], change(&[Voter(4), Learner(3)]));
        check(&[1, 2, 3], &[4], &[1, 2, 3, 4], &[4], &[3], None);
        check(&[1, 2, 3], &[], &[1, 2, 3], &[], &[3], None);
        check(&[1, 2, 3], &[4], &[1, 2, 4], &[], &[3], change(&[Voter(4), Remove(3)]));
    }

    #[test]
    fn two_servers_have_a_single_voter() {
        use RoleChange::{Learner, Remove};
        check(&[1, 2, 3], &[], &[1, 2], &[], &[], change(&[Learner(2), Remove(3)]));
        check(&[1, 2, 3], &[4, 5], &[1, 2, 3, 4], &[], &[], change(&[Remove(5)]));
    }

    #[test]
    fn removed_leader_transfers_leadership() {
        check(&[1, 2, 3], &[], &[2, 3], &[], &[], Some(ConfigStep::TransferLeadership(2)));
        check(&[1], &[2], &[2], &[], &[], change(&[RoleChange::Voter(2)]));
    }

    #[test]
    fn joint_configuration_is_left_first() {
        let conf = VoterConfig { voters: vec![1, 2, 3], voters_outgoing: vec![1], ..VoterConfig::default() };
        let all: BTreeSet<u64> = [1, 2, 3, 4].into();
        let view = LeaderView { leader: 1, conf, servers: all.clone(), caught_up: all.clone(), alive: all };
        assert_eq!(next_config_step(&view), Some(ConfigStep::LeaveJointConsensus));
    }
}
