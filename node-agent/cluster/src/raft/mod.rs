//! Raft consensus: the only module that uses the raft crate. It is sans-IO: ticks, messages and proposals go in;
//! messages and committed entries come out. It persists to a caller-supplied [`LogWriter`] before it sends any vote or
//! acknowledgement.
//!
//! # Pitfalls of the raft crate
//!
//! The crate's documentation barely mentions these, and overlooking any of them breaks consensus.
//!
//! The behaviours of the crate, and how this module handles each:
//!
//! - It returns messages in two groups. Those from `take_persisted_messages` are votes and acknowledgements of entries.
//!   - They are sent only after the entries and the vote are on disk; otherwise a restarted server could vote twice
//!     ([`RaftCore::process_ready`]).
//! - `advance_append` can advance the commit index, and the next `Ready` does not report that again.
//!   - The in-memory hard state is updated immediately; this needs no disk write of its own.
//! - The entry that ends a joint configuration has no data, like the first entry of a new leader.
//!   - Entries are distinguished by their type first.
//! - It leaves a joint configuration automatically only as long as the leader stays the same.
//!   - The next leader leaves it (`plan`).
//! - A server ignores a snapshot that does not list it as a voter or learner.
//!   - A snapshot is only sent if it lists its recipient (`log`).
//! - After sending a snapshot it sends that server nothing else until the result is reported.
//!   - [`RaftCore::report_snapshot_sent`] is always called, even when the snapshot was dropped.
//! - It panics on a log with gaps, on most errors of its `Storage`, and on replies to a leader that was removed.
//!   - The log is validated before it is opened (`snapshot`), such replies are dropped, and the driver turns any other
//!     panic into [`FatalError::Panic`].
//! - Proposals can be lost, or be committed twice.
//!   - Each has a [`ProposalId`](crate::request::ProposalId), so it can be retried and is applied only once.
//! - A server is not notified of its removal, and a reused ID is mistaken for the server that had it before.
//!   - IDs are derived from the nodes' keys; a node that rejoins has a new key.
//! - By default a partitioned server forces an election when it reconnects, a leader without a quorum stays leader, and
//!   a message carries one entry.
//!   - [`RaftCore::open`] overrides all of these defaults.
//!
//! The crate's types are converted in `convert`: messages from peers and data on disk are decoded by
//! [`transport::wire`]. Protobuf only parses configuration changes, which are stored in the log and come from leaders
//! only.

use std::collections::BTreeMap;
use std::error::Error;
use std::ops::Range;

use protobuf::Message as _;
use raft::eraftpb::{self, ConfChange, ConfChangeV2, Entry, EntryType, MessageType};
use raft::{Config, RawNode, SnapshotStatus, StateRole};

use super::membership::{NODES_MAX, Role, raft_id};
use super::raft_types::{LogWriter, Message, Snapshot, StoredLog, VoterConfig, WriteBatch};
use super::request::Proposal;
use super::state::State;
use convert::{conf_from_raft, entry_from_raft, hard_state_from_raft, message_to_raft, snapshot_from_raft};
use log::MemoryLog;
use logger::logger;
use snapshot::{compaction_after, validate_log};

mod convert;
mod log;
mod logger;
mod output;
mod plan;
mod snapshot;
mod voters;

pub use output::{CommittedEntry, FatalError, RaftOutput};
pub use plan::voter_count;
pub(crate) use snapshot::first_batch;
pub use snapshot::{bootstrap_batch, decode_state};
pub use voters::{CAUGHT_UP_LAG_ENTRIES, ServerStatus};

/// The Raft state machine of one server.
#[derive(derive_more::Debug)]
#[debug("Core({:?})", self.status())]
pub struct RaftCore {
    node: RawNode<MemoryLog>,
    state: State,
    /// Voter configuration as of the last applied entry.
    conf: VoterConfig,
    /// The applied index at which the log is next replaced with a snapshot.
    next_compaction: u64,
    ticks: u64,
    /// Tick of the last message from each peer that has sent one since this server started.
    last_message_tick: BTreeMap<u64, u64>,
    /// Raft IDs of the servers in a later state than this server has applied, if it knows one.
    later_servers: Vec<u64>,
    /// The error that has stopped this server, which [`RaftCore::process_ready`] returns from then on.
    fatal_error: Option<FatalError>,
}

impl RaftCore {
    /// Resumes Raft from a stored log. `id` must never have been used by another server, even one removed long ago.
    /// The election timeout is drawn from `election_ticks`, normally [`ELECTION_TICKS`].
    ///
    /// # Errors
    /// [`FatalError`] if the stored log is inconsistent or its snapshot cannot be decoded.
    pub fn open(id: u64, saved: &StoredLog, election_ticks: Range<usize>) -> Result<RaftCore, FatalError> {
        let (snapshot_index, state, conf) = match &saved.snapshot {
            None => (0, State::default(), VoterConfig::default()),
            Some(Snapshot { index, conf, state, .. }) => (*index, decode_state(*index, state)?, conf.clone()),
        };
        validate_log(saved)?;
        let config = Config {
            id,
            applied: snapshot_index,
            election_tick: election_ticks.start,
            min_election_tick: election_ticks.start,
            max_election_tick: election_ticks.end,
            heartbeat_tick: HEARTBEAT_TICKS,
            pre_vote: true,
            check_quorum: true,
            max_size_per_msg: MESSAGE_ENTRIES_BYTES_MAX,
            max_inflight_msgs: APPENDS_IN_FLIGHT_MAX,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
            max_committed_size_per_ready: APPLY_BATCH_BYTES_MAX,
            ..Config::default()
        };
        let node = RawNode::new(&config, MemoryLog::new(saved), &logger())
            .map_err(|error| FatalError::Corrupt(error.to_string()))?;
        Ok(RaftCore {
            node,
            state,
            conf,
            next_compaction: compaction_after(snapshot_index, saved.snapshot.as_ref()),
            ticks: 0,
            last_message_tick: BTreeMap::new(),
            later_servers: Vec::new(),
            fatal_error: None,
        })
    }

    /// Returns the replicated state, as far as this server has applied the log.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns whether this server is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Returns the Raft ID of this server.
    pub(super) fn id(&self) -> u64 {
        self.node.raft.id
    }

    /// Advances the Raft clock by one tick. Call this every [`TICK_MS`] milliseconds.
    pub fn tick(&mut self) {
        self.ticks += 1;
        self.node.tick();
        if self.is_leader() && self.ticks.is_multiple_of(RECONFIGURE_INTERVAL_TICKS) {
            self.reconfigure_voters();
        }
    }

    /// Starts an election immediately if this server is the only voter, instead of waiting for the election timeout.
    pub fn campaign_if_sole_voter(&mut self) {
        if self.conf.voters == [self.id()] && self.conf.voters_outgoing.is_empty() {
            // This fails while entries remain to be applied; the normal election timeout then takes over.
            let _ = self.node.campaign();
        }
    }

    /// Accepts the messages of the servers in `latest`, a committed state. The leader may be a node whose promotion is
    /// not in this server's log yet.
    pub fn set_latest_state(&mut self, latest: &State) {
        self.later_servers.clear();
        if latest.applied() > self.state.applied() {
            self.later_servers.extend(latest.membership.servers().map(|(id, _)| raft_id(id)));
        }
    }

    /// Handles a Raft message from another server.
    pub fn step(&mut self, message: &Message) {
        if message.to != self.id() || message.entries.len() > MESSAGE_ENTRIES_MAX {
            return;
        }
        if self.is_leader() && self.node.raft.prs().get(self.id()).is_none() {
            // This leader has committed its own removal. The raft crate would panic on a reply now; the others will
            // elect a new leader.
            return;
        }
        if !self.accepts_messages_from(message.from) {
            return;
        }
        let Some(raft_message) = message_to_raft(message) else { return };
        // Only the leader may propose configuration changes, so drop forwarded ones.
        let is_normal = |entry: &Entry| entry.get_entry_type() == EntryType::EntryNormal;
        if raft_message.get_msg_type() == MessageType::MsgPropose
            && !raft_message.get_entries().iter().all(is_normal)
        {
            return;
        }
        if self.last_message_tick.len() < NODES_MAX || self.last_message_tick.contains_key(&message.from) {
            self.last_message_tick.insert(message.from, self.ticks);
        }
        // A message that is invalid in the current state is dropped, as if it had been lost.
        let _ = self.node.step(raft_message);
    }

    /// Returns whether Raft messages from `from` are accepted. They are if the sender is in the voter configuration
    /// (even if about to be removed), has the server role, or is unknown and was never removed: it may have joined
    /// recently, and may even be the leader.
    fn accepts_messages_from(&self, from: u64) -> bool {
        let membership = &self.state.membership;
        let node = || membership.nodes().iter().find(|(id, _)| raft_id(**id) == from);
        let is_removed = || membership.removed().iter().any(|id| raft_id(*id) == from);
        self.conf.contains(from)
            || self.later_servers.contains(&from)
            || node().map_or_else(|| !is_removed(), |(_, node)| node.role == Role::Server)
    }

    /// Submits a proposal. Returns false if it was dropped because there is no leader or too much is uncommitted.
    ///
    /// True does not guarantee that it will be committed: the proposer must retry until it knows the outcome.
    pub fn propose(&mut self, encoded: Vec<u8>) -> bool {
        self.node.propose(Vec::new(), encoded).is_ok()
    }

    /// Reports that a message to server `id` could not be delivered.
    pub fn report_unreachable(&mut self, id: u64) {
        self.node.report_unreachable(id);
    }

    /// Reports whether a snapshot was delivered to server `id`.
    pub fn report_snapshot_sent(&mut self, id: u64, delivered: bool) {
        let status = if delivered { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.node.report_snapshot(id, status);
    }

    /// Persists and applies pending entries in the order that Raft requires, and returns the messages to send. After an
    /// error this server must stop.
    ///
    /// # Errors
    /// [`FatalError`]; every later call returns the same error.
    pub fn process_ready(&mut self, disk: &mut dyn LogWriter) -> Result<RaftOutput, FatalError> {
        if let Some(fatal_error) = &self.fatal_error {
            return Err(fatal_error.clone());
        }
        self.drain_ready(disk).inspect_err(|error| self.fatal_error = Some(error.clone()))
    }

    /// Handles every pending `Ready` of the raft crate, and then compacts the log or creates a snapshot if one is due.
    fn drain_ready(&mut self, disk: &mut dyn LogWriter) -> Result<RaftOutput, FatalError> {
        let mut out = RaftOutput::default();
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            let mut batch = WriteBatch::default();
            out.add_messages(&ready.take_messages());
            if !ready.snapshot().is_empty() {
                batch = self.install_snapshot(snapshot_from_raft(ready.snapshot()))?;
                out.snapshot_installed = true;
                out.committed.clear();
            }
            self.apply_committed(ready.take_committed_entries(), &mut out)?;
            batch.new_entries = ready.entries().iter().map(entry_from_raft).collect();
            // A new commit index alone need not be persisted, because it is learned again. It is written with any other
            // change, so that a server that acknowledges the end of a joint configuration cannot forget its start.
            if let Some(hard_state) = ready.hs() {
                self.node.mut_store().hard_state = hard_state_from_raft(hard_state);
            }
            if ready.must_sync() || batch != WriteBatch::default() {
                batch.hard_state = Some(self.node.store().hard_state.clone());
                self.persist_batch(&batch, disk)?;
            }
            out.add_messages(&ready.take_persisted_messages());
            let mut light_ready = self.node.advance_append(ready);
            if let Some(commit) = light_ready.commit_index() {
                self.node.mut_store().hard_state.commit = commit;
            }
            out.add_messages(&light_ready.take_messages());
            self.apply_committed(light_ready.take_committed_entries(), &mut out)?;
            self.node.advance_apply_to(self.state.applied());
        }
        self.compact_log(disk)?;
        if self.node.store().take_snapshot_request()
            && let Some(snapshot) = self.create_snapshot()?
        {
            self.node.mut_store().set_snapshot(snapshot);
        }
        Ok(out)
    }

    /// Writes a batch to disk, and only then to the in-memory copy of the log.
    fn persist_batch(&mut self, batch: &WriteBatch, disk: &mut dyn LogWriter) -> Result<(), FatalError> {
        disk.write(batch).map_err(|error| FatalError::Disk(error.to_string()))?;
        self.node.mut_store().apply_batch(batch);
        Ok(())
    }

    /// Applies committed log entries to the replicated state or to the voter configuration, and adds them to `out`.
    fn apply_committed(&mut self, entries: Vec<Entry>, out: &mut RaftOutput) -> Result<(), FatalError> {
        for entry in entries {
            let index = entry.index;
            let undecodable =
                |error: Box<dyn Error>| FatalError::UndecodableData { index, reason: error.to_string() };
            out.committed.push(self.apply_entry(&entry).map_err(undecodable)?);
        }
        Ok(())
    }

    fn apply_entry(&mut self, entry: &Entry) -> Result<CommittedEntry, Box<dyn Error>> {
        let index = entry.index;
        // Match on the type first: the entry that ends a joint configuration has no data either.
        match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => {}
            EntryType::EntryNormal => {
                let proposal: Proposal = transport::wire::stored::decode(&entry.data)?;
                let outcome = Some((proposal.request, self.state.apply(index, proposal.clone())));
                return Ok(CommittedEntry { index, proposal: Some(proposal), outcome });
            }
            EntryType::EntryConfChange => {
                let change = ConfChange::parse_from_bytes(&entry.data)?;
                self.conf = conf_from_raft(&self.node.apply_conf_change(&change)?);
            }
            EntryType::EntryConfChangeV2 => {
                let change = ConfChangeV2::parse_from_bytes(&entry.data)?;
                self.conf = conf_from_raft(&self.node.apply_conf_change(&change)?);
            }
        }
        self.state.set_applied_index(index);
        Ok(CommittedEntry { index, proposal: None, outcome: None })
    }
}

/// Length of one Raft tick, in milliseconds.
pub const TICK_MS: u64 = 100;

/// Range of the election timeout, in ticks. Each timeout is drawn from it at random, so that two servers rarely
/// campaign at once.
pub const ELECTION_TICKS: Range<usize> = 10..20;

/// Interval between the leader's heartbeats, in ticks.
const HEARTBEAT_TICKS: usize = 2;

/// Interval at which the leader checks whether the voter configuration must change, in ticks.
const RECONFIGURE_INTERVAL_TICKS: u64 = 5;

/// Maximum total size of the entries in one message, in bytes. A single larger entry is still sent.
const MESSAGE_ENTRIES_BYTES_MAX: u64 = 256 * 1024;

/// Maximum number of entries accepted in one message.
const MESSAGE_ENTRIES_MAX: usize = 65_536;

/// Maximum number of unacknowledged append messages to one server.
const APPENDS_IN_FLIGHT_MAX: usize = 64;

/// Maximum total size of uncommitted proposals, in bytes. Further proposals are rejected.
const UNCOMMITTED_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Maximum total size of the committed entries that the raft crate hands over at once, in bytes.
const APPLY_BATCH_BYTES_MAX: u64 = 4 * 1024 * 1024;
