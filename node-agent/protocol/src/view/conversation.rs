//! View types for connections between programs.

use std::fmt;

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

/// All connections of one kind between two programs.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Conversation {
    /// The writer of a pipe or the client of a port; for other connections, either end.
    pub from: ConversationEnd,
    /// The end of the connections that is opposite to `from`.
    pub to: ConversationEnd,
    /// Kind of connection: `pipe`, `unix`, `tcp`, the name of a port, `calls` from a body to its deputy, or `shm` from a
    /// body to a sharer of its memory that stays at home.
    pub by: String,
    /// Number of pipes, connections or shared memory objects aggregated in this entry.
    pub connections: u32,
    /// Whether the traffic crosses nodes. Traffic between two programs on the same guest also does, via their homes,
    /// unless it uses a direct channel.
    pub crosses_nodes: bool,
    /// Whether the traffic uses a direct channel that bypasses the homes.
    pub is_direct: bool,
    /// Bytes per second in both directions. `None` for a [local](ConversationPath::Local) pipe or Unix socket, which
    /// the kernel does not count; otherwise only before a second sample, or if an earlier release carries the traffic.
    pub bytes_per_s: Option<f32>,
    /// The route that the bytes take.
    pub path: ConversationPath,
    /// Messages per second in both directions, if a warden or a relay counts them. A message is one successful read or
    /// write, or one remote access to shared memory.
    pub messages_per_s: Option<f32>,
}

/// The route that the bytes of a [`Conversation`] take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
pub enum ConversationPath {
    /// Straight between the nodes of the two programs: over a direct channel, or because both run at their homes.
    #[strum(serialize = "direct")]
    Direct,
    /// Through the home of a program that is away, in its forwarded calls.
    #[strum(serialize = "through home")]
    ThroughHome,
    /// Within one node.
    #[strum(serialize = "local")]
    Local,
}

impl ConversationPath {
    /// Returns the path as shown in tables.
    #[must_use]
    pub fn label(self) -> &'static str {
        self.into()
    }
}

impl Conversation {
    /// The kind of a conversation through shared memory that stays at home.
    pub const SHARED_MEMORY: &str = "shm";

    /// Returns the kind of connection as shown in tables.
    #[must_use]
    pub fn kind_label(&self) -> String {
        if self.is_direct { format!("{}, direct", self.by) } else { self.by.clone() }
    }
}

/// The process at one end of a [`Conversation`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ConversationEnd {
    /// Home node of the process.
    pub home: String,
    /// PID on the home node.
    pub pid: u32,
    /// Command name.
    pub command: String,
    /// The node where the process runs.
    pub at: String,
}

/// Formats the process like `sort alpha/812@bravo`.
impl fmt::Display for ConversationEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.command, self.home, self.pid)?;
        if self.at == self.home { Ok(()) } else { write!(f, "@{}", self.at) }
    }
}
