//! Stores the memory of a recovery point in an unnamed file, which disappears with its warden.
//!
//! A thread of its own writes the file, so that a slow or full disk costs a family its point, but does not stop its
//! migration.

mod builder;
mod pages;
mod quota;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use bytes::Bytes;
use machine::pid::HomePid;
use migration::travel::pages::PageRun;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use self::builder::MemoryBuilder;
pub(crate) use self::pages::StoredMemory;
pub(crate) use self::quota::DiskQuota;
use crate::memory::LayoutPlan;

/// The reason why the memory of a point cannot be stored or read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    #[error("its recovery point was not written in time")]
    Incomplete,
    #[error("its user's share of the disk has no room for a recovery point")]
    NoSpace,
    #[error("its home has too little memory to write a recovery point")]
    NoMemory,
    #[error("a recovery point cannot hold a locked file mapping, or over 1 MiB of locked and shared memory")]
    UnsupportedMemory,
    #[error("its recovery point is damaged")]
    Damaged,
    #[error("cannot copy the memory of its recovery point")]
    Io(#[from] io::Error),
}

/// A part of a memory transfer.
pub(crate) enum Update {
    Layout(HomePid, LayoutPlan),
    Pages(HomePid, Vec<PageRun>, Bytes),
    /// Pages that are the same as in the previous point, and the sum of their digests.
    UnchangedPages(HomePid, Vec<PageRun>, u64),
    /// The transfer is complete.
    End,
}

/// Where a point is written.
pub(crate) enum Destination {
    NewFile(DiskQuota),
    /// Into the file of this point, whose pages the new one can inherit.
    Beside(Arc<StoredMemory>),
}

/// Takes a copy of a memory transfer. The point is abandoned if this is dropped before [`Update::End`].
#[derive(Default)]
pub(crate) struct PointWriter {
    updates: Option<mpsc::Sender<Update>>,
    /// How much longer the transfer may wait for the disk.
    wait_budget: Duration,
}

/// The outcome of a [`PointWriter`].
pub(crate) type PendingMemory = oneshot::Receiver<Result<StoredMemory, StoreError>>;

impl PointWriter {
    pub(crate) fn start(destination: Destination) -> io::Result<(PointWriter, PendingMemory)> {
        let (updates, inbox) = mpsc::channel(QUEUED_UPDATES_MAX);
        let (done, pending) = oneshot::channel();
        thread::Builder::new()
            .name("point".to_owned())
            .spawn(move || drop(done.send(store(destination, inbox))))?;
        Ok((PointWriter { updates: Some(updates), wait_budget: WAIT_MAX }, pending))
    }

    /// Queues an update, which is built only if there still is a point to write.
    pub(crate) async fn push(&mut self, update: impl FnOnce() -> Update) {
        let Some(updates) = &self.updates else { return };
        let started = Instant::now();
        if !matches!(timeout(self.wait_budget, updates.send(update())).await, Ok(Ok(()))) {
            self.updates = None;
        }
        self.wait_budget =
            (self.wait_budget + WAIT_PER_UPDATE).saturating_sub(started.elapsed()).min(WAIT_MAX);
    }
}

fn store(destination: Destination, mut inbox: mpsc::Receiver<Update>) -> Result<StoredMemory, StoreError> {
    let mut memory = MemoryBuilder::new(destination)?;
    loop {
        match inbox.blocking_recv().ok_or(StoreError::Incomplete)? {
            Update::Layout(pid, plan) => memory.set_layout(pid, plan)?,
            Update::Pages(pid, runs, data) => memory.write(pid, &runs, &data)?,
            Update::UnchangedPages(pid, runs, digest) => memory.inherit(pid, &runs, digest)?,
            Update::End => return Ok(memory.finish()),
        }
    }
}

/// The most shared memory that a point holds. It stays in the warden's memory, because any process may have locked it.
pub(crate) const SHARED_BYTES_MAX: u64 = 1 << 20;

/// Maximum number of updates that wait for the disk, each with up to one batch of pages.
const QUEUED_UPDATES_MAX: usize = 64;
const QUEUED_BYTES_MAX: u64 = (QUEUED_UPDATES_MAX * crate::bulk::BATCH_BYTES) as u64;

/// The longest time for which the disk may hold up a transfer at once.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The time for which the disk may hold up each update on average, which corresponds to 250 MiB/s.
const WAIT_PER_UPDATE: Duration = Duration::from_millis(1);
