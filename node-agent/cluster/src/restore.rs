//! Turns the replicated state of a backup into the Raft log of a cluster with one server.
//!
//! Other nodes may have seen later states, and may still have Raft logs with later terms. The log therefore starts at
//! an index and a term that are derived from the time, and so exceed theirs, even after an earlier restore.

use std::path::Path;

use transport::NodeId;

use crate::State;
use crate::member::OpenLogError;
use crate::membership::{self, raft_id};
use crate::raft::first_batch;
use crate::request::{Proposal, ProposalId};
use crate::state::Command;
use crate::storage::LogStorage;

/// The state with which a restored server starts.
#[derive(Debug)]
pub struct RestoredState {
    state: State,
    server: NodeId,
    term: u64,
    /// The other Raft servers, which are no longer members.
    pub removed_servers: Vec<String>,
    /// The jobs that are now held, because they may have run since the backup.
    pub held_jobs: Vec<u64>,
}

impl RestoredState {
    /// Makes `server` the only Raft server. Returns `None` if it is not a server in this state.
    #[must_use]
    pub fn new(
        mut state: State,
        server: NodeId,
        saved_unix_ms: u64,
        now_unix_ms: u64,
    ) -> Option<RestoredState> {
        state.membership.is_server(server).then_some(())?;
        let others = state.membership.servers().filter(|(id, _)| *id != server);
        let others: Vec<(NodeId, String)> = others.map(|(id, node)| (id, node.name.clone())).collect();
        // The removals can add the hooks of lost jobs.
        state.queue.skip_job_numbers(now_unix_ms.saturating_sub(saved_unix_ms) / 1000);
        for (id, _) in &others {
            let command = Command::Membership(membership::Command::Remove { id: *id });
            let proposal = Proposal { request: ProposalId::new(state.applied()), command };
            state.apply(state.applied() + 1, proposal).ok()?;
        }
        let held_jobs = state.queue.hold_startable_jobs();
        state.set_applied_index((state.applied() + 1).max(now_unix_ms.saturating_mul(ENTRIES_PER_MS_MAX)));
        let removed_servers = others.into_iter().map(|(_, name)| name).collect();
        Some(RestoredState { state, server, term: now_unix_ms / 1000, removed_servers, held_jobs })
    }

    /// Creates the server's Raft log.
    ///
    /// # Errors
    /// See [`OpenLogError`].
    pub fn create_log(&self, path: &Path) -> Result<(), OpenLogError> {
        LogStorage::create(path, &first_batch(raft_id(self.server), &self.state, self.term)?)?;
        Ok(())
    }
}

/// More entries than any cluster commits in a millisecond.
const ENTRIES_PER_MS_MAX: u64 = 100;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{Node, Role};

    #[test]
    fn a_second_restore_follows_all_that_the_first_has_done() {
        let node = |number| {
            (NodeId([number; 32]), Node { name: format!("n{number}"), addr: None, role: Role::Server })
        };
        let (state, saved_unix_ms) =
            (State::bootstrap(vec![node(1), node(2)], Vec::new()), 1_800_000_000_000);
        let restore = |age_ms| {
            RestoredState::new(state.clone(), NodeId([1; 32]), saved_unix_ms, saved_unix_ms + age_ms)
        };
        let [first, second] = [10_000, 20_000].map(|age_ms| restore(age_ms).unwrap());
        assert_eq!(first.removed_servers, ["n2"]);
        assert!(second.term > first.term && second.state.applied() > first.state.applied() + 100_000);
        let first_job = (1..).find(|id| !first.state.queue.was_job_id_issued(*id)).unwrap();
        assert!(first_job > 1_000_000 && second.state.queue.was_job_id_issued(first_job + 999));
    }
}
