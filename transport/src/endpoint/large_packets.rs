//! Sends and receives large packets on a UDP socket, in [fragments](super::fragments).

use std::io::{self, IoSliceMut};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};

use super::datagrams::DatagramSocket;
use super::fragments::{DATAGRAM_BYTES, Reassembler, append_fragments, is_fragment};
use super::low_delay::LargePacketBan;

/// Splits outgoing packets into datagrams.
#[derive(derive_more::Debug, Default)]
pub(super) struct PacketSender {
    #[debug(skip)]
    datagrams: Vec<u8>,
    next_packet_id: u16,
}

impl PacketSender {
    /// Sends a batch of packets without blocking. After `WouldBlock` QUIC repeats the whole batch, and the receiver drops
    /// the packets that it gets twice.
    pub(super) fn try_send(
        &mut self,
        socket: &DatagramSocket,
        transmit: &Transmit<'_>,
        ban: &LargePacketBan,
    ) -> io::Result<()> {
        let packet_bytes = transmit.segment_size.unwrap_or(transmit.contents.len());
        if packet_bytes <= DATAGRAM_BYTES {
            return socket.try_send(transmit);
        }
        let is_banned = ban.is_in_force();
        self.datagrams.clear();
        for packet in transmit.contents.chunks(packet_bytes) {
            // Only the last datagram of a segmented send may be short.
            if !self.datagrams.len().is_multiple_of(DATAGRAM_BYTES) {
                self.flush(socket, transmit)?;
            }
            if packet.len() <= DATAGRAM_BYTES {
                self.datagrams.extend_from_slice(packet);
            } else if !is_banned {
                append_fragments(&mut self.datagrams, packet, self.next_packet_id);
                self.next_packet_id = self.next_packet_id.wrapping_add(1);
            }
        }
        self.flush(socket, transmit)
    }

    fn flush(&mut self, socket: &DatagramSocket, transmit: &Transmit<'_>) -> io::Result<()> {
        let per_send = socket.udp_state.max_gso_segments().min(DATAGRAMS_PER_SEND_MAX);
        for contents in self.datagrams.chunks(per_send * DATAGRAM_BYTES) {
            let segment_size = (contents.len() > DATAGRAM_BYTES).then_some(DATAGRAM_BYTES);
            socket.try_send(&Transmit { contents, segment_size, ..*transmit })?;
        }
        self.datagrams.clear();
        Ok(())
    }
}

/// Turns incoming datagrams into packets.
#[derive(derive_more::Debug)]
pub(super) struct PacketReceiver {
    #[debug(skip)]
    reassembler: Reassembler,
    /// The buffers of the last read. Each holds a run of datagrams from one sender.
    #[debug(skip)]
    buffers: Vec<u8>,
    metas: [RecvMeta; READ_BUFFERS],
    filled_buffers: usize,
    /// The buffer and the offset in it of the next datagram.
    position: (usize, usize),
}

impl Default for PacketReceiver {
    fn default() -> PacketReceiver {
        PacketReceiver {
            reassembler: Reassembler::default(),
            buffers: vec![0; READ_BUFFERS * READ_BUFFER_BYTES],
            metas: Default::default(),
            filled_buffers: 0,
            position: (0, 0),
        }
    }
}

impl PacketReceiver {
    /// Receives packets, one in each of `packets`, and returns their number. Only a fragment that `is_ours` may start a
    /// packet.
    pub(super) fn poll_recv(
        &mut self,
        cx: &mut Context<'_>,
        socket: &DatagramSocket,
        (packets, metas): (&mut [IoSliceMut<'_>], &mut [RecvMeta]),
        is_ours: impl Fn(&[u8]) -> bool,
    ) -> Poll<io::Result<usize>> {
        if self.position.0 == self.filled_buffers {
            let (buffers, _) = self.buffers.as_chunks_mut::<READ_BUFFER_BYTES>();
            let mut buffers = buffers.iter_mut();
            let mut buffers: [_; READ_BUFFERS] =
                std::array::from_fn(|_| IoSliceMut::new(buffers.next().map_or(&mut [], |buffer| buffer)));
            self.filled_buffers = ready!(socket.poll_recv(cx, &mut buffers, &mut self.metas))?;
            self.position = (0, 0);
        }
        let mut count = 0;
        while self.position.0 < self.filled_buffers && count < packets.len() {
            let (index, start) = self.position;
            let meta = self.metas[index];
            let end = meta.len.min(start + meta.stride.max(1));
            self.position = if end == meta.len { (index + 1, 0) } else { (index, end) };
            let datagram = &self.buffers[index * READ_BUFFER_BYTES..][start..end];
            let packet = match is_fragment(datagram) {
                true => self.reassembler.add(meta.addr, datagram, || is_ours(datagram)),
                false => Some(datagram),
            };
            if let Some(packet) = packet
                && let Some(destination) = packets[count].get_mut(..packet.len())
            {
                destination.copy_from_slice(packet);
                metas[count] = RecvMeta { len: packet.len(), stride: packet.len(), ..meta };
                count += 1;
            }
        }
        Poll::Ready(Ok(count))
    }
}

/// Maximum number of packets that QUIC passes in one batch.
pub(super) const PACKETS_PER_BATCH_MAX: usize = 8;

/// Maximum number of datagrams in one segmented send: four full packets. The kernel takes up to 65,507 bytes.
const DATAGRAMS_PER_SEND_MAX: usize = 52;

/// Number of buffers for one read of the socket, and the size of each, which fits the most that the kernel coalesces.
const READ_BUFFERS: usize = 4;
const READ_BUFFER_BYTES: usize = 64 * 1024;
