//! The queue of unread bytes for one direction of a channel, with a model of the kernel's buffer limits.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The kind and buffer size in bytes of one direction of a pipe or socket: `F_GETPIPE_SZ`, or the sender's `SO_SNDBUF`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Capacity {
    /// The unused direction of a pipe.
    None,
    /// A pipe.
    Pipe(usize),
    /// A stream socket.
    Stream(usize),
    /// A seqpacket socket. In a queue, each packet is prefixed with its length.
    Packets(usize),
}

impl Capacity {
    /// Returns whether a direct channel supports this buffer size. On fallback, the buffered data of both directions
    /// must fit in one message to home.
    #[must_use]
    pub fn is_supported(self) -> bool {
        match self {
            Capacity::None => true,
            Capacity::Pipe(size) => (64 << 10..=512 << 10).contains(&size),
            Capacity::Stream(size) => (128 << 10..=440 << 10).contains(&size),
            Capacity::Packets(size) => (128 << 10..=240 << 10).contains(&size),
        }
    }

    /// Returns a lower bound on the buffer space that the kernel would charge for these queued bytes.
    #[must_use]
    pub fn kernel_buffer_cost(self, bytes: &[u8]) -> usize {
        let count = if let Capacity::Packets(_) = self { split_packets(bytes).count() } else { 0 };
        bytes.len() + count * PACKET_OVERHEAD_BYTES
    }

    /// Returns the maximum number of bytes that a queue can hold.
    #[must_use]
    pub fn bytes_max(self) -> usize {
        match self {
            Capacity::None => 0,
            Capacity::Pipe(size) => size,
            Capacity::Stream(size) => size + SNDBUF_OVERSHOOT_BYTES,
            Capacity::Packets(size) => 2 * size,
        }
    }
}

/// A range of bytes from one direction of a channel, with its stream position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamChunk {
    /// Stream position of the first byte, counted from the opening of the channel.
    pub position: u64,
    /// The bytes of the stream, starting at `position`.
    #[serde(with = "transport::wire::bytes")]
    pub bytes: Vec<u8>,
}

impl StreamChunk {
    /// Appends the part of `later` that follows this chunk. Returns false if bytes are lost instead, because `later`
    /// leaves a gap or the total exceeds what any writer could have queued.
    #[must_use]
    pub(super) fn extend(&mut self, later: &StreamChunk, capacity: Capacity) -> bool {
        let end = self.position.saturating_add(self.bytes.len() as u64);
        let Some(overlap) = end.checked_sub(later.position) else { return false };
        let new = later.bytes.get(usize::try_from(overlap).unwrap_or(usize::MAX)..).unwrap_or_default();
        let cost = |bytes: &[u8]| capacity.kernel_buffer_cost(bytes);
        // A queue that is almost full accepts a packet of the largest size, whose overhead comes on top.
        let overhead =
            if let Capacity::Packets(_) = capacity { PACKET_PREFIX_BYTES + PACKET_OVERHEAD_BYTES } else { 0 };
        let cost_max = capacity.bytes_max() + overhead;
        let fits = new.is_empty() || cost(&self.bytes) + cost(new) <= cost_max;
        if fits {
            self.bytes.extend_from_slice(new);
        }
        fits
    }
}

/// Encodes a packet for a queue by prefixing its length.
#[must_use]
pub fn encode_packet(bytes: &[u8]) -> Vec<u8> {
    [&u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes(), bytes].concat()
}

/// Iterates over the complete length-prefixed packets at the start of `bytes`.
pub fn split_packets(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk()?;
        let packet;
        (packet, bytes) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        Some(packet)
    })
}

/// The unread bytes of one direction of a direct channel. The writer's and the reader's guest each keep a copy.
#[derive(Debug)]
pub struct Queue {
    pub(crate) capacity: Capacity,
    /// Stream position of the first unread byte.
    pub(super) position: u64,
    bytes: Vec<u8>,
    /// Number of leading bytes in `bytes` that have already been read.
    consumed_bytes: usize,
    /// End position of each queued packet.
    packet_ends: VecDeque<u64>,
}

impl Queue {
    /// Creates an empty queue at position 0.
    #[must_use]
    pub fn new(capacity: Capacity) -> Queue {
        Queue { capacity, position: 0, bytes: Vec::new(), consumed_bytes: 0, packet_ends: VecDeque::new() }
    }

    /// Returns all unread bytes.
    #[must_use]
    pub fn unread(&self) -> &[u8] {
        &self.bytes[self.consumed_bytes..]
    }

    pub(super) fn to_chunk(&self) -> StreamChunk {
        StreamChunk { position: self.position, bytes: self.unread().to_vec() }
    }

    /// Appends written data to the queue: stream bytes, or whole packets.
    pub fn push(&mut self, bytes: &[u8]) {
        if let Capacity::Packets(_) = self.capacity {
            let mut end = self.position + self.unread().len() as u64;
            for packet in split_packets(bytes) {
                end += (PACKET_PREFIX_BYTES + packet.len()) as u64;
                self.packet_ends.push_back(end);
            }
        }
        if self.consumed_bytes >= self.unread().len() {
            self.bytes.drain(..std::mem::take(&mut self.consumed_bytes));
        }
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the data available to one read: the next packet, or all bytes.
    pub(crate) fn front(&self) -> Option<&[u8]> {
        match self.capacity {
            Capacity::Packets(_) => split_packets(self.unread()).next(),
            _ => Some(self.unread()).filter(|bytes| !bytes.is_empty()),
        }
    }

    /// Removes the `bytes` that a read returned. The rest of a partly read packet is dropped.
    pub(super) fn consume(&mut self, bytes: usize) {
        self.mark_read_until(self.packet_ends.front().copied().unwrap_or(self.position + bytes as u64));
    }

    /// Marks everything before position `to` as read.
    pub(super) fn mark_read_until(&mut self, to: u64) {
        let bytes =
            usize::try_from(to.saturating_sub(self.position)).unwrap_or(usize::MAX).min(self.unread().len());
        self.consumed_bytes += bytes;
        self.position += bytes as u64;
        while self.packet_ends.pop_front_if(|end| *end <= self.position).is_some() {}
    }

    /// Returns a lower bound on the buffer space that the kernel would charge, so that a program that never blocks at
    /// home does not block here.
    pub(super) fn kernel_buffer_cost(&self) -> usize {
        self.unread().len() + self.packet_ends.len() * PACKET_OVERHEAD_BYTES
    }

    /// Returns how many of `wanted` bytes a write can queue without blocking.
    #[must_use]
    pub fn writable_len(&self, wanted: usize) -> usize {
        let free = self.capacity.bytes_max().saturating_sub(self.kernel_buffer_cost());
        match self.capacity {
            Capacity::Packets(size) if self.kernel_buffer_cost() < size => wanted,
            Capacity::Packets(_) => 0,
            Capacity::Pipe(_) if free < wanted.min(libc::PIPE_BUF) => 0,
            Capacity::Stream(size) if self.kernel_buffer_cost() >= size => 0,
            _ => wanted.min(free),
        }
    }

    /// Returns whether `poll` would report the queue as writable.
    pub(crate) fn is_writable(&self) -> bool {
        match self.capacity {
            Capacity::None => false,
            Capacity::Pipe(size) => self.kernel_buffer_cost() + libc::PIPE_BUF <= size,
            Capacity::Stream(size) | Capacity::Packets(size) => self.kernel_buffer_cost() <= size / 4,
        }
    }
}

const PACKET_PREFIX_BYTES: usize = 4;

/// Upper bound on how far a stream socket can exceed its `SO_SNDBUF`: when nearly full, it accepts one more buffer.
const SNDBUF_OVERSHOOT_BYTES: usize = 40 << 10;

/// The kernel's minimum overhead per packet. It charges at most twice the sum of this and the packet's length.
const PACKET_OVERHEAD_BYTES: usize = 572;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extending_a_chunk_reports_lost_bytes() {
        let extend = |position, length, capacity| {
            let mut chunk = StreamChunk { position: 10, bytes: vec![1; 4] };
            let later = StreamChunk { position, bytes: vec![2; length] };
            (chunk.extend(&later, Capacity::Pipe(capacity)), chunk.bytes.len())
        };
        assert_eq!(extend(12, 6, 8), (true, 8));
        assert_eq!(extend(0, 0, 2), (true, 4), "a large backlog loses nothing if nothing is added");
        assert_eq!(extend(12, 7, 8), (false, 4), "too much data");
        assert_eq!(extend(15, 1, 8), (false, 4), "a gap");
    }
}
