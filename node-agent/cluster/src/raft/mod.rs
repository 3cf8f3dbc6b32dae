//! Raft consensus: the only module that uses the raft crate. It is sans-IO: ticks, messages and proposals go in;
//! messages and committed entries come out. It persists to a caller-supplied [`Disk`] before it sends any vote or
//! acknowledgement.
//!
//! # Pitfalls of the raft crate
//!
//! The crate's documentation barely mentions these, and overlooking any of them breaks consensus.
//!
//! | behaviour of the crate | how this module handles it |
//! |---|---|
//! | It returns messages in two groups. Those from `take_persisted_messages` are votes and acknowledgements of entries. | They are sent only after the entries and the vote are on disk; otherwise a restarted server could vote twice ([`RaftCore::process_ready`]). |
//! | `advance_append` can advance the commit index, and the next `Ready` does not report that again. | The in-memory hard state is updated immediately; this needs no disk write of its own. |
//! | The entry that ends a joint configuration has no data, like the first entry of a new leader. | Entries are distinguished by their type first. |
//! | It leaves a joint configuration automatically only as long as the leader stays the same. | The next leader leaves it (`plan`). |
//! | A server ignores a snapshot that does not list it as a voter or learner. | A snapshot is only sent if it lists its recipient (`log`). |
//! | After sending a snapshot it sends that server nothing else until the result is reported. | [`RaftCore::snapshot_sent`] is always called, even when the snapshot was dropped. |
//! | It panics on a log with gaps, on most errors of its `Storage`, and on replies to a leader that was removed. | The log is validated before it is opened (`snapshot`), such replies are dropped, and the driver turns any other panic into [`FatalError::Panic`]. |
//! | Proposals can be lost, or be committed twice. | Each has a [`ProposalId`], so it can be retried and is applied only once. |
//! | A server is not notified of its removal, and a reused ID is mistaken for the server that had it before. | IDs are derived from the nodes' keys; a node that rejoins has a new key. |
//! | By default a partitioned server forces an election when it reconnects, a leader without a quorum stays leader, and a message carries one entry. | [`RaftCore::open`] overrides all of these defaults. |
//!
//! The crate's types are converted in `convert`: messages from peers and data on disk are decoded by
//! [`transport::wire`]. Protobuf only parses configuration changes, which are stored in the log and come from leaders
//! only.

use std::collections::BTreeMap;

use raft::eraftpb::{self, ConfChange, ConfChangeV2, EntryType, MessageType};
use raft::{Config, RawNode, SnapshotStatus, StateRole};

use super::membership::{NODES_MAX, Role, log_number};
use super::request::Proposal;
use super::rows::{Batch, Conf, Disk, Message, Saved, Snapshot};
use super::state::State;
use convert::{conf_out, entry_out, hard_out, message_in, snapshot_out};
use log::Log;
use logger::logger;
use whole::check;

mod convert;
mod log;
mod logger;
mod out;
mod plan;
mod voters;
mod whole;

pub use out::{Agreed, Broken, Out, Pace};
pub use voters::{CLOSE_ENTRIES, Status};
pub use whole::{decode, founded};

/// The Raft state machine of one server.
pub struct Core {
    id: u64,
    node: RawNode<Log>,
    state: State,
    /// Voter configuration as of the last applied entry.
    conf: Conf,
    /// Index of the on-disk snapshot, or of a later snapshot that was skipped because it was too large.
    snapshot_at: u64,
    ticks: u64,
    /// Tick of the last message from each peer that has sent one since this server started.
    heard: BTreeMap<u64, u64>,
    broken: Option<Broken>,
}

impl Core {
    /// Resumes Raft from a stored log. `id` must never have been used by another server, even one removed long ago.
    ///
    /// # Errors
    /// [`FatalError`] if the stored log is inconsistent or its snapshot cannot be decoded.
    pub fn open(id: u64, saved: &Saved, pace: Pace) -> Result<Core, Broken> {
        let (applied, state, conf) = match &saved.snapshot {
            None => (0, State::default(), Conf::default()),
            Some(Snapshot { index, conf, state, .. }) => (*index, decode(*index, state)?, conf.clone()),
        };
        check(saved).map_err(Broken::Damaged)?;
        let config = Config {
            id,
            applied,
            election_tick: pace.election_ticks,
            min_election_tick: pace.election_ticks,
            max_election_tick: pace.election_ticks_max,
            heartbeat_tick: HEARTBEAT_TICKS,
            pre_vote: true,
            check_quorum: true,
            max_size_per_msg: MESSAGE_ENTRIES_BYTES,
            max_inflight_msgs: MESSAGES_IN_FLIGHT,
            max_uncommitted_size: UNCOMMITTED_BYTES,
            max_committed_size_per_ready: APPLIED_AT_ONCE_BYTES,
            ..Config::default()
        };
        let node = RawNode::new(&config, Log::new(saved), &logger())
            .map_err(|error| Broken::Damaged(error.to_string()))?;
        let heard = BTreeMap::new();
        Ok(Core { id, node, state, conf, snapshot_at: applied, ticks: 0, heard, broken: None })
    }

    /// Returns the replicated state, as far as this server has applied the log.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns whether this server is the leader.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Returns the Raft ID of the leader, or 0 if no leader is known.
    #[must_use]
    pub fn leader(&self) -> u64 {
        self.node.raft.leader_id
    }

    /// Advances the Raft clock by one tick. Call this every [`TICK_MS`] milliseconds.
    pub fn tick(&mut self) {
        self.ticks += 1;
        self.node.tick();
        if self.leads() && self.ticks.is_multiple_of(STEP_TICKS) {
            self.arrange();
        }
    }

    /// Starts an election immediately if this server is the only voter, instead of waiting for the election timeout.
    pub fn hurry(&mut self) {
        if self.conf.voters == [self.id] && self.conf.voters_outgoing.is_empty() {
            // This fails while entries remain to be applied; the normal election timeout then takes over.
            let _ = self.node.campaign();
        }
    }

    /// Handles a Raft message from another server.
    pub fn step(&mut self, message: &Message) {
        if message.to != self.id || message.entries.len() > ENTRIES_MAX {
            return;
        }
        if self.leads() && self.node.raft.prs().get(self.id).is_none() {
            // This leader has committed its own removal. The raft crate would panic on a reply now; the others will
            // elect a new leader.
            return;
        }
        if !self.is_heard(message.from) {
            return;
        }
        let Some(made) = message_in(message) else { return };
        // Only the leader may propose configuration changes, so drop forwarded ones.
        let normal = |entry: &eraftpb::Entry| entry.get_entry_type() == EntryType::EntryNormal;
        if made.get_msg_type() == MessageType::MsgPropose && !made.get_entries().iter().all(normal) {
            return;
        }
        if self.heard.len() < NODES_MAX || self.heard.contains_key(&message.from) {
            self.heard.insert(message.from, self.ticks);
        }
        // A message that is invalid in the current state is dropped, as if it had been lost.
        let _ = self.node.step(made);
    }

    /// Returns whether Raft messages from `from` are accepted. They are if the sender is in the voter configuration
    /// (even if about to be removed), has the server role, or is unknown and was never removed: it may have joined
    /// recently, and may even be the leader.
    fn is_heard(&self, from: u64) -> bool {
        let membership = &self.state.membership;
        let node = || membership.nodes().iter().find(|(id, _)| log_number(**id) == from);
        let is_gone = || membership.gone().iter().any(|id| log_number(*id) == from);
        self.conf.names(from) || node().map_or_else(|| !is_gone(), |(_, node)| node.role == Role::Server)
    }

    /// Submits a proposal. Returns false if it was dropped because there is no leader or too much is uncommitted.
    ///
    /// True does not guarantee that it will be committed: the proposer must retry until it knows the outcome.
    pub fn propose(&mut self, encoded: Vec<u8>) -> bool {
        self.node.propose(Vec::new(), encoded).is_ok()
    }

    /// Reports that a message to server `id` could not be delivered.
    pub fn unreachable(&mut self, id: u64) {
        self.node.report_unreachable(id);
    }

    /// Reports whether a snapshot was delivered to server `id`.
    pub fn snapshot_sent(&mut self, id: u64, arrived: bool) {
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.node.report_snapshot(id, status);
    }

    /// Persists and applies pending entries in the order that Raft requires, and returns the messages to send. After an
    /// error this server must stop.
    ///
    /// # Errors
    /// [`FatalError`]; every later call returns the same error.
    pub fn ready(&mut self, disk: &mut dyn Disk) -> Result<Out, Broken> {
        if let Some(broken) = &self.broken {
            return Err(broken.clone());
        }
        let result = self.work(disk);
        if let Err(broken) = &result {
            self.broken = Some(broken.clone());
        }
        result
    }

    fn work(&mut self, disk: &mut dyn Disk) -> Result<Out, Broken> {
        let mut out = Out::default();
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            let mut batch = Batch::default();
            out.send(&ready.take_messages());
            if !ready.snapshot().is_empty() {
                self.install(&snapshot_out(ready.snapshot()), &mut batch)?;
                out.replaced = true;
                out.agreed.clear();
            }
            self.apply(ready.take_committed_entries(), &mut out)?;
            batch.append = ready.entries().iter().map(entry_out).collect();
            // A new commit index alone need not be persisted, because it is learned again. It is written with any other
            // change, so that a server that acknowledges the end of a joint configuration cannot forget its start.
            let hard = ready.hs().map(hard_out);
            if let Some(hard) = hard {
                self.node.mut_store().hard = hard;
            }
            if ready.must_sync() || !batch.is_empty() {
                batch.hard = Some(self.node.store().hard.clone());
                self.write(&batch, disk)?;
            }
            out.send(&ready.take_persisted_messages());
            let mut light = self.node.advance_append(ready);
            if let Some(commit) = light.commit_index() {
                self.node.mut_store().hard.commit = commit;
            }
            out.send(&light.take_messages());
            self.apply(light.take_committed_entries(), &mut out)?;
            self.node.advance_apply_to(self.state.applied());
        }
        self.compact(disk)?;
        if self.node.store().wants_snapshot()
            && let Some(snapshot) = self.snapshot()?
        {
            self.node.mut_store().offer(snapshot);
        }
        Ok(out)
    }

    fn write(&mut self, batch: &Batch, disk: &mut dyn Disk) -> Result<(), Broken> {
        disk.write(batch).map_err(Broken::Disk)?;
        self.node.mut_store().take(batch);
        Ok(())
    }

    fn apply(&mut self, entries: Vec<eraftpb::Entry>, out: &mut Out) -> Result<(), Broken> {
        for entry in entries {
            let index = entry.index;
            let language = |reason: String| Broken::Language { index, reason };
            // Match on the type first: the entry that ends a joint configuration has no data either.
            match entry.get_entry_type() {
                EntryType::EntryNormal if entry.data.is_empty() => self.pass(index, out),
                EntryType::EntryNormal => {
                    let proposal: Proposal =
                        transport::wire::decode(&entry.data).map_err(|error| language(error.to_string()))?;
                    let outcome = self.state.apply(index, proposal.clone());
                    let outcome = Some((proposal.request, outcome));
                    out.agreed.push(Agreed { index, proposal: Some(proposal), outcome });
                }
                EntryType::EntryConfChange => {
                    let change: ConfChange = parse(&entry.data).map_err(language)?;
                    let conf = self.node.apply_conf_change(&change);
                    self.conf = conf_out(&conf.map_err(|error| language(error.to_string()))?);
                    self.pass(index, out);
                }
                EntryType::EntryConfChangeV2 => {
                    let change: ConfChangeV2 = parse(&entry.data).map_err(language)?;
                    let conf = self.node.apply_conf_change(&change);
                    self.conf = conf_out(&conf.map_err(|error| language(error.to_string()))?);
                    self.pass(index, out);
                }
            }
        }
        Ok(())
    }

    fn pass(&mut self, index: u64, out: &mut Out) {
        self.state.skip_to(index);
        out.agreed.push(Agreed { index, proposal: None, outcome: None });
    }
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Core({:?})", self.status())
    }
}

fn parse<T: protobuf::Message>(bytes: &[u8]) -> Result<T, String> {
    T::parse_from_bytes(bytes).map_err(|error| error.to_string())
}

/// Length of one Raft tick, in milliseconds.
pub const TICK_MS: u64 = 100;

/// Minimum election timeout, in ticks. The actual timeout is random, between one and two seconds.
const ELECTION_TICKS: usize = 10;

const HEARTBEAT_TICKS: usize = 2;

/// Interval at which the leader checks whether the voter configuration must change, in ticks.
const STEP_TICKS: u64 = 5;

/// Maximum total size of the entries in one message, in bytes. A single larger entry is still sent.
const MESSAGE_ENTRIES_BYTES: u64 = 256 * 1024;

/// Maximum number of entries accepted in one message.
const ENTRIES_MAX: usize = 65_536;

/// Maximum number of unacknowledged append messages to one server.
const MESSAGES_IN_FLIGHT: usize = 64;

/// Maximum total size of uncommitted proposals, in bytes. Further proposals are rejected.
const UNCOMMITTED_BYTES: u64 = 16 * 1024 * 1024;

const APPLIED_AT_ONCE_BYTES: u64 = 4 * 1024 * 1024;
