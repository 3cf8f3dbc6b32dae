//! Carries QUIC packets that are larger than the path's MTU, as several UDP datagrams.
//!
//! Most of QUIC's CPU time goes into each packet, whatever its size: headers, a cipher setup, acknowledgements. The
//! kernel, by contrast, moves a run of equal datagrams as one buffer (GSO and GRO). Large packets in small datagrams
//! therefore cost about as little as jumbo frames, and pass every path that QUIC passes.
//!
//! ```text
//! 0       1                9       10          12
//! | index | connection ID  | count | packet ID | up to 1188 bytes of the packet |
//! ```
//!
//! The index is below 64, so QUIC's fixed bit is clear and distinguishes a fragment from a whole packet. The header is
//! not authenticated: a packet that is assembled wrongly fails QUIC's own authentication, and counts as lost. The
//! connection ID keeps senders who cannot observe the connection out of the reassembly table.
//!
//! One lost fragment loses its whole packet. If that happens often, the [congestion controller](super::low_delay) makes
//! QUIC fall back to packets that need no fragments.

use std::collections::VecDeque;
use std::net::SocketAddr;

/// Returns whether a datagram is a fragment rather than a whole QUIC packet.
pub(super) fn is_fragment(datagram: &[u8]) -> bool {
    datagram.first().is_some_and(|first| first & (LONG_HEADER_BIT | FIXED_BIT) == 0)
}

/// Appends the fragments of a packet to `datagrams`. All but the last have [`DATAGRAM_BYTES`].
pub(super) fn append_fragments(datagrams: &mut Vec<u8>, packet: &[u8], packet_id: u16) {
    // A long header has the version and the length of the connection ID first.
    let id_at = if packet[0] & LONG_HEADER_BIT == 0 { 1 } else { 6 };
    let count = u8::try_from(packet.len().div_ceil(PAYLOAD_BYTES)).unwrap_or(u8::MAX);
    let mut header = [0; HEADER_BYTES];
    header[1..COUNT_OFFSET].copy_from_slice(&packet[id_at..id_at + CONNECTION_ID_BYTES]);
    header[COUNT_OFFSET] = count;
    header[COUNT_OFFSET + 1..].copy_from_slice(&packet_id.to_le_bytes());
    for payload in packet.chunks(PAYLOAD_BYTES) {
        datagrams.extend_from_slice(&header);
        datagrams.extend_from_slice(payload);
        header[0] += 1;
    }
}

/// Collects fragments until their packets are complete.
#[derive(Debug, Default)]
pub(super) struct Reassembler {
    /// The packets that still lack fragments, newest first.
    incomplete: VecDeque<Packet>,
    /// The packet that was completed last. The next packet reuses its buffer.
    complete: Vec<u8>,
}

#[derive(Debug)]
struct Packet {
    from: SocketAddr,
    /// The header that all its fragments share, which is all of it but the index.
    key: [u8; HEADER_BYTES - 1],
    /// One bit for each fragment that has not arrived.
    missing: u32,
    length: usize,
    content: Vec<u8>,
}

impl Reassembler {
    /// Adds a fragment, and returns its packet if that is now complete. Malformed and repeated fragments are dropped, and
    /// so is one that starts a packet and is not `is_expected`.
    pub(super) fn add(
        &mut self,
        from: SocketAddr,
        fragment: &[u8],
        is_expected: impl FnOnce() -> bool,
    ) -> Option<&[u8]> {
        let (&[index, key @ ..], payload) = fragment.split_first_chunk::<HEADER_BYTES>()?;
        let (index, count) = (usize::from(index), usize::from(fragment[COUNT_OFFSET]));
        let has_valid_size =
            payload.len() == PAYLOAD_BYTES || index + 1 == count && payload.len() < PAYLOAD_BYTES;
        if index >= count || count > FRAGMENTS_MAX || !has_valid_size {
            return None;
        }
        let position =
            match self.incomplete.iter().position(|packet| packet.key == key && packet.from == from) {
                Some(position) => position,
                None if is_expected() => {
                    let mut content = std::mem::take(&mut self.complete);
                    content.resize(PACKET_BYTES_MAX, 0);
                    self.incomplete.truncate(INCOMPLETE_PACKETS_MAX - 1);
                    self.incomplete.push_front(Packet {
                        from,
                        key,
                        missing: (1 << count) - 1,
                        length: 0,
                        content,
                    });
                    0
                }
                None => return None,
            };
        let packet = &mut self.incomplete[position];
        if packet.missing & 1 << index == 0 {
            return None;
        }
        packet.content[index * PAYLOAD_BYTES..][..payload.len()].copy_from_slice(payload);
        packet.missing &= !(1 << index);
        packet.length += payload.len();
        if packet.missing != 0 {
            return None;
        }
        let Packet { content, length, .. } = self.incomplete.remove(position)?;
        self.complete = content;
        Some(&self.complete[..length])
    }
}

/// Size of a full fragment, and of the largest packet that is sent whole. Every path that QUIC runs on supports it (RFC
/// 9000, section 14).
pub(super) const DATAGRAM_BYTES: usize = 1200;

/// Size of the largest packet. Four of them fill one segmented send.
pub(super) const PACKET_BYTES_MAX: usize = FRAGMENTS_MAX * PAYLOAD_BYTES;

const FRAGMENTS_MAX: usize = 13;
const PAYLOAD_BYTES: usize = DATAGRAM_BYTES - HEADER_BYTES;
const CONNECTION_ID_BYTES: usize = 8;
const COUNT_OFFSET: usize = 1 + CONNECTION_ID_BYTES;
const HEADER_BYTES: usize = COUNT_OFFSET + 3;

/// Maximum number of packets that wait for fragments. A newer packet replaces the oldest, whose fragments are lost.
const INCOMPLETE_PACKETS_MAX: usize = 8;

/// The bit that is set in the first byte of handshake packets (RFC 9000, section 17.2).
pub(super) const LONG_HEADER_BIT: u8 = 0x80;

/// The bit that is set in the first byte of every QUIC packet, unless the receiver permits otherwise (RFC 9287).
const FIXED_BIT: u8 = 0x40;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn address(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    fn packet(length: usize, seed: usize) -> Vec<u8> {
        let mut packet: Vec<u8> = (0..length).map(|at| u8::try_from((at + seed) % 251).unwrap()).collect();
        packet[0] = FIXED_BIT;
        packet
    }

    fn fragments(packet: &[u8], id: u16) -> Vec<Vec<u8>> {
        let mut datagrams = Vec::new();
        append_fragments(&mut datagrams, packet, id);
        datagrams.chunks(DATAGRAM_BYTES).map(<[u8]>::to_vec).collect()
    }

    fn add_all(reassembler: &mut Reassembler, port: u16, fragments: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let add = |fragment: &Vec<u8>| reassembler.add(address(port), fragment, || true).map(<[u8]>::to_vec);
        fragments.iter().filter_map(add).collect()
    }

    fn shuffled_packets() -> impl Strategy<Value = (Vec<Vec<u8>>, Vec<Vec<u8>>)> {
        let lengths =
            prop::collection::vec(DATAGRAM_BYTES + 1..=PACKET_BYTES_MAX, 1..=INCOMPLETE_PACKETS_MAX);
        lengths.prop_flat_map(|lengths| {
            let packets: Vec<_> =
                lengths.iter().enumerate().map(|(seed, length)| packet(*length, seed)).collect();
            let all: Vec<_> = (0..).zip(&packets).flat_map(|(id, packet)| fragments(packet, id)).collect();
            (Just(packets), Just(all).prop_shuffle())
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn fragments_in_any_order_yield_their_packets((mut packets, all) in shuffled_packets()) {
            prop_assert!(all.iter().all(|datagram| is_fragment(datagram)));
            prop_assert!(!packets.iter().any(|packet| is_fragment(packet)));
            let mut received = add_all(&mut Reassembler::default(), 1, &all);
            received.sort();
            packets.sort();
            prop_assert_eq!(received, packets);
        }

        #[test]
        fn arbitrary_headers_stay_within_the_limits(
            headers in prop::collection::vec((0..16u8, 0..16u8, 0..3u8, 1190..1210usize), 0..200),
        ) {
            let mut reassembler = Reassembler::default();
            for (index, count, id, length) in headers {
                let mut fragment = vec![0; length];
                (fragment[0], fragment[COUNT_OFFSET], fragment[COUNT_OFFSET + 1]) = (index, count, id);
                let packet = reassembler.add(address(1), &fragment, || true);
                prop_assert!(packet.is_none_or(|packet| packet.len() <= PACKET_BYTES_MAX));
                prop_assert!(reassembler.incomplete.len() <= INCOMPLETE_PACKETS_MAX);
            }
        }
    }

    #[test]
    fn a_lost_fragment_loses_only_its_packet() {
        let (mut reassembler, packet) = (Reassembler::default(), packet(5000, 0));
        for id in (0..40).step_by(2) {
            let mut damaged = fragments(&packet, id);
            damaged[2] = damaged[1].clone();
            assert!(add_all(&mut reassembler, 1, &damaged).is_empty());
            assert_eq!(add_all(&mut reassembler, 1, &fragments(&packet, id + 1)), [&packet[..]]);
        }
    }

    #[test]
    fn other_senders_neither_complete_nor_evict_a_packet() {
        let (mut reassembler, packet) = (Reassembler::default(), packet(3000, 0));
        let own = fragments(&packet, 0);
        assert!(add_all(&mut reassembler, 1, &own[..2]).is_empty());
        assert!(add_all(&mut reassembler, 2, &own[2..]).is_empty());
        for id in 1..100 {
            assert_eq!(reassembler.add(address(3), &fragments(&packet, id)[0], || false), None);
        }
        assert_eq!(add_all(&mut reassembler, 1, &own[2..]), [packet]);
    }
}
