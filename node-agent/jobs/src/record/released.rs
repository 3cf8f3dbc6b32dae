//! Opens the Raft log and the task records that the releases wrote.

use std::path::Path;
use std::process;

use cluster::format::{Raise, StorageFormat};
use cluster::membership::raft_id;
use cluster::queue::{Suspension, Task};
use cluster::raft::{ELECTION_TICKS, RaftCore, decode_state};
use cluster::raft_types::{EntryKind, StoredLog};
use cluster::storage::LogStorage;
use cluster::{Command, Proposal, ProposalId, State, drain};
use transport::NodeId;
use transport::wire::stored;

use super::TaskRecord;
use crate::launch::Launch;

/// The only Raft server of a cluster.
struct Server {
    id: NodeId,
    raft: RaftCore,
    storage: LogStorage,
    /// The contents of the Raft log when it was opened.
    saved: StoredLog,
}

impl Server {
    /// Opens the log and applies all of it.
    fn open(dir: &Path) -> Server {
        let (mut storage, saved) = LogStorage::open(&dir.join("cluster.redb")).unwrap();
        let snapshot = saved.snapshot.as_ref().unwrap();
        let first_state = decode_state(snapshot.index, &snapshot.state).unwrap();
        let (id, _) = first_state.membership.by_name("alpha").unwrap();
        let mut raft = RaftCore::open(raft_id(id), &saved, ELECTION_TICKS).unwrap();
        raft.process_ready(&mut storage).unwrap();
        raft.campaign_if_sole_voter();
        raft.process_ready(&mut storage).unwrap();
        assert!(raft.is_leader());
        Server { id, raft, storage, saved }
    }

    fn commit(&mut self, commands: impl IntoIterator<Item = Command>) {
        for command in commands {
            let request = ProposalId::new(self.raft.state().applied());
            assert!(self.raft.propose(Proposal { request, command }.encode().unwrap()));
        }
        self.raft.process_ready(&mut self.storage).unwrap();
    }

    /// Reopens the log, and checks that the state is the same.
    fn restart(self, dir: &Path) -> Server {
        let before = self.raft.state().clone();
        drop(self);
        let server = Server::open(dir);
        let after = server.raft.state();
        assert_eq!((&after.membership, &after.queue), (&before.membership, &before.queue));
        assert_eq!(after.drains, before.drains);
        server
    }
}

/// Checks that this build would write the same bytes as the release did.
fn assert_same_encoding(saved: &StoredLog) {
    let snapshot = saved.snapshot.as_ref().unwrap();
    assert_eq!(decode_state(snapshot.index, &snapshot.state).unwrap().encode().unwrap(), snapshot.state);
    for entry in
        saved.entries.iter().filter(|entry| entry.kind == EntryKind::Normal && !entry.data.is_empty())
    {
        assert_eq!(stored::decode::<Proposal>(&entry.data).unwrap().encode().unwrap(), entry.data);
    }
}

fn assert_records_match_queue(dir: &Path, state: &State) {
    let records = TaskRecord::list(&dir.join("jobs"));
    assert_eq!(records.len(), 7 + state.queue.suspended_tasks().count());
    for (task, record) in records.into_iter().filter(|(_, record)| !record.is_empty_marker()) {
        let (launch, job) = (record.read_launch().unwrap(), state.queue.job(task.job).unwrap());
        let expected = Launch::for_attempt(job, task.index, 0, "n1", &launch.agent, &launch.wardens);
        assert_eq!((launch.task, launch.submitted_unix_ms), (task, job.at_unix_ms));
        assert_eq!((&launch.command, &launch.setting.dir), (&expected.command, &expected.setting.dir));
        assert!(record.read_started_process().unwrap().is_some());
        let is_suspended =
            job.stored_task(task.index).and_then(Task::suspension).is_some_and(Suspension::is_saved);
        assert_eq!(record.suspended().unwrap().is_some_and(|suspended| suspended.is_saved()), is_suspended);
        let status = record.status().unwrap();
        assert_eq!(status.as_ref().map(|status| &status.end), job.task_result(task.index), "{task}");
    }
    assert_eq!(state.queue.running_tasks().count(), 1);
    assert!(state.queue.unfinished_jobs().any(|job| job.waiting_count() > 0));
}

#[test]
fn the_state_of_each_release_opens_whole_before_and_after_a_raise() {
    use StorageFormat::{V1, V2, V3, V4};
    for (release, from, to) in [
        ("8a4a5a0", V1, V2),
        ("162d9ef", V1, V2),
        ("162d9ef", V1, V3),
        ("9cd4b85a", V2, V3),
        ("e0a7916d", V3, V4),
    ] {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path();
        let archive = format!("{}/src/record/released/state-{release}.tar.gz", env!("CARGO_MANIFEST_DIR"));
        assert!(
            process::Command::new("tar").args(["-xzf", &archive, "-C"]).arg(dir).status().unwrap().success()
        );

        let mut server = Server::open(dir);
        let released = server.raft.state().clone();
        assert_eq!(released.format(), from);
        assert_same_encoding(&server.saved);
        assert_records_match_queue(dir, &released);

        let supported_by = released.membership.nodes().keys().copied().collect();
        server.commit([Command::RaiseFormat(Raise { format: to, supported_by })]);
        let mut server = server.restart(dir);
        // Enough entries for the log to be compacted.
        server.commit(vec![Command::Drain(drain::Command::Stop { node: server.id }); 1024]);
        let server = server.restart(dir);
        let snapshot = server.saved.snapshot.as_ref().unwrap();
        assert_eq!(StorageFormat::of_encoded(&snapshot.state).unwrap(), to);

        let raised = server.raft.state();
        assert!(raised.queue.jobs().eq(released.queue.jobs()));
        assert_eq!(raised.membership.nodes(), released.membership.nodes());
        assert_eq!(raised.membership.tokens(), released.membership.tokens());
        assert_records_match_queue(dir, raised);
    }
}
