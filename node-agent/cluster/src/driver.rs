//! The driver of a Raft server. It owns the log and runs on its own thread, because it blocks on disk writes.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use transport::wire;

use super::handle::{COMMAND_BYTES_MAX, DriverChannels, PROPOSE_TIMEOUT, ProposalRequest, ProposeError};
use super::raft::{CommittedEntry, FatalError, RaftCore, RaftOutput, Status, TICK_MS};
use super::raft_types::{Disk, Message};
use super::request::{Proposal, ProposalId};

/// An input from the network to the Raft server.
#[derive(Debug)]
pub(super) enum Input {
    /// A Raft message from another server.
    Message(Box<Message>),
    /// A message to the server with this Raft ID was lost.
    Lost(u64),
    /// The result of sending a snapshot to another server.
    Snapshot { to: u64, arrived: bool },
    /// A request for the Raft status.
    Status(oneshot::Sender<Status>),
}

/// The output channels of a Raft server.
#[derive(Clone, Debug)]
pub(super) struct Outputs {
    /// Messages for other servers. They are dropped when the channel is full, which Raft tolerates.
    pub(super) messages: mpsc::Sender<Message>,
    /// All committed entries in order, for nodes that follow the log. A receiver that lags too far must start over.
    pub(super) committed: broadcast::Sender<Arc<CommittedEntry>>,
    /// The reason why this server has stopped participating, if it has.
    pub(super) fault: watch::Sender<Option<String>>,
}

/// A function that reopens the log from disk.
pub(super) type ReopenLog = Box<dyn Fn() -> Result<(RaftCore, Box<dyn Disk + Send>), FatalError> + Send>;

/// Runs a Raft server on its own thread until it is no longer needed or fails permanently. `open` reopens the log after
/// each disk failure.
pub(super) fn spawn(
    (core, disk): (RaftCore, Box<dyn Disk + Send>),
    open: ReopenLog,
    channels: DriverChannels,
    inputs: mpsc::Receiver<Input>,
    outputs: Outputs,
) -> std::io::Result<()> {
    let thread_main = move || {
        let fault = outputs.fault.clone();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let result = match runtime {
            Ok(runtime) => {
                let waiting = BTreeMap::new();
                let driver = Driver { core, disk: Some(disk), open, channels, inputs, outputs, waiting };
                let run = AssertUnwindSafe(|| runtime.block_on(driver.run()));
                catch_unwind(run).unwrap_or_else(|panic| Err(FatalError::Panic(panic_message(&*panic))))
            }
            Err(error) => Err(FatalError::Disk(error.to_string())),
        };
        if let Err(broken) = result {
            tracing::error!("this Raft server has stopped permanently: {broken}");
            fault.send_replace(Some(broken.to_string()));
        }
    };
    thread::Builder::new().name("agreement".into()).spawn(thread_main).map(drop)
}

/// Extracts the message of a panic.
fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("unknown panic").to_owned()
}

struct Driver {
    core: RaftCore,
    /// The log storage; `None` after a failed write, while its content is unknown.
    disk: Option<Box<dyn Disk + Send>>,
    open: ReopenLog,
    channels: DriverChannels,
    inputs: mpsc::Receiver<Input>,
    outputs: Outputs,
    waiting: BTreeMap<ProposalId, PendingProposal>,
}

struct PendingProposal {
    encoded: Vec<u8>,
    replies: Vec<oneshot::Sender<Result<super::Outcome, ProposeError>>>,
    retry_at: Instant,
    deadline: Instant,
}

impl Driver {
    async fn run(mut self) -> Result<(), FatalError> {
        let mut ticks = interval(Duration::from_millis(TICK_MS));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        self.process_ready().await?;
        self.core.campaign_if_sole_voter();
        self.process_ready().await?;
        loop {
            let next = self.waiting.values().map(|waiting| waiting.retry_at.min(waiting.deadline)).min();
            let due = async {
                match next {
                    Some(next) => sleep_until(next).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                _ = ticks.tick() => self.core.tick(),
                input = self.inputs.recv() => match input {
                    None => return Ok(()),
                    Some(input) => self.handle_input(input),
                },
                Some(incoming) = self.channels.proposals.recv() => self.propose(incoming),
                () = due => self.retry_pending(),
            }
            // Batch other pending inputs into the same disk write.
            for _ in 0..BATCH_MAX {
                let Ok(input) = self.inputs.try_recv() else { break };
                self.handle_input(input);
            }
            for _ in 0..BATCH_MAX {
                let Ok(incoming) = self.channels.proposals.try_recv() else { break };
                self.propose(incoming);
            }
            self.process_ready().await?;
        }
    }

    fn handle_input(&mut self, input: Input) {
        match input {
            Input::Message(message) => self.core.step(&message),
            Input::Lost(to) => self.core.report_unreachable(to),
            Input::Snapshot { to, arrived } => self.core.snapshot_sent(to, arrived),
            // The requester may have stopped waiting.
            Input::Status(reply) => drop(reply.send(self.core.status())),
        }
    }

    fn propose(&mut self, ProposalRequest { proposal, reply }: ProposalRequest) {
        let request = proposal.request;
        if let Some(outcome) = self.core.state().outcome(&request) {
            let _ = reply.send(Ok(outcome));
            return;
        }
        let mut encoded = Vec::new();
        // Check that the proposal can be decoded: an unreadable log entry would stop consensus permanently.
        if wire::encode(&proposal, &mut encoded).is_err()
            || encoded.len() > COMMAND_BYTES_MAX
            || wire::decode::<Proposal>(&encoded).is_err()
        {
            let _ = reply.send(Err(ProposeError::TooLarge));
            return;
        }
        let now = Instant::now();
        self.core.propose(encoded.clone());
        let fresh = PendingProposal { encoded, replies: Vec::new(), retry_at: now, deadline: now };
        let waiting = self.waiting.entry(request).or_insert(fresh);
        (waiting.retry_at, waiting.deadline) = (now + REPROPOSE_AFTER, now + PROPOSE_TIMEOUT);
        waiting.replies.push(reply);
    }

    /// Proposes again what may have been lost, and fails proposals that have timed out.
    fn retry_pending(&mut self) {
        let now = Instant::now();
        let reason = self.describe_missing_quorum();
        self.waiting.retain(|_, waiting| {
            if waiting.deadline > now {
                return true;
            }
            for reply in waiting.replies.drain(..) {
                let error = ProposeError::NoQuorum { waited: PROPOSE_TIMEOUT, reason: reason.clone() };
                let _ = reply.send(Err(error));
            }
            false
        });
        for waiting in self.waiting.values_mut().filter(|waiting| waiting.retry_at <= now) {
            waiting.retry_at = now + REPROPOSE_AFTER;
            waiting.replies.retain(|reply| !reply.is_closed());
            self.core.propose(waiting.encoded.clone());
        }
    }

    fn describe_missing_quorum(&self) -> String {
        let status = self.core.status();
        let voters = status.conf.voters.len();
        let alive = status.conf.voters.iter().filter(|id| status.alive.contains(id)).count();
        match status.leader {
            0 => format!("no leader among the {voters} voters; {alive} of them responded recently"),
            _ => format!("{alive} of the {voters} voters responded recently"),
        }
    }

    /// Processes Raft's pending output. If the disk cannot be written, waits until it can.
    async fn process_ready(&mut self) -> Result<(), FatalError> {
        match self.step() {
            Err(FatalError::Disk(reason)) => self.wait_for_disk(reason).await,
            result => result,
        }
    }

    /// Stays silent and rejects proposals until the log is writable again. The effect of a failed write is unknown, so
    /// the log is reopened as after a crash.
    async fn wait_for_disk(&mut self, mut reason: String) -> Result<(), FatalError> {
        loop {
            // Close the log before reopening it.
            self.disk = None;
            let text = format!("its log cannot be written: {reason}");
            tracing::error!("this Raft server is paused until the problem is fixed: {text}");
            let stopped = Err(ProposeError::Stopped(text.clone()));
            self.outputs.fault.send_replace(Some(text));
            for reply in std::mem::take(&mut self.waiting).into_values().flat_map(|waiting| waiting.replies) {
                let _ = reply.send(stopped.clone());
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
            match (self.open)() {
                Ok((core, disk)) => {
                    (self.core, self.disk) = (core, Some(disk));
                    match self.step() {
                        Ok(()) => {
                            tracing::info!("the Raft log can be written again");
                            self.outputs.fault.send_replace(None);
                            return Ok(());
                        }
                        Err(FatalError::Disk(new_reason)) => reason = new_reason,
                        Err(broken) => return Err(broken),
                    }
                }
                Err(FatalError::Disk(new_reason)) => reason = new_reason,
                Err(broken) => return Err(broken),
            }
        }
    }

    fn step(&mut self) -> Result<(), FatalError> {
        let Some(disk) = &mut self.disk else {
            return Err(FatalError::Disk("the Raft log is not open".into()));
        };
        let before = self.core.state().applied();
        let RaftOutput { messages, committed, snapshot_installed } =
            self.core.process_ready(disk.as_mut())?;
        for message in messages {
            let (to, is_snapshot) = (message.to, message.snapshot.is_some());
            if self.outputs.messages.try_send(message).is_err() && is_snapshot {
                self.core.snapshot_sent(to, false);
            }
        }
        if self.core.state().applied() == before {
            return Ok(());
        }
        // A reopened log may at first be behind the state that this node has already published.
        if self.core.state().applied() >= self.channels.state.borrow().applied() {
            self.channels.state.send_replace(Arc::new(self.core.state().clone()));
        }
        if snapshot_installed {
            let state = self.core.state();
            let resolved: Vec<_> =
                self.waiting.keys().filter_map(|key| Some((*key, state.outcome(key)?))).collect();
            resolved.into_iter().for_each(|(request, outcome)| self.send_outcome(&request, &outcome));
        }
        for committed in committed {
            if let Some((request, outcome)) = &committed.outcome {
                self.send_outcome(request, outcome);
            }
            // Sending fails if no node is currently following.
            let _ = self.outputs.committed.send(Arc::new(committed));
        }
        Ok(())
    }

    fn send_outcome(&mut self, request: &ProposalId, outcome: &super::Outcome) {
        for reply in self.waiting.remove(request).into_iter().flat_map(|waiting| waiting.replies) {
            // The proposer may have stopped waiting.
            let _ = reply.send(Ok(outcome.clone()));
        }
    }
}

/// Time after which an uncommitted proposal is repeated, because it may have been lost with a leader.
const REPROPOSE_AFTER: Duration = Duration::from_millis(500);

/// Interval between attempts to reopen a failed disk.
const DISK_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of messages, and of proposals, that share one disk write.
const BATCH_MAX: usize = 256;
