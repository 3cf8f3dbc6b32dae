//! Write-behind: the guest completes a `write` to a regular file before home has executed it.
//!
//! Home gives a descriptor a short-lived *grant* if a write to it can neither block on another process nor fail. The guest then
//! collects the bytes in *batches*, which the shadow thread writes in order with the thread's other messages. Each
//! confirmation renews the grant. Small batches are [`BATCH_INTERVAL`] apart, because each costs as much as a forwarded call.
//!
//! Only a process with one thread and no shared memory on the guest gets grants. Whatever it tells another process therefore follows
//! its writes on the same stream, or goes by a direct channel, which must wait for [`WriteLogs::is_confirmed`].

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use machine::pid::HomePid;

use super::CONTACT_VALIDITY;
use crate::protocol::{BATCH_BYTES_MAX, WriteBatch};

/// The writes of one family that home has not confirmed, and its grants.
#[derive(Debug, Default)]
pub struct WriteLogs {
    threads: HashMap<HomePid, ThreadLog>,
    last_batch: u64,
    /// The batches that are ready to be sent.
    ready: VecDeque<(HomePid, WriteBatch, Vec<u8>)>,
}

#[derive(Debug, Default)]
struct ThreadLog {
    /// The time at which each grant ends.
    grants: BTreeMap<i32, Instant>,
    /// The batch that is being collected.
    unsent: Option<(i32, Vec<u8>)>,
    unconfirmed: VecDeque<SentBatch>,
    /// When the last batch with bytes was sent.
    flushed_at: Option<Instant>,
    /// The time of the last forwarded write, and the number of writes in quick succession up to it.
    series: Option<(Instant, u32)>,
    refusals: BTreeMap<i32, Refusal>,
}

#[derive(Debug)]
struct SentBatch {
    batch: WriteBatch,
    bytes: usize,
    /// The time at which the batch was sent, or `None` if its confirmation must not start a grant.
    sent_at: Option<Instant>,
}

/// The exponential backoff for a descriptor that home has refused a grant.
#[derive(Debug, Default)]
struct Refusal {
    interval: u32,
    writes_left: u32,
}

impl WriteLogs {
    /// Returns whether [`WriteLogs::append`] may take a write of `bytes` bytes.
    #[must_use]
    pub fn accepts(&self, tid: HomePid, fd: i32, bytes: usize, now: Instant) -> bool {
        self.threads.get(&tid).is_some_and(|log| {
            let unsent = log.unsent.as_ref().map_or(0, |(_, data)| data.len());
            let sent: usize = log.unconfirmed.iter().map(|sent| sent.bytes).sum();
            log.grants.get(&fd).is_some_and(|end| now < *end)
                && (1..=BATCH_BYTES_MAX).contains(&bytes)
                && sent + unsent + bytes <= UNCONFIRMED_BYTES_MAX
                && log.unconfirmed.len() < UNCONFIRMED_BATCHES_MAX
        })
    }

    /// Logs a write that [`WriteLogs::accepts`] has admitted.
    pub fn append(&mut self, tid: HomePid, fd: i32, data: &[u8], now: Instant) {
        let fits =
            |(other, unsent): &(i32, Vec<u8>)| *other == fd && unsent.len() + data.len() <= BATCH_BYTES_MAX;
        if !self.threads.get(&tid).is_some_and(|log| log.unsent.as_ref().is_some_and(fits)) {
            self.flush(tid, now);
        }
        let log = self.threads.entry(tid).or_default();
        log.unsent.get_or_insert((fd, Vec::new())).1.extend_from_slice(data);
        log.series = Some((now, SERIES_MIN));
    }

    /// Makes the batches that are due ready to be sent. It must follow every other change, and be repeated at the returned time.
    pub fn flush_due(&mut self, now: Instant) -> Option<Instant> {
        let is_due = |log: &ThreadLog| log.due_at(now).is_some_and(|due| due <= now);
        let due: Vec<HomePid> =
            self.threads.iter().filter(|(_, log)| is_due(log)).map(|(tid, _)| *tid).collect();
        due.into_iter().for_each(|tid| self.flush(tid, now));
        self.threads.values().filter_map(|log| log.due_at(now)).min()
    }

    /// Counts a write that is about to be forwarded, and asks for a grant if writes follow each other quickly.
    pub fn on_forwarded_write(&mut self, tid: HomePid, fd: i32, now: Instant) {
        let log = self.threads.entry(tid).or_default();
        let recent = log.series.filter(|(last, _)| now.duration_since(*last) < CONTACT_VALIDITY);
        let count = recent.map_or(1, |(_, count)| count.saturating_add(1));
        log.series = Some((now, count));
        if count < SERIES_MIN || log.grants.get(&fd).is_some_and(|end| now < *end) {
            return;
        }
        if let Some(refusal) = log.refusals.get_mut(&fd).filter(|refusal| refusal.writes_left > 0) {
            refusal.writes_left -= 1;
            return;
        }
        self.flush(tid, now);
        self.send(tid, fd, Vec::new(), now);
    }

    /// Makes the thread's collected bytes ready to be sent. This must precede each of its other messages.
    pub fn flush(&mut self, tid: HomePid, now: Instant) {
        if let Some((fd, data)) = self.threads.get_mut(&tid).and_then(|log| log.unsent.take()) {
            self.send(tid, fd, data, now);
        }
    }

    fn send(&mut self, tid: HomePid, fd: i32, data: Vec<u8>, now: Instant) {
        let log = self.threads.entry(tid).or_default();
        self.last_batch += 1;
        let batch = WriteBatch { number: self.last_batch, fd };
        log.flushed_at = if data.is_empty() { log.flushed_at } else { Some(now) };
        let is_granted = data.is_empty() || log.grants.contains_key(&fd);
        log.unconfirmed.push_back(SentBatch { batch, bytes: data.len(), sent_at: is_granted.then_some(now) });
        self.ready.push_back((tid, batch, data));
    }

    /// Handles home's confirmation of a batch, which says whether its descriptor has a grant.
    pub fn on_confirmed(&mut self, tid: HomePid, number: u64, is_granted: bool, now: Instant) {
        let Some(log) = self.threads.get_mut(&tid) else { return };
        let Some(SentBatch { batch, sent_at, .. }) =
            log.unconfirmed.pop_front_if(|sent| sent.batch.number == number)
        else {
            return;
        };
        if !is_granted {
            log.on_refused(batch.fd);
        } else if let Some(sent_at) = sent_at {
            log.grants.retain(|_, end| now < *end);
            log.grants.insert(batch.fd, sent_at + CONTACT_VALIDITY);
            log.refusals.remove(&batch.fd);
        }
    }

    /// Ends a thread's grants, before it does anything that could change a descriptor or what home has checked.
    pub fn end_grants(&mut self, tid: HomePid) {
        self.threads.get_mut(&tid).into_iter().for_each(ThreadLog::end_grants);
    }

    /// Ends the grants of all threads.
    pub fn end_all_grants(&mut self) {
        self.threads.values_mut().for_each(ThreadLog::end_grants);
    }

    /// Returns whether home has executed all writes of a thread.
    #[must_use]
    pub fn is_confirmed(&self, tid: HomePid) -> bool {
        self.threads.get(&tid).is_none_or(|log| log.unsent.is_none() && log.unconfirmed.is_empty())
    }

    /// Returns whether home has executed all writes of the threads that still exist.
    #[must_use]
    pub fn are_all_confirmed(&self) -> bool {
        self.threads.keys().all(|tid| self.is_confirmed(*tid))
    }

    /// Drops the state of a thread that has exited, after its log was flushed.
    pub fn remove_thread(&mut self, tid: HomePid) {
        self.threads.remove(&tid);
    }

    /// Returns the next batch for a thread's call stream, with its bytes.
    pub fn next_batch(&mut self) -> Option<(HomePid, WriteBatch, Vec<u8>)> {
        self.ready.pop_front()
    }
}

impl ThreadLog {
    /// Returns when to send the collected bytes, or `None` if there are none or they wait for a confirmation.
    fn due_at(&self, now: Instant) -> Option<Instant> {
        let (fd, data) = self.unsent.as_ref().filter(|_| self.unconfirmed.is_empty())?;
        let can_grow = self.grants.contains_key(fd) && data.len() < SMALL_BATCH_BYTES;
        Some(self.flushed_at.filter(|_| can_grow).map_or(now, |last| last + BATCH_INTERVAL))
    }

    fn end_grants(&mut self) {
        self.grants.clear();
        self.series = None;
        self.unconfirmed.iter_mut().for_each(|sent| sent.sent_at = None);
    }

    fn on_refused(&mut self, fd: i32) {
        self.grants.remove(&fd);
        if self.refusals.len() == REFUSALS_MAX && !self.refusals.contains_key(&fd) {
            self.refusals.pop_last();
        }
        let refusal = self.refusals.entry(fd).or_default();
        refusal.interval = (2 * refusal.interval).clamp(RETRY_WRITES_MIN, RETRY_WRITES_MAX);
        refusal.writes_left = refusal.interval;
    }
}

/// Minimum time between two batches of less than [`SMALL_BATCH_BYTES`]. It leaves half of a grant for the round trip.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
const SMALL_BATCH_BYTES: usize = 64 << 10;

/// Number of writes in quick succession from which a grant is requested.
const SERIES_MIN: u32 = 3;

/// Limits for one thread. Beyond them a write is forwarded, and so waits for the earlier ones.
const UNCONFIRMED_BYTES_MAX: usize = 3 * BATCH_BYTES_MAX;
const UNCONFIRMED_BATCHES_MAX: usize = 16;

/// Number of forwarded writes between two requests for a descriptor that was refused.
const RETRY_WRITES_MIN: u32 = 32;
const RETRY_WRITES_MAX: u32 = 4096;

/// Maximum number of refused descriptors that are remembered for one thread.
const REFUSALS_MAX: usize = 64;

#[cfg(test)]
mod tests;
