//! Identifiers used on the wire: node IDs, process IDs, epochs and warden key hashes.

use std::str::FromStr;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use derive_more::{Debug, Display};
use ring::digest;
use serde::{Deserialize, Serialize};

/// A node ID: the SHA-256 of the public key in the node's certificate (SubjectPublicKeyInfo, DER).
///
/// A certificate that is renewed with the same key keeps the ID. Node names can be reused; IDs cannot.
/// It is printed as its first eight hexadecimal digits, which is enough to distinguish nodes in a message.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[display("{}", to_hex(&_0[..4]))]
#[debug("NodeId({self})")]
pub struct NodeId(pub [u8; 32]);

impl NodeId {
    /// Returns the ID of the node that has this public key.
    #[must_use]
    pub fn from_public_key(subject_public_key_info_der: &[u8]) -> NodeId {
        NodeId(sha256(subject_public_key_info_der))
    }

    /// Formats the ID as 64 hexadecimal digits, the form that [`FromStr`] parses.
    #[must_use]
    pub fn to_hex(self) -> String {
        to_hex(&self.0)
    }
}

/// The SHA-256 of a warden's certificate. The agents exchange it when they offer and accept a migration.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[display("{}", to_hex(_0))]
#[debug("KeyHash({})", to_hex(&_0[..4]))]
pub struct KeyHash(pub [u8; 32]);

impl KeyHash {
    /// Computes the hash of a warden's certificate.
    #[must_use]
    pub fn from_certificate(certificate_der: &[u8]) -> KeyHash {
        KeyHash(sha256(certificate_der))
    }
}

/// A cluster-wide process ID. It is never reused, because a recycled PID on the same home has a different start time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProcessId {
    /// The home node.
    pub home: NodeId,
    /// The PID in the home node's PID namespace.
    pub pid: u32,
    /// Start time in clock ticks since boot, field 22 of `/proc/PID/stat`.
    pub start_ticks: u64,
}

/// The number of one stay of a family on a node. Only home grants epochs; they strictly increase and are never
/// reused.
#[derive(
    Clone, Copy, Debug, Default, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Epoch(pub u64);

impl Epoch {
    /// Returns the epoch that home grants after this one.
    #[must_use]
    pub fn next(self) -> Epoch {
        Epoch(self.0 + 1)
    }
}

/// Error for a string that is not a valid node ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected 64 hexadecimal digits")]
pub struct InvalidNodeId;

/// Parses exactly 64 hexadecimal digits.
impl FromStr for NodeId {
    type Err = InvalidNodeId;

    fn from_str(text: &str) -> Result<NodeId, InvalidNodeId> {
        from_hex(text).map(NodeId).ok_or(InvalidNodeId)
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest::digest(&digest::SHA256, bytes).as_ref());
    hash
}

pub(crate) fn to_hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// Decodes exactly `N` bytes from `2 * N` hexadecimal digits of either case.
pub(crate) fn from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_round_trip_through_hex() {
        let id = NodeId::from_public_key(b"a key");
        assert_eq!(id.to_hex().parse(), Ok(id));
        let hash = KeyHash::from_certificate(b"a certificate");
        assert_eq!(from_hex(&hash.to_string()).map(KeyHash), Some(hash));
    }

    #[test]
    fn invalid_hex_is_rejected() {
        for text in ["", "12345678", &"g".repeat(64), &"0".repeat(65), &"é".repeat(32)] {
            assert_eq!(text.parse::<NodeId>(), Err(InvalidNodeId), "{text}");
        }
    }
}
