//! Raft status of a server, and the leader's maintenance of the voter configuration.

use std::collections::{BTreeMap, BTreeSet};

use raft::{ProgressState, StateRole};

use super::RaftCore;
use super::convert::changes_to_raft;
use super::plan::{ConfigStep, LeaderView, next_config_step};
use crate::membership::raft_id;
use crate::raft_types::VoterConfig;

/// Raft status of one server.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ServerStatus {
    /// Raft ID of this server.
    pub id: u64,
    /// `leader`, `follower`, `candidate`, or `learner` for a non-voting server.
    pub role: String,
    /// Raft ID of the leader, or 0 if no leader is known.
    pub leader: u64,
    /// Current Raft term.
    pub term: u64,
    /// Index of the last committed entry.
    pub commit: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Index of the first entry that has not been compacted away.
    pub first: u64,
    /// Current voters and learners.
    pub conf: VoterConfig,
    /// Last log index replicated to each server. Empty unless this server is the leader.
    pub matched: BTreeMap<u64, u64>,
    /// This server and those from which it has recently received a message. Complete only on the leader.
    pub alive: BTreeSet<u64>,
}

impl RaftCore {
    /// Takes one step towards making the voters match the replicated membership. Only the leader calls this.
    pub(super) fn reconfigure_voters(&mut self) {
        let changes = match next_config_step(&self.leader_view()) {
            None => return,
            Some(ConfigStep::TransferLeadership(successor)) => return self.node.transfer_leader(successor),
            // An empty change ends the joint configuration.
            Some(ConfigStep::LeaveJointConsensus) => Vec::new(),
            Some(ConfigStep::ChangeRoles(changes)) => changes,
        };
        if let Err(error) = self.node.propose_conf_change(Vec::new(), changes_to_raft(&changes)) {
            tracing::debug!("Raft configuration change postponed: {error}");
        }
    }

    fn leader_view(&self) -> LeaderView {
        let ServerStatus { id: leader, conf, alive, .. } = self.status();
        let servers = self.state.membership.servers().map(|(id, _)| raft_id(id)).collect();
        let last = self.node.store().last_stored_index();
        let caught_up = self.node.raft.prs().iter().filter(|(id, progress)| {
            let is_caught_up = progress.matched + CAUGHT_UP_LAG_ENTRIES >= last;
            **id == leader || (is_caught_up && progress.state == ProgressState::Replicate)
        });
        LeaderView { leader, conf, servers, caught_up: caught_up.map(|(id, _)| *id).collect(), alive }
    }

    /// Returns the Raft status of this server.
    #[must_use]
    pub fn status(&self) -> ServerStatus {
        let raft = &self.node.raft;
        let role = match raft.state {
            StateRole::Leader => "leader",
            StateRole::Candidate | StateRole::PreCandidate => "candidate",
            StateRole::Follower if self.conf.voters.contains(&raft.id) => "follower",
            StateRole::Follower => "learner",
        };
        let is_leader = self.is_leader();
        let matched = raft.prs().iter().filter(|_| is_leader).map(|(id, progress)| (*id, progress.matched));
        let recent = |tick: &u64| self.ticks - tick < VOTER_TIMEOUT_TICKS;
        let mut alive: BTreeSet<u64> =
            self.last_message_tick.iter().filter(|(_, tick)| recent(tick)).map(|(id, _)| *id).collect();
        alive.insert(raft.id);
        ServerStatus {
            id: raft.id,
            role: role.to_owned(),
            leader: raft.leader_id,
            term: raft.term,
            commit: raft.raft_log.committed,
            applied: self.state.applied(),
            first: self.node.store().compacted_index() + 1,
            conf: self.conf.clone(),
            matched: matched.collect(),
            alive,
        }
    }
}

/// Ticks of silence after which a voter is replaced by a learner (30 seconds).
const VOTER_TIMEOUT_TICKS: u64 = 300;

/// Maximum number of entries by which a learner may lag and still be promoted to voter.
pub const CAUGHT_UP_LAG_ENTRIES: u64 = 100;
