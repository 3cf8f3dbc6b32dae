//! Wire format of a gossip datagram, which never exceeds the size that QUIC guarantees on every path.
//!
//! ```text
//!   version 2 | cluster 4 | sender 4 | incarnation 4 | number 4 | flags 1      19 bytes
//!   entries: their number 8, and 32 bytes each                                 8 + 32 x 32
//!   updates: their length 8, and so many bytes; there are none yet             8 + 103
//!                                                                              = 1162
//! ```

use serde::{Deserialize, Serialize};
use transport::wire::{self, WireError};

use super::entry::LoadEntry;

/// Maximum message size, in bytes: the payload of a QUIC datagram on a path with an MTU of 1200 bytes.
pub const MESSAGE_BYTES_MAX: usize = 1162;

/// Maximum number of load entries in a message.
pub const LOAD_ENTRIES_MAX: usize = 32;

/// Gossip protocol version. The high byte is the letter `g`, so that zeroed memory never matches.
pub const VERSION: u16 = 0x6701;

/// A gossip message with the loads of several nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// Protocol version, always [`VERSION`].
    pub version: u16,
    /// ID of the sender's cluster.
    pub cluster: u32,
    /// The sender's node number.
    pub sender: u32,
    /// Incarnation of the sender's agent, which increases with each start.
    pub incarnation: u32,
    /// Sequence number of the message.
    pub sequence: u32,
    /// Reserved flags; none are defined yet.
    pub flags: u8,
    /// The sender's own entry, followed by the most recent entries that it knows.
    pub entries: Vec<LoadEntry>,
    /// Reserved for later versions. Liveness updates travel in separate SWIM datagrams.
    pub updates: Vec<u8>,
}

/// Error encoding or decoding a gossip message.
#[derive(Debug, thiserror::Error)]
pub enum MessageError {
    /// The message exceeds the maximum datagram size.
    #[error("gossip message of {0} bytes exceeds the limit of {MESSAGE_BYTES_MAX}")]
    TooLong(usize),
    /// The message is malformed.
    #[error("malformed gossip message")]
    Wire(#[from] WireError),
    /// The message has an unsupported version.
    #[error("gossip message has version {0:#x}, expected {VERSION:#x}")]
    Version(u16),
}

impl Message {
    /// Encodes the message.
    ///
    /// # Errors
    /// [`MessageError::TooLong`] if it would exceed [`MESSAGE_BYTES_MAX`].
    pub fn encode(&self) -> Result<Vec<u8>, MessageError> {
        let mut bytes = Vec::with_capacity(MESSAGE_BYTES_MAX);
        wire::encode_fixint(self, &mut bytes)?;
        if bytes.len() > MESSAGE_BYTES_MAX { Err(MessageError::TooLong(bytes.len())) } else { Ok(bytes) }
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// Fails if `bytes` are too long, malformed or of another version.
    pub fn decode(bytes: &[u8]) -> Result<Message, MessageError> {
        if bytes.len() > MESSAGE_BYTES_MAX {
            return Err(MessageError::TooLong(bytes.len()));
        }
        let message: Message = wire::decode_fixint(bytes)?;
        if message.version == VERSION { Ok(message) } else { Err(MessageError::Version(message.version)) }
    }

    /// Returns the encoded length, in bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        HEADER_BYTES + LENGTH_PREFIX_BYTES * 2 + self.entries.len() * LOAD_ENTRY_BYTES + self.updates.len()
    }
}

const HEADER_BYTES: usize = 19;
const LENGTH_PREFIX_BYTES: usize = 8;
const LOAD_ENTRY_BYTES: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    /// Bytes that remain for `updates` in a message with the maximum number of entries.
    const UPDATE_BYTES_MAX: usize =
        MESSAGE_BYTES_MAX - HEADER_BYTES - LENGTH_PREFIX_BYTES * 2 - LOAD_ENTRIES_MAX * LOAD_ENTRY_BYTES;

    pub(crate) fn message(entries: usize, updates: usize) -> Message {
        let entry = LoadEntry { node: u32::MAX, mem_total_mib: u32::MAX, ..LoadEntry::default() };
        Message {
            version: VERSION,
            cluster: u32::MAX,
            sender: 7,
            incarnation: 1,
            sequence: 2,
            flags: 0,
            entries: vec![entry; entries],
            updates: vec![255; updates],
        }
    }

    #[test]
    fn a_datagram_has_at_most_1162_bytes() {
        let longest = message(LOAD_ENTRIES_MAX, UPDATE_BYTES_MAX);
        let bytes = longest.encode().unwrap();
        assert_eq!((bytes.len(), longest.encoded_len()), (1162, 1162));
        assert_eq!(Message::decode(&bytes).unwrap(), longest);
        assert_eq!(message(0, 0).encode().unwrap().len(), message(0, 0).encoded_len());
        assert!(matches!(message(LOAD_ENTRIES_MAX + 1, 103).encode(), Err(MessageError::TooLong(1194))));
        assert!(matches!(message(LOAD_ENTRIES_MAX, 104).encode(), Err(MessageError::TooLong(1163))));
    }

    #[test]
    fn malformed_messages_are_rejected() {
        let good = message(1, 3).encode().unwrap();
        assert!(matches!(Message::decode(&good[..good.len() - 1]), Err(MessageError::Wire(_))));
        assert!(matches!(Message::decode(&[good.clone(), vec![0]].concat()), Err(MessageError::Wire(_))));
        assert!(matches!(Message::decode(&vec![0; 1163]), Err(MessageError::TooLong(1163))));
        let mut other = good;
        other[0] = 9;
        assert!(matches!(Message::decode(&other), Err(MessageError::Version(0x6709))));
    }

    #[test]
    fn entry_wire_format_is_stable() {
        let entry =
            LoadEntry { node: 1, incarnation: 2, age_10ms: 3, cores_x64: 256, ..LoadEntry::default() };
        let mut bytes = Vec::new();
        wire::encode_fixint(&entry, &mut bytes).unwrap();
        assert_eq!(bytes.len(), LOAD_ENTRY_BYTES);
        assert_eq!(bytes[..12], [1, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 1]);
    }
}
