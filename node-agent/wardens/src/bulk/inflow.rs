//! Receives memory pages and writes them to their processes in the order in which they were sent.

use std::cell::RefCell;
use std::collections::HashMap;
use std::collections::btree_map::Entry;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use migration::travel::digest;
use migration::travel::pages::Run;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use transport::KeyHash;
use transport::channel::Channel;
use transport::endpoint::{Connection, Peer, WardenEndpoint};
use transport::frame::{FrameReceiver, FrameSender};

use super::place::{place, unpacked};
use super::protected::Tracer;
use super::transfers::Transfers;
use super::{Order, PAGES_PER_BATCH, Progress, is_batch};
use crate::memory::{Memory, Placed};

/// The receiving side of the pages thread, with the state of all incoming transfers.
pub(super) struct Inflow {
    orders: mpsc::UnboundedSender<Order>,
    progress: Arc<Progress>,
    pub(super) tracer: Tracer,
    state: RefCell<Transfers>,
    news: Notify,
    /// The latest incoming connection from each peer.
    visitors: RefCell<HashMap<KeyHash, Connection>>,
}

impl Inflow {
    pub(super) fn new(
        orders: mpsc::UnboundedSender<Order>,
        progress: Arc<Progress>,
        tracer: Tracer,
    ) -> Inflow {
        Inflow {
            orders,
            progress,
            tracer,
            state: RefCell::default(),
            news: Notify::new(),
            visitors: RefCell::default(),
        }
    }

    pub(super) fn expect(&self, transfer: u64) {
        *self.state.borrow_mut() = Transfers::starting_at(transfer);
    }

    /// Returns the incoming connection from this peer, waiting briefly if it has not been accepted yet.
    pub(super) async fn visitor(&self, key: KeyHash) -> Result<Connection, String> {
        let dialled = async {
            loop {
                let waiting = self.news.notified();
                let known = self.visitors.borrow().get(&key).cloned();
                if let Some(connection) = known.filter(|connection| connection.end().is_none()) {
                    return connection;
                }
                waiting.await;
            }
        };
        timeout(VISITOR_MAX, dialled).await.map_err(|_| "the home node did not open the connection for the memory transfer".to_owned())
    }

    /// Waits until a transfer is complete, and returns its digest.
    pub(super) async fn received(&self, transfer: u64) -> Result<digest::Transfer, String> {
        loop {
            let waiting = self.news.notified();
            {
                let mut state = self.state.borrow_mut();
                if let Some(failure) = state.failures.get(&transfer).cloned() {
                    state.forget(transfer);
                    return Err(failure);
                }
                if transfer < state.first {
                    return Err("the memory transfer was cancelled".to_owned());
                }
                if state.complete.contains(&transfer) {
                    let sum = state.sums.get(&transfer).copied().unwrap_or_default();
                    state.forget(transfer);
                    return Ok(sum);
                }
            }
            waiting.await;
        }
    }

    async fn take(&self, frame: Memory, tail: &Bytes, answers: &mut FrameSender) -> Result<(), String> {
        let Some(frame) = self.state.borrow_mut().assemble(frame) else { return Ok(()) };
        let transfer = frame.transfer();
        if transfer < self.state.borrow().first {
            return Ok(());
        }
        if self.state.borrow().open() > OPEN_MAX {
            return Err(format!("more than {OPEN_MAX} memory transfers are open"));
        }
        match frame {
            Memory::Layout { .. } | Memory::Batch { .. } if self.has_failed(transfer) => {}
            Memory::Layout { pid, plan, .. } => {
                self.sum(transfer, |sum| sum.mappings(pid, &plan)).map_err(|error| error.to_string())?;
                let (done, answer) = oneshot::channel();
                let ordered = self.orders.send(Order { transfer, pid, plan, done });
                ordered.map_err(|_| "the warden is shutting down".to_owned())?;
                match answer.await.unwrap_or_else(|_| Err("the warden dropped the request to set up the mappings".to_owned())) {
                    Ok(target) => drop(self.state.borrow_mut().targets.insert(pid, target.map(Arc::new))),
                    Err(reason) => self.fail(transfer, format!("cannot set up the memory mappings of process {pid}: {reason}")),
                }
            }
            Memory::Batch { runs, .. } if !is_batch(&runs) => {
                self.fail(transfer, format!("received a batch of more than {PAGES_PER_BATCH} memory pages"));
            }
            Memory::Batch { pid, runs, unpacked_bytes, digest, again, .. } => {
                if !again {
                    self.sum(transfer, |sum| sum.batch(digest));
                }
                let whole = unpacked(tail, unpacked_bytes).ok();
                let Some(data) = whole.filter(|data| digest::batch(pid, &runs, data) == digest) else {
                    self.note_damage(transfer, pid, runs);
                    return Ok(());
                };
                self.progress.add(data.len());
                if let Err(error) = self.place(pid, runs, data).await {
                    self.fail(transfer, format!("cannot write memory pages of process {pid}: {error}"));
                }
            }
            Memory::Part { .. } => self.fail(transfer, "a part inside a part".to_owned()),
            Memory::Mark { number, .. } => self.answer(transfer, number, answers).await?,
            Memory::Complete { number, .. } => {
                if !self.state.borrow().damaged.contains_key(&transfer) {
                    self.state.borrow_mut().complete.insert(transfer);
                    self.news.notify_waiters();
                }
                self.answer(transfer, number, answers).await?;
            }
        }
        Ok(())
    }

    fn sum<T>(&self, transfer: u64, add: impl FnOnce(&mut digest::Transfer) -> T) -> T {
        add(self.state.borrow_mut().sums.entry(transfer).or_default())
    }

    fn has_failed(&self, transfer: u64) -> bool {
        self.state.borrow().failures.contains_key(&transfer)
    }

    async fn place(&self, pid: u32, runs: Vec<Run>, data: Bytes) -> io::Result<()> {
        let target = self.state.borrow().targets.get(&pid).cloned();
        let Some(target) = target.ok_or_else(|| io::Error::other("pages arrived before the process's memory layout"))? else { return Ok(()) };
        if place(pid, &target, &runs, &data).is_ok() {
            return Ok(());
        }
        self.tracer.run(move || place(pid, &target, &runs, &data)).await
    }

    fn note_damage(&self, transfer: u64, pid: u32, runs: Vec<Run>) {
        let mut state = self.state.borrow_mut();
        let damaged = state.damaged.entry(transfer).or_default();
        damaged.push((pid, runs));
        let is_too_much = damaged.len() > DAMAGED_MAX;
        drop(state);
        if is_too_much {
            self.fail(transfer, format!("more than {DAMAGED_MAX} batches of memory pages arrived corrupted"));
        }
    }

    /// Acknowledges a mark, reporting any corrupted batches or the transfer's failure.
    async fn answer(&self, transfer: u64, number: u64, answers: &mut FrameSender) -> Result<(), String> {
        let damaged = self.state.borrow_mut().damaged.remove(&transfer).unwrap_or_default();
        let times = self.times_damaged(transfer, damaged.len());
        if times >= DAMAGED_TIMES_MAX {
            self.fail(transfer, format!("memory pages arrived corrupted {times} times in a row"));
        }
        let failure = self.state.borrow().failures.get(&transfer).map(|reason| reason.as_str().into());
        let damaged = if failure.is_some() { Vec::new() } else { damaged };
        answers.send(&Placed { number, failure, damaged }, &[]).await.map_err(|error| error.to_string())
    }

    /// Counts the consecutive acknowledgements that report corrupted batches. A batch that stays in consecutive reports
    /// was corrupted every time it was sent.
    fn times_damaged(&self, transfer: u64, batches: usize) -> u32 {
        let mut state = self.state.borrow_mut();
        if batches == 0 {
            state.repairs.remove(&transfer);
            return 0;
        }
        tracing::warn!(transfer, batches, "memory pages arrived corrupted");
        let times = state.repairs.entry(transfer).or_default();
        *times += 1;
        *times
    }

    pub(super) fn fail(&self, transfer: u64, reason: String) {
        if let Entry::Vacant(first) = self.state.borrow_mut().failures.entry(transfer) {
            // The sender gets the reason. It either fails the move with it, or sends everything again after the freeze.
            tracing::info!(transfer, %reason, "receiving the memory transfer failed");
            first.insert(reason);
        }
        let mut state = self.state.borrow_mut();
        state.forget(transfer);
        if state.failures.len() > FAILURES_MAX {
            state.failures.pop_first();
        }
        drop(state);
        self.news.notify_waiters();
    }
}

/// Accepts and serves all incoming connections, which peers open to send or fetch memory.
pub(super) async fn accept(endpoint: Rc<WardenEndpoint>, inflow: Rc<Inflow>) {
    while let Some(connection) = endpoint.accept().await {
        if let Peer::Warden(key) = *connection.peer() {
            inflow.visitors.borrow_mut().insert(key, connection.clone());
            inflow.news.notify_waiters();
        }
        tokio::task::spawn_local(serve(connection, Rc::clone(&inflow)));
    }
}

/// Receives memory over one connection, regardless of which side opened it.
pub(super) async fn serve(connection: Connection, inflow: Rc<Inflow>) {
    // Limit the concurrent streams, since each may buffer a frame of pages. The others wait at the sender.
    let places = Arc::new(Semaphore::new(STREAMS_MAX));
    while let Ok(place) = Arc::clone(&places).acquire_owned().await
        && let Some((channel, answers, frames)) = connection.accept().await
    {
        if channel == Channel::Pages {
            let inflow = Rc::clone(&inflow);
            tokio::task::spawn_local(async move {
                read(inflow, frames, answers).await;
                drop(place);
            });
        }
    }
}

async fn read(inflow: Rc<Inflow>, mut frames: FrameReceiver, mut answers: FrameSender) {
    while let Ok(Some((frame, tail))) = frames.recv::<Memory>().await {
        if let Err(reason) = inflow.take(frame, &tail, &mut answers).await {
            return tracing::debug!(%reason, "memory page stream ended");
        }
    }
}

/// Maximum number of concurrent page streams per connection. A sender uses one, plus another after a restart.
const STREAMS_MAX: usize = 8;

/// How long to wait for a connection that home has already started to open.
const VISITOR_MAX: Duration = Duration::from_secs(2);

/// A transfer fails once a batch has arrived corrupted this many times. Something is broken then, and the program
/// should stay where it is.
const DAMAGED_TIMES_MAX: u32 = 3;

/// Maximum number of corrupted batches between two marks. An acknowledgement that lists them all stays far below the
/// frame size limit.
const DAMAGED_MAX: usize = 4096;

/// Maximum number of failed transfers to remember, since more of their frames may still arrive.
const FAILURES_MAX: usize = 256;

/// Maximum number of open transfers. A sender normally has one, and occasionally another for an `execve`.
const OPEN_MAX: usize = 1024;

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_cannot_open_any_number_of_transfers() {
        let inflow = Inflow::new(mpsc::unbounded_channel().0, Arc::default(), Tracer::channel().0);
        let open = || inflow.state.borrow().open();
        (0..10).for_each(|transfer| inflow.note_damage(transfer, 7, Vec::new()));
        (5..20).for_each(|transfer| inflow.fail(transfer, "broken".to_owned()));
        assert_eq!(open(), 5);
        inflow.expect(20);
        assert_eq!(open(), 0);
    }
}
