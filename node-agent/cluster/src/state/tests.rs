use transport::NodeId;

use super::*;
use crate::drain::Drain;
use crate::queue::{Home, Owner, Spec, Submission, TaskId};
use crate::request::WINDOW;

fn drain(node: u8) -> Command {
    let drain = Drain { since_unix_s: 1, deadline_unix_s: None };
    Command::Drain(drain::Command::Start { node: NodeId([node; 32]), drain })
}

fn undrain(node: u8) -> Command {
    Command::Drain(drain::Command::Stop { node: NodeId([node; 32]) })
}

fn proposal(number: u128, born: u64, command: Command) -> Proposal {
    Proposal { request: Request::numbered(number, born), command }
}

#[test]
fn a_repetition_changes_nothing_and_gives_what_the_first_gave() {
    let mut state = State::default();
    state.apply(1, proposal(1, 0, drain(1))).unwrap();
    state.apply(2, proposal(2, 0, undrain(1))).unwrap();
    state.apply(3, proposal(1, 0, drain(1))).unwrap();
    assert_eq!(state.drains, Drains::default());
    assert_eq!(state.applied(), 3);
    let unknown = Command::Membership(membership::Command::RevokeToken { id: [9; 4] });
    let refused = Err(Refused::Membership(membership::Refused::UnknownToken));
    assert_eq!(state.apply(4, proposal(3, 0, unknown.clone())), refused);
    assert_eq!(state.apply(5, proposal(3, 0, unknown)), refused);
    assert_eq!(state.outcome(&Request::numbered(3, 0)), Some(refused));
}

#[test]
fn what_comes_too_late_to_tell_is_refused() {
    let mut state = State::default();
    state.apply(1, proposal(1, 0, drain(1))).unwrap();
    for index in 2..=WINDOW + 2 {
        state.apply(index, proposal(u128::from(index), index - 1, undrain(1))).unwrap();
    }
    // The result has left the deduplication window, so the retry is rejected instead of applied.
    assert_eq!(state.outcome(&Request::numbered(1, 0)), None);
    assert_eq!(state.apply(WINDOW + 3, proposal(1, 0, drain(1))), Err(Refused::Late));
    assert_eq!(state.drains, Drains::default());
}

#[test]
fn a_copy_is_either_remembered_or_too_late() {
    for gap in [WINDOW - 1, WINDOW, WINDOW + 1] {
        let mut state = State::default();
        state.apply(1, proposal(1, 0, drain(1))).unwrap();
        for index in 2..1 + gap {
            state.apply(index, proposal(u128::from(index), index - 1, undrain(1))).unwrap();
        }
        let _ = state.apply(1 + gap, proposal(1, 0, drain(1)));
        assert_eq!(state.drains, Drains::default(), "{gap}");
    }
}

#[test]
fn a_removed_node_takes_no_task() {
    let [stays, leaves] = [NodeId([1; 32]), NodeId([2; 32])];
    let server = |name: &str| Node { name: name.into(), addr: None, role: Role::Server };
    let mut state = State::founded(vec![(stays, server("n1")), (leaves, server("n2"))], vec![]);
    let owner = Owner { uid: 1000, gid: 1000, groups: vec![] };
    let spec = Spec::new(vec![b"x".to_vec()], b"/".to_vec(), Home::Any);
    let submission = Submission { owner, origin: stays, spec, at_unix_ms: 1 };
    let submit = Command::Queue(queue::Command::Submit(Box::new(submission)));
    state.apply(2, proposal(1, 1, submit)).unwrap();
    let remove = Command::Membership(membership::Command::Remove { id: leaves });
    state.apply(3, proposal(2, 2, remove)).unwrap();
    let take = |node| {
        let task = TaskId { job: 1, index: 0 };
        Command::Queue(queue::Command::Take { task, attempt: 0, node, at_unix_ms: 2 })
    };
    // The command was in flight when the node was removed. If accepted, the task would stay assigned to that node
    // forever.
    let refused = Err(Refused::Membership(membership::Refused::UnknownNode));
    assert_eq!(state.apply(4, proposal(3, 2, take(leaves))), refused);
    assert_eq!(state.apply(5, proposal(4, 2, take(stays))), Ok(Reply::Queue(queue::Reply::Done)));
}
