//! Fuzzes the consensus streams, and applies the inputs that can be decoded.

use fuzzing::messages::messages;
use fuzzing::{Outcome, codec, target};
use transport::NodeId;
use transport::wire::{self, LARGE_VALUE_BYTES_MAX, MESSAGE_BYTES_MAX, WireError, stored};

use super::connections::ConsensusMessage;
use super::format::{Raise, StorageFormat};
use super::membership::{self, Node, Role, RotationStep};
use super::raft_types::{Entry, EntryKind, Message, Snapshot, VoterConfig};
use super::{Command, Proposal, ProposalId, State, drain};
use crate::queue::{self, AttemptEnd, Home, JobOwner, JobSpec, Submission, TaskId};

const NODES: [NodeId; 2] = [NodeId([1; 32]), NodeId([2; 32])];

/// Returns typical commands of a small cluster, in an order in which each has an effect.
fn commands() -> Vec<Command> {
    let owner = JobOwner { uid: 1000, gid: 1000, groups: vec![], name: None };
    let spec = JobSpec::new(vec![b"sim".to_vec()], b"/".to_vec(), Home::Any);
    let spec = JobSpec { array: "0-9%2".parse().ok(), ..spec };
    let submission = Submission { owner, origin: NODES[0], spec, at_unix_ms: 1 };
    let (task, node) = (TaskId { job: 1, index: 0 }, NODES[0]);
    let queue = [
        queue::Command::Submit(Box::new(submission)),
        queue::Command::Claim { task, attempt: 0, node, at_unix_ms: 2 },
        queue::Command::Started { task, attempt: 0, node, pid: 77 },
        queue::Command::Ended {
            task,
            attempt: 0,
            node,
            end: AttemptEnd::Exit(0),
            at_unix_ms: 3,
            usage: Default::default(),
            claimed_unix_ms: None,
        },
        queue::Command::Cancel { job: 1, index: None, by: 1000, at_unix_ms: 4 },
    ];
    let membership = [
        membership::Command::Rotate { authority_pem: "-----BEGIN".into() },
        membership::Command::ConfirmRotationStep { id: NODES[0], number: 1, step: RotationStep::Trust },
        membership::Command::Remove { id: NODES[1] },
    ];
    let queue = queue.into_iter().map(Command::Queue);
    let drain = Command::Drain(drain::Command::Stop { node: NODES[1] });
    queue.chain(membership.into_iter().map(Command::Membership)).chain([drain, raise()]).collect()
}

fn raise() -> Command {
    Command::RaiseFormat(Raise { format: StorageFormat::NEWEST, supported_by: NODES.into() })
}

/// Checks that a value decoded from format 2 survives a round trip. It may grow by the fields that the input omitted.
fn check_format_2<T: PartialEq>(
    input: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, WireError>,
    encode: impl Fn(&T) -> Result<Vec<u8>, WireError>,
) -> Outcome {
    // Classify the error without its text, which can quote the input.
    let decoded = decode(input).map_err(|error| std::mem::discriminant(&error));
    if let Ok(value) = &decoded
        && let Ok(bytes) = encode(value)
    {
        assert!(decode(&bytes).unwrap() == *value, "the value changed in a round trip");
    }
    Outcome::from_result(&decoded.map(drop))
}

fn proposal(number: u64, command: Command) -> Proposal {
    Proposal { request: ProposalId::from_number(number.into(), number), command }
}

fn initial_state() -> State {
    let server = |name: &str| Node { name: name.into(), addr: None, role: Role::Server };
    State::bootstrap(vec![(NODES[0], server("n1")), (NODES[1], server("n2"))], Vec::new())
}

/// Applies a hostile proposal between valid ones, as a follower would, and checks that the state still round-trips.
fn apply_hostile(hostile: Proposal) {
    let mut state = initial_state();
    if hostile.command.required_format() > state.format() {
        state.apply(2, proposal(1, raise())).unwrap();
    }
    let mut hostile = Some(hostile);
    for (number, command) in (2..).zip(commands()) {
        let _ = state.apply(state.applied() + 1, proposal(number, command));
        if number == 3 {
            hostile.take().map(|hostile| state.apply(state.applied() + 1, hostile));
        }
    }
    let encoded = state.encode().unwrap();
    assert!(
        stored::decode_large::<State>(&encoded).unwrap() == state,
        "the state changed in a snapshot round trip"
    );
}

#[test]
fn consensus_messages_survive_fuzzing() {
    let valid = || {
        let proposals: Vec<Proposal> =
            (100..).zip(commands()).map(|(n, command)| proposal(n, command)).collect();
        let data = fuzzing::messages::encoded(&proposals[0]).unwrap();
        let message = Message {
            kind: 3,
            to: 1,
            from: 2,
            term: 5,
            log_term: 4,
            index: 9,
            entries: vec![Entry { kind: EntryKind::Normal, term: 5, index: 10, data }],
            commit: 9,
            commit_term: 4,
            snapshot: Some(Snapshot { index: 7, term: 4, conf: VoterConfig::default(), state: Vec::new() }),
            request_snapshot: 0,
            reject: false,
            reject_hint: 0,
            context: vec![1],
            priority: 0,
        };
        let mut cluster_message: Vec<ConsensusMessage> = proposals
            .into_iter()
            .map(|proposal| ConsensusMessage::Entry(10, Some(Box::new(proposal))))
            .collect();
        cluster_message.extend([
            ConsensusMessage::Message(Box::new(message)),
            ConsensusMessage::State(7),
            ConsensusMessage::NoQuorum("silent".into()),
        ]);
        let named = cluster_message.iter().enumerate();
        named
            .map(|(n, cluster_message)| (format!("talk-{n}"), cluster_message.encode().unwrap()))
            .collect::<Vec<_>>()
    };
    let mut read = messages::<ConsensusMessage>();
    target!("agreement").valid_inputs(valid).length_max(MESSAGE_BYTES_MAX).run(move |input: &[u8]| {
        if let Ok(ConsensusMessage::Entry(_, Some(proposal)) | ConsensusMessage::Propose(proposal)) =
            stored::decode(input)
        {
            apply_hostile(*proposal);
        }
        match stored::has_marker(input) {
            true => check_format_2(input, stored::decode::<ConsensusMessage>, ConsensusMessage::encode),
            false => read(input),
        }
    });
}

#[test]
fn state_snapshots_survive_fuzzing() {
    let valid = || {
        let mut state = initial_state();
        let mut snapshots = vec![("founded".to_owned(), state.encode().unwrap())];
        for (number, command) in (2..).zip(commands()) {
            let _ = state.apply(number, proposal(number, command));
            snapshots.push((format!("after-{number}"), state.encode().unwrap()));
        }
        snapshots
    };
    // A string's claimed length is allocated before it is read, and the state is encoded and decoded once more.
    let target = target!("states").valid_inputs(valid).length_max(64 << 10).allocated_max(ALLOCATED_MAX);
    let mut read = codec(wire::decode_large::<State>, State::encode);
    let encode = |state: &State| stored::encode_large(state, StorageFormat::V2);
    target.run(move |input: &[u8]| match stored::has_marker(input) {
        true => check_format_2(input, stored::decode_large::<State>, encode),
        false => read(input),
    });
}

/// Allocation limit: three states of the maximum size.
const ALLOCATED_MAX: u64 = 3 * LARGE_VALUE_BYTES_MAX as u64;
