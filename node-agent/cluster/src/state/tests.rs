use transport::NodeId;

use super::*;
use crate::drain::Drain;
use crate::queue::{Home, JobOwner, JobSpec, Submission, TaskId};
use crate::request::DEDUP_WINDOW_ENTRIES;

fn drain(node: u8) -> Command {
    let drain = Drain { since_unix_s: 1, deadline_unix_s: None, suspends_jobs: false };
    Command::Drain(drain::Command::Start { node: NodeId([node; 32]), drain })
}

fn undrain(node: u8) -> Command {
    Command::Drain(drain::Command::Stop { node: NodeId([node; 32]) })
}

fn proposal(number: u128, base_index: u64, command: Command) -> Proposal {
    Proposal { request: ProposalId::from_number(number, base_index), command }
}

#[test]
fn duplicate_proposal_returns_the_original_result() {
    let mut state = State::default();
    state.apply(1, proposal(1, 0, drain(1))).unwrap();
    state.apply(2, proposal(2, 0, undrain(1))).unwrap();
    state.apply(3, proposal(1, 0, drain(1))).unwrap();
    assert_eq!(state.drains, DrainingNodes::default());
    assert_eq!(state.applied(), 3);
    let unknown = Command::Membership(membership::Command::RevokeToken { id: [9; 4] });
    let refused = Err(Refused::Membership(membership::Refused::UnknownToken));
    assert_eq!(state.apply(4, proposal(3, 0, unknown.clone())), refused);
    assert_eq!(state.apply(5, proposal(3, 0, unknown)), refused);
    assert_eq!(state.outcome(&ProposalId::from_number(3, 0)), Some(refused));
}

#[test]
fn retry_after_the_dedup_window_is_rejected() {
    let mut state = State::default();
    state.apply(1, proposal(1, 0, drain(1))).unwrap();
    for index in 2..=DEDUP_WINDOW_ENTRIES + 2 {
        state.apply(index, proposal(u128::from(index), index - 1, undrain(1))).unwrap();
    }
    // The result has left the deduplication window, so the retry is rejected instead of applied.
    assert_eq!(state.outcome(&ProposalId::from_number(1, 0)), None);
    assert_eq!(state.apply(DEDUP_WINDOW_ENTRIES + 3, proposal(1, 0, drain(1))), Err(Refused::RetriedTooLate));
    assert_eq!(state.drains, DrainingNodes::default());
}

#[test]
fn duplicate_is_never_applied_at_the_window_boundary() {
    for gap in [DEDUP_WINDOW_ENTRIES - 1, DEDUP_WINDOW_ENTRIES, DEDUP_WINDOW_ENTRIES + 1] {
        let mut state = State::default();
        state.apply(1, proposal(1, 0, drain(1))).unwrap();
        for index in 2..1 + gap {
            state.apply(index, proposal(u128::from(index), index - 1, undrain(1))).unwrap();
        }
        let _ = state.apply(1 + gap, proposal(1, 0, drain(1)));
        assert_eq!(state.drains, DrainingNodes::default(), "{gap}");
    }
}

#[test]
fn a_removed_node_takes_no_task() {
    let [remaining_node, removed_node] = [NodeId([1; 32]), NodeId([2; 32])];
    let server = |name: &str| Node { name: name.into(), addr: None, role: Role::Server };
    let mut state =
        State::bootstrap(vec![(remaining_node, server("n1")), (removed_node, server("n2"))], vec![]);
    let owner = JobOwner { uid: 1000, gid: 1000, groups: vec![], name: None };
    let spec = JobSpec::new(vec![b"x".to_vec()], b"/".to_vec(), Home::Any);
    let submission = Submission { owner, origin: remaining_node, spec, at_unix_ms: 1 };
    let submit = Command::Queue(queue::Command::Submit(Box::new(submission)));
    state.apply(2, proposal(1, 1, submit)).unwrap();
    let remove = Command::Membership(membership::Command::Remove { id: removed_node });
    state.apply(3, proposal(2, 2, remove)).unwrap();
    let take = |node| {
        let task = TaskId { job: 1, index: 0 };
        Command::Queue(queue::Command::Claim { task, attempt: 0, node, at_unix_ms: 2 })
    };
    // The command was in flight when the node was removed. If accepted, the task would stay assigned to that node
    // forever.
    let refused = Err(Refused::Membership(membership::Refused::UnknownNode));
    assert_eq!(state.apply(4, proposal(3, 2, take(removed_node))), refused);
    assert_eq!(state.apply(5, proposal(4, 2, take(remaining_node))), Ok(Reply::Queue(queue::Reply::Done)));
}
