//! The driver of a Raft server. It owns the log and runs on its own thread, because it blocks on disk writes.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use transport::wire::stored;

use super::handle::{
    self, COMMAND_BYTES_MAX, DriverChannels, PROPOSE_TIMEOUT, ProposalRequest, ProposeError,
};
use super::member::open_log;
use super::raft::{CommittedEntry, FatalError, RaftCore, RaftOutput, ServerStatus, TICK_MS};
use super::raft_types::Message;
use super::request::{Proposal, ProposalId};
use super::state::Outcome;
use super::storage::LogStorage;

/// An input from the network to the Raft server.
#[derive(Debug)]
pub(super) enum RaftInput {
    /// A Raft message from another server.
    Message(Box<Message>),
    /// A message to the server with this Raft ID was lost.
    Unreachable(u64),
    /// The result of sending a snapshot to another server.
    SnapshotSent { to: u64, delivered: bool },
    /// A request for the Raft status.
    StatusRequest(oneshot::Sender<ServerStatus>),
}

/// Runs a [`RaftCore`]: feeds it ticks, messages and proposals, and distributes its output.
pub(super) struct RaftDriver {
    pub(super) raft: RaftCore,
    /// The log storage; `None` after a failed write, while its content is unknown.
    pub(super) storage: Option<LogStorage>,
    /// Path of the Raft log, which is reopened after each disk failure.
    pub(super) log_path: PathBuf,
    pub(super) channels: DriverChannels,
    pub(super) inputs: mpsc::Receiver<RaftInput>,
    /// Messages for other servers. They are dropped when the channel is full, which Raft tolerates.
    pub(super) outgoing_messages: mpsc::Sender<Message>,
    /// All committed entries in order, for nodes that follow the log. A receiver that lags too far must start over.
    pub(super) committed_entries: broadcast::Sender<Arc<CommittedEntry>>,
    /// The reason why this server has stopped participating in Raft, if it has.
    pub(super) stop_reason: watch::Sender<Option<String>>,
    /// Proposals that were submitted to Raft and are not yet committed.
    pub(super) pending: BTreeMap<ProposalId, PendingProposal>,
}

/// Extracts the message of a panic.
fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("unknown panic").to_owned()
}

/// An uncommitted proposal, with the channels of the proposers that wait for its outcome.
pub(super) struct PendingProposal {
    /// The proposal as it is stored in a log entry.
    encoded: Vec<u8>,
    replies: Vec<oneshot::Sender<Result<Outcome, ProposeError>>>,
    retry_at: Instant,
    deadline: Instant,
}

impl PendingProposal {
    fn reply_to_proposers(self, result: &Result<Outcome, ProposeError>) {
        for reply in self.replies {
            // The proposer may have stopped waiting.
            let _ = reply.send(result.clone());
        }
    }
}

impl RaftDriver {
    /// Runs the Raft server on its own thread until it is no longer needed or fails permanently.
    pub(super) fn spawn(self) -> std::io::Result<()> {
        let thread_main = move || {
            let stop_reason = self.stop_reason.clone();
            let result = match tokio::runtime::Builder::new_current_thread().enable_time().build() {
                Ok(runtime) => catch_unwind(AssertUnwindSafe(|| runtime.block_on(self.run())))
                    .unwrap_or_else(|panic| Err(FatalError::Panic(panic_message(&*panic)))),
                Err(error) => Err(FatalError::Disk(error.to_string())),
            };
            if let Err(error) = result {
                tracing::error!("this Raft server has stopped permanently: {error}");
                stop_reason.send_replace(Some(error.to_string()));
            }
        };
        thread::Builder::new().name("agreement".into()).spawn(thread_main).map(drop)
    }

    async fn run(mut self) -> Result<(), FatalError> {
        let mut ticks = interval(Duration::from_millis(TICK_MS));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        self.process_raft_output().await?;
        self.raft.campaign_if_sole_voter();
        self.process_raft_output().await?;
        loop {
            let next = self.pending.values().map(|pending| pending.retry_at.min(pending.deadline)).min();
            tokio::select! {
                _ = ticks.tick() => self.raft.tick(),
                input = self.inputs.recv() => match input {
                    None => return Ok(()),
                    Some(input) => self.handle_input(input),
                },
                incoming = self.channels.proposals.recv() => match incoming {
                    // The node has been demoted.
                    None => return Ok(()),
                    Some(incoming) => self.propose(incoming),
                },
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => self.retry_proposals(),
            }
            // Batch other pending inputs into the same disk write.
            for _ in 0..INPUTS_PER_LOG_WRITE_MAX {
                let Ok(input) = self.inputs.try_recv() else { break };
                self.handle_input(input);
            }
            for _ in 0..INPUTS_PER_LOG_WRITE_MAX {
                let Ok(incoming) = self.channels.proposals.try_recv() else { break };
                self.propose(incoming);
            }
            self.process_raft_output().await?;
        }
    }

    fn handle_input(&mut self, input: RaftInput) {
        match input {
            RaftInput::Message(message) => {
                self.raft.set_latest_state(&self.channels.state.borrow());
                self.raft.step(&message);
            }
            RaftInput::Unreachable(to) => self.raft.report_unreachable(to),
            RaftInput::SnapshotSent { to, delivered } => self.raft.report_snapshot_sent(to, delivered),
            // The requester may have stopped waiting.
            RaftInput::StatusRequest(reply) => drop(reply.send(self.raft.status())),
        }
    }

    /// Submits a proposal to Raft, unless it is already applied or too large. The reply is sent once it is committed.
    fn propose(&mut self, ProposalRequest { proposal, reply }: ProposalRequest) {
        let request = proposal.request;
        if let Some(outcome) = self.raft.state().outcome(&request) {
            let _ = reply.send(Ok(outcome));
            return;
        }
        // Check that the proposal can be decoded: an unreadable log entry would stop consensus permanently.
        let is_usable =
            |bytes: &Vec<u8>| bytes.len() <= COMMAND_BYTES_MAX && stored::decode::<Proposal>(bytes).is_ok();
        let Some(encoded) = proposal.encode().ok().filter(is_usable) else {
            let _ = reply.send(Err(ProposeError::TooLarge));
            return;
        };
        let now = Instant::now();
        self.raft.propose(encoded.clone());
        let fresh = PendingProposal { encoded, replies: Vec::new(), retry_at: now, deadline: now };
        let pending = self.pending.entry(request).or_insert(fresh);
        (pending.retry_at, pending.deadline) = (now + REPROPOSE_AFTER, now + PROPOSE_TIMEOUT);
        pending.replies.push(reply);
    }

    /// Fails the pending proposals that have timed out, and resubmits those that may have been lost.
    fn retry_proposals(&mut self) {
        let now = Instant::now();
        let timed_out = Err(ProposeError::NoQuorum(self.describe_missing_quorum()));
        for (_, pending) in self.pending.extract_if(.., |_, pending| pending.deadline <= now) {
            pending.reply_to_proposers(&timed_out);
        }
        for pending in self.pending.values_mut().filter(|pending| pending.retry_at <= now) {
            pending.retry_at = now + REPROPOSE_AFTER;
            pending.replies.retain(|reply| !reply.is_closed());
            self.raft.propose(pending.encoded.clone());
        }
    }

    /// Explains to the user why a proposal has timed out, from how many voters have responded recently.
    fn describe_missing_quorum(&self) -> String {
        let status = self.raft.status();
        let voters = status.conf.voters.len();
        let alive = status.conf.voters.iter().filter(|id| status.alive.contains(id)).count();
        match (alive * 2 > voters, status.leader) {
            (false, _) => format!("only {alive} of the {voters} voters responded recently"),
            (true, 0) => "they have not elected a leader yet".to_owned(),
            (true, _) => "some have just failed, or are overloaded".to_owned(),
        }
    }

    /// Processes Raft's pending output. If the disk cannot be written, waits until it can.
    async fn process_raft_output(&mut self) -> Result<(), FatalError> {
        match self.persist_and_publish() {
            Err(FatalError::Disk(reason)) => self.wait_until_log_writable(reason).await,
            result => result,
        }
    }

    /// Sends no Raft messages and rejects proposals until the log is writable again. The effect of a failed write is
    /// unknown, so the log is reopened as after a crash.
    async fn wait_until_log_writable(&mut self, mut reason: String) -> Result<(), FatalError> {
        loop {
            // Close the log before reopening it.
            self.storage = None;
            let text = format!("its Raft log cannot be written: {reason}");
            tracing::error!("this Raft server is paused until the problem is fixed: {text}");
            let stopped = Err(ProposeError::RaftStopped(text.clone()));
            self.stop_reason.send_replace(Some(text));
            for pending in std::mem::take(&mut self.pending).into_values() {
                pending.reply_to_proposers(&stopped);
            }
            let retry = sleep_until(Instant::now() + DISK_RETRY_INTERVAL);
            tokio::pin!(retry);
            loop {
                tokio::select! {
                    () = &mut retry => break,
                    Some(ProposalRequest { reply, .. }) = self.channels.proposals.recv() => drop(reply.send(stopped.clone())),
                    input = self.inputs.recv() => if input.is_none() { return Ok(()) },
                }
            }
            match self.reopen_log() {
                Ok(()) => break,
                Err(FatalError::Disk(new_reason)) => reason = new_reason,
                Err(error) => return Err(error),
            }
        }
        tracing::info!("the Raft log can be written again");
        self.stop_reason.send_replace(None);
        Ok(())
    }

    /// Restarts Raft from the log on disk after a failed write. Any error in opening the log counts as a disk failure.
    fn reopen_log(&mut self) -> Result<(), FatalError> {
        let opened = open_log(self.raft.id(), &self.log_path);
        let (raft, storage) = opened.map_err(|error| FatalError::Disk(error.to_string()))?;
        (self.raft, self.storage) = (raft, Some(storage));
        self.persist_and_publish()
    }

    /// Writes new entries to disk, sends Raft's messages, and publishes the newly committed entries and their outcomes.
    fn persist_and_publish(&mut self) -> Result<(), FatalError> {
        let not_open = || FatalError::Disk("the Raft log is not open".into());
        let storage = self.storage.as_mut().ok_or_else(not_open)?;
        let before = self.raft.state().applied();
        let RaftOutput { messages, committed, snapshot_installed } = self.raft.process_ready(storage)?;
        for message in messages {
            let (to, is_snapshot) = (message.to, message.snapshot.is_some());
            if self.outgoing_messages.try_send(message).is_err() && is_snapshot {
                self.raft.report_snapshot_sent(to, false);
            }
        }
        if self.raft.state().applied() == before {
            return Ok(());
        }
        handle::publish_state(&self.channels.state, self.raft.state());
        if snapshot_installed {
            for request in self.pending.keys().copied().collect::<Vec<_>>() {
                if let Some(outcome) = self.raft.state().outcome(&request) {
                    self.send_outcome(&request, outcome);
                }
            }
        }
        for committed in committed {
            if let Some((request, outcome)) = &committed.outcome {
                self.send_outcome(request, outcome.clone());
            }
            // Sending fails if no node is currently following.
            let _ = self.committed_entries.send(Arc::new(committed));
        }
        Ok(())
    }

    /// Replies to the proposers that wait for this proposal, if there are any.
    fn send_outcome(&mut self, request: &ProposalId, outcome: Outcome) {
        if let Some(pending) = self.pending.remove(request) {
            pending.reply_to_proposers(&Ok(outcome));
        }
    }
}

/// Time after which an uncommitted proposal is repeated, because it may have been lost with a leader.
const REPROPOSE_AFTER: Duration = Duration::from_millis(500);

/// Interval between attempts to reopen the Raft log after a failed write.
const DISK_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of further Raft messages, and of proposals, that are batched into one write of the log.
const INPUTS_PER_LOG_WRITE_MAX: usize = 256;
