use transport::wire;

use super::*;
use crate::membership::{Node, Role};
use crate::queue::{Home, JobOwner, Submission};
use crate::raft::decode_state;
use crate::{Proposal, ProposalId, ProposeError, Reply, State, in_memory};

const NODES: [NodeId; 2] = [NodeId([1; 32]), NodeId([200; 32])];

fn two_nodes() -> State {
    let node = |name: &str, role| Node { name: name.into(), addr: Some(([10, 0, 0, 1], 7749).into()), role };
    State::bootstrap(vec![(NODES[0], node("n1", Role::Server)), (NODES[1], node("n2", Role::Node))], vec![])
}

fn submit() -> Command {
    let owner = JobOwner { uid: 1000, gid: 1000, groups: vec![], name: None };
    let spec = JobSpec::new(vec![b"x\xff".to_vec()], b"/".to_vec(), Home::Any);
    let submission = Submission { owner, origin: NODES[0], spec, at_unix_ms: 1 };
    Command::Queue(queue::Command::Submit(Box::new(submission)))
}

fn raise(supported_by: &[NodeId]) -> Command {
    let supported_by = supported_by.iter().copied().collect();
    Command::RaiseFormat(Raise { format: StorageFormat::V2, supported_by })
}

fn proposal(number: u128, command: Command) -> Proposal {
    Proposal { request: ProposalId::from_number(number, 0), command }
}

fn n2_is_outdated() -> Refused {
    Refused::OutdatedNodes { format: StorageFormat::V2, nodes: vec!["n2".into()] }
}

#[test]
fn a_proposal_is_stored_in_the_oldest_format_that_has_it() {
    let (old, new) = (proposal(1, submit()), proposal(2, raise(&NODES)));
    assert_eq!(wire::decode::<Proposal>(&old.encode().unwrap()).unwrap(), old);
    assert!(wire::decode::<Proposal>(&new.encode().unwrap()).is_err());
    assert_eq!(wire::stored::decode::<Proposal>(&new.encode().unwrap()).unwrap(), new);
}

#[test]
fn a_raise_that_misses_a_member_leaves_no_trace() {
    let (mut state, mut untouched) = (two_nodes(), two_nodes());
    assert_eq!(state.apply(2, proposal(1, raise(&NODES[..1]))), Err(n2_is_outdated()));
    untouched.set_applied_index(2);
    assert_eq!(state, untouched);
    assert!(!state.may_propose(NODES[1], &raise(&NODES)), "only a Raft server raises the format");
}

#[test]
fn snapshots_switch_to_format_2_at_the_raise() {
    let mut state = two_nodes();
    state.apply(2, proposal(1, submit())).unwrap();
    assert_eq!(wire::decode_large::<State>(&state.encode().unwrap()).unwrap(), state);
    assert_eq!(state.apply(3, proposal(2, raise(&NODES))), Ok(Reply::Done));
    assert_eq!((state.format(), state.queue.format()), (StorageFormat::V2, StorageFormat::V2));
    let bytes = state.encode().unwrap();
    assert!(wire::decode_large::<State>(&bytes).is_err());
    assert_eq!(decode_state(3, &bytes).unwrap(), state);
}

#[tokio::test]
async fn the_first_job_raises_the_format_once_every_member_supports_it() {
    let handle = in_memory::spawn(two_nodes());
    handle.propose(Command::Drain(drain::Command::Stop { node: NODES[0] })).await.unwrap();
    assert_eq!(handle.format(), StorageFormat::V1);
    handle.node_formats().set(NODES[1], StorageFormat::V1);
    handle.propose(submit()).await.unwrap();
    assert_eq!(handle.format(), StorageFormat::V1);
    assert_eq!(handle.require_format(StorageFormat::V2).await, Err(ProposeError::Refused(n2_is_outdated())));
    handle.node_formats().set(NODES[1], StorageFormat::V2);
    handle.propose(submit()).await.unwrap();
    assert_eq!(handle.format(), StorageFormat::V2);
}

#[test]
fn a_member_that_was_never_seen_blocks_the_raise() {
    let (formats, state) = (NodeFormats::default(), two_nodes());
    formats.set(NODES[0], StorageFormat::V2);
    assert_eq!(formats.raise_to(StorageFormat::V2, &state.membership), Err(n2_is_outdated()));
    assert_eq!(formats.check_none_outdated(StorageFormat::V2, &state.membership), Ok(()));
}
