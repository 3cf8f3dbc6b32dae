//! View types for connections between programs.

use std::fmt;

use serde::{Deserialize, Serialize};

/// All connections of one kind between two programs.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Conversation {
    /// The writer of a pipe or the client of a port; for other connections, either end.
    pub from: ConversationEnd,
    /// The end of the connections that is opposite to `from`.
    pub to: ConversationEnd,
    /// Kind of connection: `pipe`, `unix`, `tcp`, the name of a port, or `calls` from a body to its deputy.
    pub by: String,
    /// Number of pipes or connections aggregated in this entry.
    pub connections: u32,
    /// Whether the traffic crosses nodes. Traffic between two programs on the same guest also does, via their homes,
    /// unless it uses a direct channel.
    pub crosses_nodes: bool,
    /// Whether the traffic uses a direct channel that bypasses the homes.
    pub is_direct: bool,
    /// Bytes per second in both directions; the kernel has no counters for pipes and Unix sockets.
    pub bytes_per_s: Option<f32>,
}

impl Conversation {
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
