//! The unread bytes of one direction, and how many the kernel would take.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The kind of an object with the size of its buffer: `F_GETPIPE_SZ`, or the sender's `SO_SNDBUF`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Capacity {
    /// The other direction of a pipe.
    None,
    /// A pipe.
    Pipe(usize),
    /// A stream socket.
    Stream(usize),
    /// A seqpacket socket. In a queue each packet has its length before it.
    Packets(usize),
}

impl Capacity {
    /// Whether a way can stand for it: the rest of both directions has to fit one message.
    #[must_use]
    pub fn is_usual(self) -> bool {
        match self {
            Capacity::None => true,
            Capacity::Pipe(size) => (64 << 10..=512 << 10).contains(&size),
            Capacity::Stream(size) => (128 << 10..=440 << 10).contains(&size),
            Capacity::Packets(size) => (128 << 10..=240 << 10).contains(&size),
        }
    }

    /// No more than the kernel would count for such bytes of a queue.
    #[must_use]
    pub fn charge(self, bytes: &[u8]) -> usize {
        let count = if let Capacity::Packets(_) = self { packets(bytes).count() } else { 0 };
        bytes.len() + count * PACKET_CHARGE_BYTES
    }

    /// The most that a queue has.
    #[must_use]
    pub fn bytes_max(self) -> usize {
        match self {
            Capacity::None => 0,
            Capacity::Pipe(size) => size,
            Capacity::Stream(size) => size + STREAM_EXCESS_BYTES,
            Capacity::Packets(size) => 2 * size,
        }
    }
}

/// Bytes of one direction, with the position of the first since the way was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stretch {
    /// The position.
    pub at: u64,
    /// The bytes.
    #[serde(with = "transport::wire::bytes")]
    pub bytes: Vec<u8>,
}

impl Stretch {
    /// Adds what another has behind the end of this one, unless no writer can have got rid of so much.
    pub(super) fn extend(&mut self, later: &Stretch, capacity: Capacity) {
        let known = self.at.saturating_add(self.bytes.len() as u64).checked_sub(later.at);
        let new = known.and_then(|known| later.bytes.get(usize::try_from(known).ok()?..));
        let fits = |new: &&[u8]| capacity.charge(&self.bytes) + capacity.charge(new) <= capacity.bytes_max();
        self.bytes.extend_from_slice(new.filter(fits).unwrap_or_default());
    }
}

/// A packet as it stands in a queue.
#[must_use]
pub fn packet(bytes: &[u8]) -> Vec<u8> {
    [&u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes(), bytes].concat()
}

/// The whole packets at the beginning of such bytes.
pub fn packets(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk()?;
        let packet;
        (packet, bytes) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        Some(packet)
    })
}

/// The writer and the reader have one each.
#[derive(Debug)]
pub struct Queue {
    pub(crate) capacity: Capacity,
    /// The position of the first unread byte.
    pub(super) at: u64,
    bytes: Vec<u8>,
    /// So many of them are read.
    skipped: usize,
    /// Where each packet ends.
    ends: VecDeque<u64>,
}

impl Queue {
    /// Empty, at position 0.
    #[must_use]
    pub fn new(capacity: Capacity) -> Queue {
        Queue { capacity, at: 0, bytes: Vec::new(), skipped: 0, ends: VecDeque::new() }
    }

    /// All that is in it.
    #[must_use]
    pub fn unread(&self) -> &[u8] {
        &self.bytes[self.skipped..]
    }

    pub(super) fn stretch(&self) -> Stretch {
        Stretch { at: self.at, bytes: self.unread().to_vec() }
    }

    /// Adds bytes, or whole [packets](packet).
    pub fn push(&mut self, bytes: &[u8]) {
        if let Capacity::Packets(_) = self.capacity {
            let mut end = self.at + self.unread().len() as u64;
            for packet in packets(bytes) {
                end += (LENGTH_BYTES + packet.len()) as u64;
                self.ends.push_back(end);
            }
        }
        if self.skipped >= self.unread().len() {
            self.bytes.drain(..std::mem::take(&mut self.skipped));
        }
        self.bytes.extend_from_slice(bytes);
    }

    /// What one read can get: the next packet, or all bytes.
    pub(crate) fn front(&self) -> Option<&[u8]> {
        match self.capacity {
            Capacity::Packets(_) => packets(self.unread()).next(),
            _ => Some(self.unread()).filter(|bytes| !bytes.is_empty()),
        }
    }

    /// A read has got so many bytes; the rest of a packet is dropped.
    pub(super) fn consume(&mut self, bytes: usize) {
        self.advance(self.ends.front().copied().unwrap_or(self.at + bytes as u64));
    }

    /// All before this position is read.
    pub(super) fn advance(&mut self, to: u64) {
        let bytes =
            usize::try_from(to.saturating_sub(self.at)).unwrap_or(usize::MAX).min(self.unread().len());
        self.skipped += bytes;
        self.at += bytes as u64;
        while self.ends.pop_front_if(|end| *end <= self.at).is_some() {}
    }

    /// No more than the kernel would count for it: a program that never waits at home must not wait here.
    pub(super) fn charge(&self) -> usize {
        self.unread().len() + self.ends.len() * PACKET_CHARGE_BYTES
    }

    /// How many of so many bytes a write gets rid of now.
    #[must_use]
    pub fn takes(&self, wanted: usize) -> usize {
        let room = self.capacity.bytes_max().saturating_sub(self.charge());
        match self.capacity {
            Capacity::Packets(size) if self.charge() < size => wanted,
            Capacity::Packets(_) => 0,
            Capacity::Pipe(_) if room < wanted.min(libc::PIPE_BUF) => 0,
            Capacity::Stream(size) if self.charge() >= size => 0,
            _ => wanted.min(room),
        }
    }

    /// As `poll` says.
    pub(crate) fn is_writable(&self) -> bool {
        match self.capacity {
            Capacity::None => false,
            Capacity::Pipe(size) => self.charge() + libc::PIPE_BUF <= size,
            Capacity::Stream(size) | Capacity::Packets(size) => self.charge() <= size / 4,
        }
    }
}

const LENGTH_BYTES: usize = 4;

/// A stream socket that is not quite full takes one more buffer, which has less than this.
const STREAM_EXCESS_BYTES: usize = 40 << 10;

/// The kernel counts at least this for a packet beside its bytes, and for both together at most twice their sum.
const PACKET_CHARGE_BYTES: usize = 572;
