//! What a home tells the other nodes about its ports.

use std::fmt;
use std::path::Path;

use rustix::net::SocketType;
use serde::{Deserialize, Serialize};
use transport::KeyHash;

/// All that it tells. The next one replaces it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// When its agent was started, and how many listings that has made before.
    pub edition: (u64, u64),
    /// Its relay, if one runs.
    pub relay: Option<Contact>,
    /// In the order of their names.
    pub ports: Vec<Port>,
}

impl Listing {
    /// Whether it is a reason for relays to run: what they serve themselves is none.
    pub(crate) fn needs_relays(&self) -> bool {
        self.ports.iter().any(|port| !port.name.path().starts_with(OF_THE_NODE))
    }
}

/// How a relay is reached at the address of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// Where it listens.
    pub udp_port: u16,
    /// Made when it starts: another key is another relay.
    pub key: KeyHash,
}

/// One socket file, or a FIFO.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// Its path below the directory of its home.
    pub name: Name,
    /// `None` if nobody serves it.
    pub kind: Option<Kind>,
    /// Another one is another server.
    pub inode: u64,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// Its permissions, and `S_IFIFO` for a FIFO, which has no kind.
    pub mode: u32,
    /// Connections wait to be accepted.
    pub is_busy: bool,
}

impl Port {
    /// A relay that does not know FIFOs takes one for a dead socket.
    #[must_use]
    pub fn is_fifo(&self) -> bool {
        self.mode & libc::S_IFIFO != 0
    }

    /// Its kind as tables show it; `None` if nobody serves it.
    #[must_use]
    pub fn word(&self) -> Option<&'static str> {
        match self.kind {
            Some(Kind::Stream) => Some("stream"),
            Some(Kind::Seqpacket) => Some("seqpacket"),
            Some(Kind::Datagram) => Some("datagram"),
            None => self.is_fifo().then_some("fifo"),
        }
    }
}

/// As in socket(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Connections of bytes.
    Stream,
    /// Connections of messages.
    Seqpacket,
    /// Messages without a connection.
    Datagram,
}

impl From<Kind> for SocketType {
    fn from(kind: Kind) -> SocketType {
        match kind {
            Kind::Stream => SocketType::STREAM,
            Kind::Seqpacket => SocketType::SEQPACKET,
            Kind::Datagram => SocketType::DGRAM,
        }
    }
}

/// A path that stays below the directory that it is joined to, whoever has sent it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Name(String);

impl Name {
    /// As a relative path.
    #[must_use]
    pub fn path(&self) -> &Path {
        Path::new(&self.0)
    }

    /// Returns the directory of the user or the service; for a name without a directory, the name itself.
    pub(crate) fn first_component(&self) -> Name {
        Name(self.0.split('/').next().unwrap_or(&self.0).to_owned())
    }
}

impl TryFrom<String> for Name {
    type Error = String;

    fn try_from(text: String) -> Result<Name, String> {
        let is_plain = |part: &str| !["", ".", ".."].contains(&part) && !part.contains(char::is_control);
        if text.len() > PATH_BYTES_MAX
            || text.split('/').count() > PARTS_MAX
            || !text.split('/').all(is_plain)
        {
            return Err(format!(
                "the name of a port is a relative path of at most {PARTS_MAX} parts and {PATH_BYTES_MAX} bytes, without `.` and `..`"
            ));
        }
        Ok(Name(text))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Beside the directories of the homes: a link to that of this node.
pub const HOME: &str = "home";

/// The same: for each name a link to one of its servers.
pub const ANY: &str = "any";

/// The same: for each name a directory with a link to each of its servers.
pub const ALL: &str = "all";

/// In the directory of a home: the ports at which the node tells of itself.
pub const OF_THE_NODE: &str = "node";

/// What a `sockaddr_un` holds.
pub const PATH_BYTES_MAX: usize = 107;

/// Of one home.
pub(crate) const PORTS_MAX: usize = 4096;

const PARTS_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use transport::wire;

    use super::*;

    #[test]
    fn no_name_from_another_node_leads_out_of_its_directory() {
        let is_taken = |text: &str| {
            let mut bytes = Vec::new();
            wire::encode(text, &mut bytes).unwrap();
            wire::decode::<Name>(&bytes).is_ok()
        };
        assert!(["cache", "ana/db/.s.PGSQL.5432", "grün"].into_iter().all(is_taken));
        for text in ["", "/etc", "../n2/x", "a/..", "a//b", "a/", "a\0", "a/b/c/d/e", &"x".repeat(108)] {
            assert!(!is_taken(text), "{text}");
        }
    }

    #[test]
    fn a_name_has_at_most_107_bytes_and_4_parts() {
        let is_taken = |text: &str| Name::try_from(text.to_owned()).is_ok();
        assert!(is_taken(&"x".repeat(107)) && !is_taken(&"x".repeat(108)));
        assert!(is_taken("a/b/c/d") && !is_taken("a/b/c/d/e"));
    }
}
