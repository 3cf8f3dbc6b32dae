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

use super::handle::{Ask, COMMAND_BYTES_MAX, Ends, PROPOSE_MAX, ProposeError};
use super::raft::{Agreed, Broken, Core, Out, Status, TICK_MS};
use super::request::{Proposal, Request};
use super::rows::{Disk, Message};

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
pub(super) struct Outlets {
    /// Messages for other servers. They are dropped when the channel is full, which Raft tolerates.
    pub(super) messages: mpsc::Sender<Message>,
    /// All committed entries in order, for nodes that follow the log. A receiver that lags too far must start over.
    pub(super) agreed: broadcast::Sender<Arc<Agreed>>,
    /// The reason why this server has stopped participating, if it has.
    pub(super) trouble: watch::Sender<Option<String>>,
}

/// A function that reopens the log from disk.
pub(super) type Open = Box<dyn Fn() -> Result<(Core, Box<dyn Disk + Send>), Broken> + Send>;

/// Runs a Raft server on its own thread until it is no longer needed or fails permanently. `open` reopens the log after
/// each disk failure.
pub(super) fn spawn(
    (core, disk): (Core, Box<dyn Disk + Send>),
    open: Open,
    ends: Ends,
    inputs: mpsc::Receiver<Input>,
    outlets: Outlets,
) -> std::io::Result<()> {
    let work = move || {
        let trouble = outlets.trouble.clone();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let result = match runtime {
            Ok(runtime) => {
                let waiting = BTreeMap::new();
                let driver = Driver { core, disk: Some(disk), open, ends, inputs, outlets, waiting };
                let run = AssertUnwindSafe(|| runtime.block_on(driver.run()));
                catch_unwind(run).unwrap_or_else(|panic| Err(Broken::Panic(words(&*panic))))
            }
            Err(error) => Err(Broken::Disk(error.to_string())),
        };
        if let Err(broken) = result {
            tracing::error!("this Raft server has stopped permanently: {broken}");
            trouble.send_replace(Some(broken.to_string()));
        }
    };
    thread::Builder::new().name("agreement".into()).spawn(work).map(drop)
}

/// Extracts the message of a panic.
fn words(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("unknown panic").to_owned()
}

struct Driver {
    core: Core,
    /// The log storage; `None` after a failed write, while its content is unknown.
    disk: Option<Box<dyn Disk + Send>>,
    open: Open,
    ends: Ends,
    inputs: mpsc::Receiver<Input>,
    outlets: Outlets,
    waiting: BTreeMap<Request, Waiting>,
}

struct Waiting {
    encoded: Vec<u8>,
    replies: Vec<oneshot::Sender<Result<super::Outcome, ProposeError>>>,
    again: Instant,
    until: Instant,
}

impl Driver {
    async fn run(mut self) -> Result<(), Broken> {
        let mut ticks = interval(Duration::from_millis(TICK_MS));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        self.work().await?;
        self.core.hurry();
        self.work().await?;
        loop {
            let next = self.waiting.values().map(|waiting| waiting.again.min(waiting.until)).min();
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
                    Some(input) => self.take(input),
                },
                Some(ask) = self.ends.asks.recv() => self.ask(ask),
                () = due => self.repeat(),
            }
            // Batch other pending inputs into the same disk write.
            for _ in 0..BATCH_MAX {
                let Ok(input) = self.inputs.try_recv() else { break };
                self.take(input);
            }
            for _ in 0..BATCH_MAX {
                let Ok(ask) = self.ends.asks.try_recv() else { break };
                self.ask(ask);
            }
            self.work().await?;
        }
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Message(message) => self.core.step(&message),
            Input::Lost(to) => self.core.unreachable(to),
            Input::Snapshot { to, arrived } => self.core.snapshot_sent(to, arrived),
            // The requester may have stopped waiting.
            Input::Status(reply) => drop(reply.send(self.core.status())),
        }
    }

    fn ask(&mut self, Ask { proposal, reply }: Ask) {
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
        let fresh = Waiting { encoded, replies: Vec::new(), again: now, until: now };
        let waiting = self.waiting.entry(request).or_insert(fresh);
        (waiting.again, waiting.until) = (now + REPEAT_AFTER, now + PROPOSE_MAX);
        waiting.replies.push(reply);
    }

    /// Proposes again what may have been lost, and fails proposals that have timed out.
    fn repeat(&mut self) {
        let now = Instant::now();
        let reason = self.obstacle();
        self.waiting.retain(|_, waiting| {
            if waiting.until > now {
                return true;
            }
            for reply in waiting.replies.drain(..) {
                let error = ProposeError::NoQuorum { waited: PROPOSE_MAX, reason: reason.clone() };
                let _ = reply.send(Err(error));
            }
            false
        });
        for waiting in self.waiting.values_mut().filter(|waiting| waiting.again <= now) {
            waiting.again = now + REPEAT_AFTER;
            waiting.replies.retain(|reply| !reply.is_closed());
            self.core.propose(waiting.encoded.clone());
        }
    }

    fn obstacle(&self) -> String {
        let status = self.core.status();
        let voters = status.conf.voters.len();
        let alive = status.conf.voters.iter().filter(|id| status.alive.contains(id)).count();
        match status.leader {
            0 => format!("no leader among the {voters} voters; {alive} of them responded recently"),
            _ => format!("{alive} of the {voters} voters responded recently"),
        }
    }

    /// Processes Raft's pending output. If the disk cannot be written, waits until it can.
    async fn work(&mut self) -> Result<(), Broken> {
        match self.step() {
            Err(Broken::Disk(reason)) => self.wait_for_disk(reason).await,
            result => result,
        }
    }

    /// Stays silent and rejects proposals until the log is writable again. The effect of a failed write is unknown, so
    /// the log is reopened as after a crash.
    async fn wait_for_disk(&mut self, mut reason: String) -> Result<(), Broken> {
        loop {
            // Close the log before reopening it.
            self.disk = None;
            let text = format!("its log cannot be written: {reason}");
            tracing::error!("this Raft server is paused until the problem is fixed: {text}");
            let stopped = Err(ProposeError::Stopped(text.clone()));
            self.outlets.trouble.send_replace(Some(text));
            for reply in std::mem::take(&mut self.waiting).into_values().flat_map(|waiting| waiting.replies) {
                let _ = reply.send(stopped.clone());
            }
            let again = sleep_until(Instant::now() + DISK_AGAIN);
            tokio::pin!(again);
            loop {
                tokio::select! {
                    () = &mut again => break,
                    Some(Ask { reply, .. }) = self.ends.asks.recv() => drop(reply.send(stopped.clone())),
                    input = self.inputs.recv() => if input.is_none() { return Ok(()) },
                }
            }
            match (self.open)() {
                Ok((core, disk)) => {
                    (self.core, self.disk) = (core, Some(disk));
                    match self.step() {
                        Ok(()) => {
                            tracing::info!("the Raft log can be written again");
                            self.outlets.trouble.send_replace(None);
                            return Ok(());
                        }
                        Err(Broken::Disk(still)) => reason = still,
                        Err(broken) => return Err(broken),
                    }
                }
                Err(Broken::Disk(still)) => reason = still,
                Err(broken) => return Err(broken),
            }
        }
    }

    fn step(&mut self) -> Result<(), Broken> {
        let Some(disk) = &mut self.disk else { return Err(Broken::Disk("the Raft log is not open".into())) };
        let before = self.core.state().applied();
        let Out { messages, agreed, replaced } = self.core.ready(disk.as_mut())?;
        for message in messages {
            let (to, is_snapshot) = (message.to, message.snapshot.is_some());
            if self.outlets.messages.try_send(message).is_err() && is_snapshot {
                self.core.snapshot_sent(to, false);
            }
        }
        if self.core.state().applied() == before {
            return Ok(());
        }
        // A reopened log may at first be behind the state that this node has already published.
        if self.core.state().applied() >= self.ends.state.borrow().applied() {
            self.ends.state.send_replace(Arc::new(self.core.state().clone()));
        }
        if replaced {
            let state = self.core.state();
            let known: Vec<_> =
                self.waiting.keys().filter_map(|key| Some((*key, state.outcome(key)?))).collect();
            known.into_iter().for_each(|(request, outcome)| self.answer(&request, &outcome));
        }
        for agreed in agreed {
            if let Some((request, outcome)) = &agreed.outcome {
                self.answer(request, outcome);
            }
            // Sending fails if no node is currently following.
            let _ = self.outlets.agreed.send(Arc::new(agreed));
        }
        Ok(())
    }

    fn answer(&mut self, request: &Request, outcome: &super::Outcome) {
        for reply in self.waiting.remove(request).into_iter().flat_map(|waiting| waiting.replies) {
            // The proposer may have stopped waiting.
            let _ = reply.send(Ok(outcome.clone()));
        }
    }
}

/// Time after which an uncommitted proposal is repeated, because it may have been lost with a leader.
const REPEAT_AFTER: Duration = Duration::from_millis(500);

/// Interval between attempts to reopen a failed disk.
const DISK_AGAIN: Duration = Duration::from_secs(2);

/// Maximum number of messages, and of proposals, that share one disk write.
const BATCH_MAX: usize = 256;
