//! Protocol version negotiation, which happens only through ALPN in the handshake.
//!
//! An endpoint offers its versions newest first. Agents offer all of theirs, so that every release stays reachable
//! while a cluster is upgraded node by node. Peers without a common version fall back to the fixed ALPN ID
//! `homing-version`. The server then closes the connection and lists its versions, so that the error can show those of
//! both sides.

use itertools::Itertools;

/// The purpose of a connection. Each protocol has its own ALPN IDs, which start with its printed name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
pub(crate) enum Protocol {
    /// Between agents; both present a certificate from the cluster's CA.
    #[strum(to_string = "homing")]
    Agent,
    /// Between two wardens; both present the key that their agents announced.
    #[strum(to_string = "homing-warden")]
    Warden,
    /// From a joining node, which has no certificate yet, to an agent.
    #[strum(to_string = "homing-join")]
    Join,
}

/// The version of the protocol between the wardens of one family. Any change to their messages needs a new one. There
/// is no fallback: a family keeps its wardens through an upgrade, and migrates only between wardens of one version.
pub const FAMILY_PROTOCOL_VERSION: u16 = 5;

/// [`FAMILY_PROTOCOL_VERSION`] as a pseudo CPU feature, which a home warden adds to the features that a migrating
/// family needs. The migration offer has no field for the version, and must pass unchanged through agents of any
/// release.
pub const PROTOCOL_PSEUDO_CPU_FLAG: &str = "homing-warden/5";

/// The newest version of the protocol of direct channels, which connect guest wardens of different families.
const DIRECT_CHANNEL_VERSION: u16 = 2;

/// The first version of the protocol between agents that uses the [extensible](crate::wire::extensible) encoding.
pub const FIRST_MSGPACK_VERSION: u16 = 2;

/// The protocol versions that an endpoint offers, newest first. A change that old peers would misread needs a new one.
#[derive(Clone, Debug, derive_more::Display, PartialEq, Eq)]
#[display("{}", _0.iter().join(", "))]
pub struct Versions(Vec<u16>);

/// Version 1, the only version of the join protocol and of the protocol between relays.
impl Default for Versions {
    fn default() -> Versions {
        Versions(vec![1])
    }
}

impl Versions {
    /// Returns every version of the protocol between agents.
    #[must_use]
    pub fn for_agents() -> Versions {
        Versions((1..=FIRST_MSGPACK_VERSION).rev().collect())
    }

    /// Returns the only version that the wardens of one family accept from each other.
    #[must_use]
    pub fn for_family() -> Versions {
        Versions(vec![FAMILY_PROTOCOL_VERSION])
    }

    /// Returns the versions for direct channels, whose two ends may belong to wardens of different releases.
    #[must_use]
    pub fn for_direct_channels() -> Versions {
        Versions::simulating_newest(DIRECT_CHANNEL_VERSION)
    }

    /// Returns the versions that a build with `newest` as its newest version would offer. Tests use it to simulate
    /// older or newer nodes.
    #[must_use]
    pub fn simulating_newest(newest: u16) -> Versions {
        Versions([newest, newest.saturating_sub(1)].into_iter().filter(|version| *version > 0).collect())
    }

    /// Returns the ALPN IDs for these protocols, newest first, followed by the fallback ID.
    pub(crate) fn alpn_ids(&self, protocols: &[Protocol]) -> Vec<Vec<u8>> {
        let pairs = protocols.iter().cartesian_product(&self.0);
        let ids = pairs.map(|(protocol, version)| alpn_id(*protocol, *version));
        ids.chain([FALLBACK_ALPN_ID.to_vec()]).collect()
    }

    /// Maps a negotiated ALPN ID to its protocol and version. Returns `None` if it is not one of these versions.
    pub(crate) fn parse_alpn(&self, negotiated: &[u8]) -> Option<(Protocol, u16)> {
        [Protocol::Agent, Protocol::Warden, Protocol::Join].into_iter().find_map(|protocol| {
            let version = self.0.iter().find(|version| negotiated == alpn_id(protocol, **version))?;
            Some((protocol, *version))
        })
    }
}

fn alpn_id(protocol: Protocol, version: u16) -> Vec<u8> {
    format!("{protocol}/{version}").into_bytes()
}

/// Fallback ALPN ID that lets peers without a common version complete the handshake and report the mismatch.
const FALLBACK_ALPN_ID: &[u8] = b"homing-version";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_most_two_versions_newest_first() {
        assert!(Versions::default().0.len() <= 2);
        assert!(Versions::default().0.is_sorted_by(|newer, older| newer > older));
        assert_eq!(Versions::simulating_newest(3).to_string(), "3, 2");
        assert_eq!(Versions::for_agents().to_string(), "2, 1");
        assert_eq!(Versions::simulating_newest(1), Versions::default());
    }

    #[test]
    fn the_alpn_ids_are_stable() {
        let versions = Versions::default();
        assert_eq!(versions.alpn_ids(&[Protocol::Agent]), [b"homing/1".to_vec(), b"homing-version".to_vec()]);
        assert_eq!(
            Versions::for_family().alpn_ids(&[Protocol::Warden])[0],
            PROTOCOL_PSEUDO_CPU_FLAG.as_bytes()
        );
        assert_eq!(versions.alpn_ids(&[Protocol::Warden, Protocol::Join])[0], b"homing-warden/1");
        assert_eq!(versions.alpn_ids(&[Protocol::Warden, Protocol::Join])[1], b"homing-join/1");
    }

    #[test]
    fn only_offered_alpn_ids_are_accepted() {
        let versions = Versions::simulating_newest(2);
        assert_eq!(versions.parse_alpn(b"homing/2"), Some((Protocol::Agent, 2)));
        assert_eq!(versions.parse_alpn(b"homing-join/1"), Some((Protocol::Join, 1)));
        for other in [&b"homing/3"[..], b"homing-version", b"homing", b""] {
            assert_eq!(versions.parse_alpn(other), None);
        }
    }
}
