//! One end of a direct channel at its guest.

use std::time::{Duration, Instant};

use super::protocol::{ChannelReport, EndConfig, EndContent, EpollWatch, LinkMessage, OtherEnd, ProcessFd};
use super::queue::{Capacity, Queue};

/// The lifecycle phase of one end of a direct channel. The program's calls on it block unless the phase says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// The guests are not connected yet, and calls are still forwarded to home.
    Connecting,
    /// The guest is interrupting the calls on this end that are still pending at home.
    InterruptingCalls,
    /// The guest waits for home to send the bytes that the kernel had buffered.
    AwaitingBufferedData,
    /// This end has received the bytes that home's kernel had buffered, and waits until the other end has too.
    AwaitingPartner,
    /// The guest serves the program's calls on this end, without involving home.
    Open,
    /// The channel is falling back, and this end's buffered data has been sent home.
    FallingBack,
    /// The fallback is taking so long that the other guest may be unreachable. The end polls as neither readable nor
    /// writable, so that a server can continue with its other clients.
    FallbackStalled,
}

/// One end of a direct channel, as its guest warden serves it.
#[derive(Debug)]
pub(crate) struct DirectChannel {
    pub(crate) end: EndConfig,
    pub(crate) other_end: OtherEnd,
    pub(crate) phase: Phase,
    pub(crate) inbound: Queue,
    pub(crate) outbound: Queue,
    pub(crate) epoll_watches: Vec<EpollWatch>,
    /// Whether home has yet to send the epoll entries that watch this end, or to acknowledge their latest change.
    pub(crate) awaits_epoll_sync: bool,
    pub(super) served_calls: u64,
    /// Estimated number of network round trips that the program has waited for on this channel: one for each read after
    /// a write, plus one for each full buffer of data.
    pub(super) round_trips: f64,
    wrote_since_read: bool,
    /// Whether bytes written to this end arrived after the other end had fallen back.
    pub(super) has_undelivered_writes: bool,
    is_other_end_open: bool,
    /// Buffer space freed by reads that have not been acknowledged to the writer yet.
    unacked_read_space: usize,
    /// The phase and the number of served calls at the last timeout check, and the time since which both are unchanged.
    last_progress: Option<((Phase, u64), Instant)>,
}

impl DirectChannel {
    pub(super) fn new(end: EndConfig, partner: OtherEnd) -> DirectChannel {
        DirectChannel {
            inbound: Queue::new(end.inbound),
            outbound: Queue::new(end.outbound),
            end,
            other_end: partner,
            phase: Phase::Connecting,
            epoll_watches: Vec::new(),
            awaits_epoll_sync: true,
            served_calls: 0,
            round_trips: 0.0,
            wrote_since_read: false,
            has_undelivered_writes: false,
            is_other_end_open: false,
            unacked_read_space: 0,
            last_progress: None,
        }
    }

    pub(super) fn load_content(&mut self, content: EndContent) {
        self.inbound.push(&content.inbound.bytes);
        self.outbound.push(&content.outbound.bytes);
        (self.epoll_watches, self.awaits_epoll_sync) = (content.watches, false);
        self.phase = if self.is_other_end_open { Phase::Open } else { Phase::AwaitingPartner };
    }

    pub(super) fn on_other_end_opened(&mut self) {
        self.is_other_end_open = true;
        if self.phase == Phase::AwaitingPartner {
            self.phase = Phase::Open;
        }
    }

    /// Starts the fallback and returns the report for home. Returns `None` if it has already started.
    pub(super) fn fall_back(&mut self) -> Option<ChannelReport> {
        if self.phase >= Phase::FallingBack {
            return None;
        }
        let content = (self.phase >= Phase::AwaitingPartner).then(|| EndContent {
            inbound: self.inbound.to_chunk(),
            outbound: self.outbound.to_chunk(),
            watches: self.epoll_watches.clone(),
        });
        self.phase = Phase::FallingBack;
        Some(ChannelReport::FallbackContent { content, calls: self.served_calls })
    }

    /// Keeps a copy of written bytes until the reader acknowledges them.
    pub(super) fn record_write(&mut self, bytes: &[u8]) {
        self.outbound.push(bytes);
        self.wrote_since_read = true;
        self.record_transfer(bytes.len(), self.end.outbound);
    }

    pub(super) fn consume(&mut self, bytes: usize) {
        let before = self.inbound.kernel_buffer_cost();
        self.inbound.consume(bytes);
        self.unacked_read_space += before - self.inbound.kernel_buffer_cost();
        self.round_trips += f64::from(std::mem::take(&mut self.wrote_since_read));
        self.record_transfer(bytes, self.end.inbound);
    }

    fn record_transfer(&mut self, bytes: usize, capacity: Capacity) {
        self.served_calls += 1;
        self.round_trips += bytes as f64 / capacity.bytes_max() as f64;
    }

    /// Returns the message that tells the writing end how much has been read. Unless the writer requested it, it is
    /// deferred while the writer's queue is nearly empty anyway.
    pub(super) fn take_read_ack(&mut self, is_requested: bool) -> Option<LinkMessage> {
        let writer_may_block =
            self.unacked_read_space + self.inbound.kernel_buffer_cost() >= ALWAYS_WRITABLE_BYTES;
        (self.unacked_read_space > 0 && (is_requested || writer_may_block)).then(|| {
            self.unacked_read_space = 0;
            LinkMessage::ReadUpTo(self.other_end.channel, self.inbound.position)
        })
    }

    /// Returns whether the channel has stayed in one phase without serving a call for too long. An idle channel would
    /// only make two families depend on each other.
    pub(super) fn has_timed_out(&mut self, now: Instant) -> bool {
        let current = (self.phase, self.served_calls);
        self.last_progress.take_if(|(former, _)| *former != current);
        let (_, since) = self.last_progress.get_or_insert((current, now));
        now - *since >= if self.phase == Phase::Open { CHANNEL_IDLE_TIMEOUT } else { PHASE_TIMEOUT }
    }

    pub(crate) fn is_blocking(&self, descriptor: ProcessFd) -> bool {
        self.end.holders.contains(&(descriptor, true))
    }

    /// Returns those of the `wanted` poll events that are ready.
    pub(crate) fn ready_events(&self, wanted: u16) -> u16 {
        let readable = if self.inbound.front().is_some() { READABLE } else { 0 };
        let writable = if self.outbound.is_writable() { self.write_events() } else { 0 };
        if self.phase == Phase::Open { (readable | writable) & wanted } else { 0 }
    }

    /// Returns whether `wanted` includes a write event that is not ready because the queue is full.
    pub(crate) fn is_write_blocked(&self, wanted: u16) -> bool {
        self.phase == Phase::Open && wanted & self.write_events() != 0 && !self.outbound.is_writable()
    }

    fn write_events(&self) -> u16 {
        match self.end.outbound {
            Capacity::None => 0,
            Capacity::Pipe(_) => WRITABLE,
            Capacity::Stream(_) | Capacity::Packets(_) => WRITABLE | libc::POLLWRBAND.cast_unsigned(),
        }
    }
}

const READABLE: u16 = (libc::POLLIN | libc::POLLRDNORM).cast_unsigned();
const WRITABLE: u16 = (libc::POLLOUT | libc::POLLWRNORM).cast_unsigned();

/// Below this fill level, a queue of any supported capacity is writable.
const ALWAYS_WRITABLE_BYTES: usize = 16 << 10;

const CHANNEL_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const PHASE_TIMEOUT: Duration = Duration::from_secs(2);
