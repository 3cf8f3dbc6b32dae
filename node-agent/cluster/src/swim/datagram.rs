//! Wire format of the SWIM failure detector's datagrams. Every part has a fixed size.
//!
//! ```text
//!   version 2 | sender 8 | refutations 2 | receiver 8 | kind 1 | about 8 | probe 1      30 bytes
//!   where the kind has updates: their number 2, and for each
//!   node and incarnation 8 | refutations 2 | state 1                                    2 + 102 x 11
//!                                                                                       = 1154 of 1162
//! ```
//!
//! `foca` encodes and decodes its messages part by part through [`WireCodec`]. A received datagram is
//! [decoded](Datagram::decode) and validated as a whole before `foca` sees any of it.

use bytes::{Buf, BufMut};
use foca::{Codec, Header, Member, Message, ProbeNumber, State};
use policy::balance::NodeNumber;
use policy::gossip::MESSAGE_BYTES_MAX;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use transport::wire::{self, WireError};

use super::member_id::MemberId;

/// The first two bytes of a datagram, which distinguish it from a [gossip](policy::gossip) datagram.
pub const VERSION: u16 = 0x7301;

/// A SWIM message with piggybacked membership updates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Datagram {
    pub(super) header: Header<MemberId>,
    pub(super) updates: Vec<Member<MemberId>>,
}

/// Error encoding or decoding a SWIM datagram.
#[derive(Debug, thiserror::Error)]
pub enum DatagramError {
    /// The datagram exceeds the maximum size.
    #[error("SWIM datagram of {0} bytes exceeds the limit of {MESSAGE_BYTES_MAX}")]
    TooLong(usize),
    /// The datagram belongs to another version or protocol.
    #[error("SWIM datagram does not start with version {VERSION:#x}")]
    WrongVersion,
    /// The header or an update is malformed.
    #[error("cannot encode or decode a SWIM datagram's header or updates")]
    Wire(#[from] WireError),
    /// The length does not match the message kind and the update count.
    #[error("the length of a SWIM datagram does not match its header")]
    BadLength,
    /// The message kind or member state has an unknown code.
    #[error("SWIM datagram has the unknown message kind or member state {0}")]
    UnknownCode(u8),
}

impl Datagram {
    /// Returns whether `bytes` start with the SWIM version prefix.
    #[must_use]
    pub fn has_version_prefix(bytes: &[u8]) -> bool {
        bytes.starts_with(&VERSION.to_le_bytes())
    }

    /// Decodes and validates a datagram.
    ///
    /// # Errors
    /// Fails if `bytes` are not a well-formed datagram of this version.
    pub fn decode(bytes: &[u8]) -> Result<Datagram, DatagramError> {
        if bytes.len() > MESSAGE_BYTES_MAX {
            return Err(DatagramError::TooLong(bytes.len()));
        }
        let mut rest = bytes.strip_prefix(&VERSION.to_le_bytes()).ok_or(DatagramError::WrongVersion)?;
        let header = WireCodec.decode_header(&mut rest)?;
        let mut updates = Vec::new();
        if has_updates(&header.message) {
            let count = rest.try_get_u16().map_err(|_| DatagramError::BadLength)?;
            if rest.len() != usize::from(count) * UPDATE_BYTES {
                return Err(DatagramError::BadLength);
            }
            while !rest.is_empty() {
                updates.push(WireCodec.decode_member(&mut rest)?);
            }
        }
        if rest.is_empty() { Ok(Datagram { header, updates }) } else { Err(DatagramError::BadLength) }
    }

    /// Encodes the datagram.
    ///
    /// # Errors
    /// [`DatagramError::TooLong`] if it has too many updates.
    pub fn encode(&self) -> Result<Vec<u8>, DatagramError> {
        let mut bytes = Vec::from(VERSION.to_le_bytes());
        WireCodec.encode_header(&self.header, &mut bytes)?;
        if has_updates(&self.header.message) {
            bytes.put_u16(u16::try_from(self.updates.len()).map_err(|_| DatagramError::BadLength)?);
            self.updates.iter().try_for_each(|update| WireCodec.encode_member(update, &mut bytes))?;
        }
        if bytes.len() > MESSAGE_BYTES_MAX { Err(DatagramError::TooLong(bytes.len())) } else { Ok(bytes) }
    }

    /// Returns the sender that the header names.
    #[must_use]
    pub fn sender(&self) -> NodeNumber {
        self.header.src.node
    }
}

/// Returns whether this kind of message carries piggybacked membership updates.
fn has_updates(message: &Message<MemberId>) -> bool {
    !matches!(message, Message::Announce | Message::TurnUndead | Message::Broadcast)
}

/// The codec with which `foca` encodes and decodes the parts of its messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct WireCodec;

impl Codec<MemberId> for WireCodec {
    type Error = DatagramError;

    fn encode_header(&mut self, header: &Header<MemberId>, buffer: impl BufMut) -> Result<(), DatagramError> {
        let no_member = MemberId::default();
        let (kind, subject, probe) = match header.message {
            Message::Ping(probe) => (1, no_member, probe),
            Message::Ack(probe) => (2, no_member, probe),
            Message::PingReq { target, probe_number } => (3, target, probe_number),
            Message::IndirectPing { origin, probe_number } => (4, origin, probe_number),
            Message::IndirectAck { target, probe_number } => (5, target, probe_number),
            Message::ForwardedAck { origin, probe_number } => (6, origin, probe_number),
            Message::Announce => (7, no_member, 0),
            Message::Feed => (8, no_member, 0),
            Message::Gossip => (9, no_member, 0),
            Message::TurnUndead => (10, no_member, 0),
            // Custom broadcasts are not used: SWIM only spreads membership updates here.
            Message::Broadcast => return Err(DatagramError::UnknownCode(0)),
        };
        let (sender, receiver, refutations) = (header.src, header.dst, header.src_incarnation);
        encode_part(&WireHeader { sender, refutations, receiver, kind, subject, probe }, buffer)
    }

    fn decode_header(&mut self, buffer: impl Buf) -> Result<Header<MemberId>, DatagramError> {
        let head: WireHeader = decode_part::<HEADER_BYTES, _>(buffer)?;
        let (subject, probe_number) = (head.subject, head.probe);
        let message = match head.kind {
            1 => Message::Ping(probe_number),
            2 => Message::Ack(probe_number),
            3 => Message::PingReq { target: subject, probe_number },
            4 => Message::IndirectPing { origin: subject, probe_number },
            5 => Message::IndirectAck { target: subject, probe_number },
            6 => Message::ForwardedAck { origin: subject, probe_number },
            7 => Message::Announce,
            8 => Message::Feed,
            9 => Message::Gossip,
            10 => Message::TurnUndead,
            unknown => return Err(DatagramError::UnknownCode(unknown)),
        };
        Ok(Header { src: head.sender, src_incarnation: head.refutations, dst: head.receiver, message })
    }

    fn encode_member(&mut self, member: &Member<MemberId>, buffer: impl BufMut) -> Result<(), DatagramError> {
        let state = match member.state() {
            State::Alive => 1,
            State::Suspect => 2,
            State::Down => 3,
        };
        encode_part(&WireUpdate { member: *member.id(), refutations: member.incarnation(), state }, buffer)
    }

    fn decode_member(&mut self, buffer: impl Buf) -> Result<Member<MemberId>, DatagramError> {
        let update: WireUpdate = decode_part::<UPDATE_BYTES, _>(buffer)?;
        let state = match update.state {
            1 => State::Alive,
            2 => State::Suspect,
            3 => State::Down,
            unknown => return Err(DatagramError::UnknownCode(unknown)),
        };
        Ok(Member::new(update.member, update.refutations, state))
    }
}

/// Fixed-size header that follows the version in every datagram.
#[derive(Serialize, Deserialize)]
struct WireHeader {
    sender: MemberId,
    /// Number of times the sender has refuted a suspicion (SWIM's incarnation number).
    refutations: u16,
    receiver: MemberId,
    kind: u8,
    /// Target or origin of an indirect probe.
    subject: MemberId,
    probe: ProbeNumber,
}

/// A membership update about one node.
#[derive(Serialize, Deserialize)]
struct WireUpdate {
    member: MemberId,
    refutations: u16,
    state: u8,
}

/// Appends an encoded SWIM header or membership update to `buffer`. Fails without writing if it does not fit.
fn encode_part<T: Serialize>(part: &T, mut buffer: impl BufMut) -> Result<(), DatagramError> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES);
    wire::encode_fixint(part, &mut bytes)?;
    if buffer.remaining_mut() < bytes.len() {
        return Err(DatagramError::BadLength);
    }
    buffer.put_slice(&bytes);
    Ok(())
}

/// Decodes a SWIM header or membership update of `LENGTH` bytes from the front of `buffer`.
fn decode_part<const LENGTH: usize, T: DeserializeOwned>(mut buffer: impl Buf) -> Result<T, DatagramError> {
    let mut bytes = [0; LENGTH];
    buffer.try_copy_to_slice(&mut bytes).map_err(|_| DatagramError::BadLength)?;
    wire::decode_fixint(&bytes).map_err(DatagramError::Wire)
}

const HEADER_BYTES: usize = 28;
const UPDATE_BYTES: usize = 11;

/// Maximum number of bytes that `foca` may write: the datagram size minus the version.
pub(super) const FOCA_PAYLOAD_BYTES: usize = MESSAGE_BYTES_MAX - size_of_val(&VERSION);

#[cfg(test)]
mod tests {
    use super::*;
    use policy::gossip;

    fn datagram(message: Message<MemberId>, updates: usize) -> Datagram {
        let start = |node| MemberId { node: NodeNumber(node), incarnation: 2 };
        let header = Header { src: start(1), src_incarnation: 3, dst: start(4), message };
        Datagram { header, updates: vec![Member::new(start(5), 6, State::Suspect); updates] }
    }

    #[test]
    fn a_datagram_has_at_most_1162_bytes() {
        let longest = datagram(Message::Feed, 102);
        let bytes = longest.encode().unwrap();
        assert_eq!((bytes.len(), Datagram::decode(&bytes).unwrap()), (1154, longest));
        assert!(matches!(datagram(Message::Feed, 103).encode(), Err(DatagramError::TooLong(1165))));
    }

    #[test]
    fn wire_format_is_stable() {
        let subject = MemberId { node: NodeNumber(7), incarnation: 8 };
        let bytes = datagram(Message::PingReq { target: subject, probe_number: 9 }, 1).encode().unwrap();
        let head =
            [1, 0x73, 1, 0, 0, 0, 2, 0, 0, 0, 3, 0, 4, 0, 0, 0, 2, 0, 0, 0, 3, 7, 0, 0, 0, 8, 0, 0, 0, 9];
        assert_eq!(bytes[..30], head);
        assert_eq!(bytes[30..], [0, 1, 5, 0, 0, 0, 2, 0, 0, 0, 6, 0, 2]);
    }

    #[test]
    fn malformed_datagrams_are_rejected() {
        let good = datagram(Message::Ping(1), 2).encode().unwrap();
        let decode_error = |bytes: &[u8]| Datagram::decode(bytes).unwrap_err();
        assert!(matches!(decode_error(&good[..good.len() - 1]), DatagramError::BadLength));
        assert!(matches!(decode_error(&[good.clone(), vec![0]].concat()), DatagramError::BadLength));
        assert!(matches!(decode_error(&good[..30]), DatagramError::BadLength));
        assert!(matches!(decode_error(&good[..9]), DatagramError::BadLength));
        assert!(matches!(decode_error(&[0; 1163]), DatagramError::TooLong(1163)));
        assert!(matches!(decode_error(&[0; 40]), DatagramError::WrongVersion));
        for (offset, number) in [(20, 0), (20, 11), (42, 4)] {
            let mut other = good.clone();
            other[offset] = number;
            assert!(matches!(decode_error(&other), DatagramError::UnknownCode(code) if code == number));
        }
        let announce = datagram(Message::Announce, 0).encode().unwrap();
        assert!(matches!(decode_error(&[announce, vec![0, 0]].concat()), DatagramError::BadLength));
    }

    /// Agents that only know the gossip protocol drop SWIM datagrams, and current agents can distinguish the two.
    #[test]
    fn datagram_is_not_mistaken_for_gossip() {
        for updates in [0, 1, 50, 102] {
            let bytes = datagram(Message::Feed, updates).encode().unwrap();
            assert!(Datagram::has_version_prefix(&bytes) && gossip::Message::decode(&bytes).is_err());
        }
    }
}
