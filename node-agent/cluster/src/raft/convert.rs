//! Conversions between the raft crate's types and homing's plain serializable types.

use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, EntryType, HardState,
    MessageType,
};

use super::{eraftpb, plan::RoleChange};
use crate::raft_types::{Entry, EntryKind, Message, Snapshot, StoredHardState, VoterConfig};

pub(super) fn entry_from_raft(entry: &eraftpb::Entry) -> Entry {
    let kind = match entry.get_entry_type() {
        EntryType::EntryNormal => EntryKind::Normal,
        EntryType::EntryConfChange => EntryKind::ConfChange,
        EntryType::EntryConfChangeV2 => EntryKind::ConfChangeV2,
    };
    Entry { kind, term: entry.term, index: entry.index, data: entry.data.to_vec() }
}

pub(super) fn entry_to_raft(entry: &Entry) -> eraftpb::Entry {
    let entry_type = match entry.kind {
        EntryKind::Normal => EntryType::EntryNormal,
        EntryKind::ConfChange => EntryType::EntryConfChange,
        EntryKind::ConfChangeV2 => EntryType::EntryConfChangeV2,
    };
    let data = entry.data.clone().into();
    eraftpb::Entry { entry_type, term: entry.term, index: entry.index, data, ..Default::default() }
}

pub(super) fn conf_from_raft(conf: &ConfState) -> VoterConfig {
    let ConfState { voters, learners, voters_outgoing, learners_next, auto_leave, .. } = conf.clone();
    VoterConfig { voters, learners, voters_outgoing, learners_next, auto_leave }
}

pub(super) fn conf_to_raft(conf: &VoterConfig) -> ConfState {
    let VoterConfig { voters, learners, voters_outgoing, learners_next, auto_leave } = conf.clone();
    ConfState { voters, learners, voters_outgoing, learners_next, auto_leave, ..ConfState::default() }
}

pub(super) fn hard_state_from_raft(hard: &HardState) -> StoredHardState {
    StoredHardState { term: hard.term, vote: hard.vote, commit: hard.commit }
}

pub(super) fn hard_state_to_raft(hard: &StoredHardState) -> HardState {
    HardState { term: hard.term, vote: hard.vote, commit: hard.commit, ..HardState::default() }
}

pub(super) fn snapshot_from_raft(snapshot: &eraftpb::Snapshot) -> Snapshot {
    let metadata = snapshot.get_metadata();
    let conf = conf_from_raft(metadata.get_conf_state());
    Snapshot { index: metadata.index, term: metadata.term, conf, state: snapshot.data.to_vec() }
}

pub(super) fn snapshot_to_raft(snapshot: &Snapshot) -> eraftpb::Snapshot {
    let mut converted = eraftpb::Snapshot { data: snapshot.state.clone().into(), ..Default::default() };
    let metadata = converted.mut_metadata();
    (metadata.index, metadata.term) = (snapshot.index, snapshot.term);
    metadata.set_conf_state(conf_to_raft(&snapshot.conf));
    converted
}

pub(super) fn message_from_raft(message: &eraftpb::Message) -> Message {
    Message {
        kind: message.get_msg_type() as i32,
        to: message.to,
        from: message.from,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        entries: message.get_entries().iter().map(entry_from_raft).collect(),
        commit: message.commit,
        commit_term: message.commit_term,
        snapshot: message.has_snapshot().then(|| snapshot_from_raft(message.get_snapshot())),
        request_snapshot: message.request_snapshot,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: message.context.to_vec(),
        priority: message.priority,
    }
}

/// Converts a message to the raft crate's type. Returns `None` for an unknown message type.
pub(super) fn message_to_raft(message: &Message) -> Option<eraftpb::Message> {
    let mut converted = eraftpb::Message::default();
    converted.set_msg_type(ALLOWED_MESSAGE_TYPES.iter().copied().find(|kind| *kind as i32 == message.kind)?);
    (converted.to, converted.from, converted.term) = (message.to, message.from, message.term);
    (converted.log_term, converted.index) = (message.log_term, message.index);
    converted.set_entries(message.entries.iter().map(entry_to_raft).collect::<Vec<_>>().into());
    (converted.commit, converted.commit_term) = (message.commit, message.commit_term);
    if let Some(snapshot) = &message.snapshot {
        converted.set_snapshot(snapshot_to_raft(snapshot));
    }
    converted.request_snapshot = message.request_snapshot;
    (converted.reject, converted.reject_hint) = (message.reject, message.reject_hint);
    converted.context = message.context.clone().into();
    converted.priority = message.priority;
    Some(converted)
}

/// Builds one configuration change. Several changes are applied together by joint consensus, which is left
/// automatically.
pub(super) fn changes_to_raft(changes: &[RoleChange]) -> ConfChangeV2 {
    let single = |change: &RoleChange| {
        let (change_type, node_id) = match *change {
            RoleChange::Voter(id) => (ConfChangeType::AddNode, id),
            RoleChange::Learner(id) => (ConfChangeType::AddLearnerNode, id),
            RoleChange::Remove(id) => (ConfChangeType::RemoveNode, id),
        };
        ConfChangeSingle { change_type, node_id, ..ConfChangeSingle::default() }
    };
    let changes = changes.iter().map(single).collect();
    ConfChangeV2 { transition: ConfChangeTransition::Auto, changes, ..ConfChangeV2::default() }
}

/// The Raft message types that peers may send. The others are local to a server.
const ALLOWED_MESSAGE_TYPES: &[MessageType] = &[
    MessageType::MsgPropose,
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgSnapshot,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgTransferLeader,
    MessageType::MsgTimeoutNow,
    MessageType::MsgReadIndex,
    MessageType::MsgReadIndexResp,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
];
