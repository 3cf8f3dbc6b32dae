//! Which program talks to which.

use std::fmt;

use serde::{Deserialize, Serialize};

/// All connections of one kind between two programs.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Conversation {
    /// The writer of a pipe, the client of a port; otherwise either.
    pub from: Talker,
    /// The other one.
    pub to: Talker,
    /// `pipe`, `unix`, `tcp`, the name of a port, or `calls` from a body to its deputy.
    pub by: String,
    /// The number of pipes or connections that are summed up here.
    pub connections: u32,
    /// Whether the bytes go between nodes: also those of two programs at one guest go through their homes, but by a direct way.
    pub crosses_nodes: bool,
    /// Whether they go past the homes.
    pub is_direct: bool,
    /// In both directions; the kernel counts none for pipes and Unix sockets.
    pub bytes_per_s: Option<f32>,
}

impl Conversation {
    /// As tables show what it goes by.
    #[must_use]
    pub fn means(&self) -> String {
        if self.is_direct { format!("{}, direct", self.by) } else { self.by.clone() }
    }
}

/// One of the two.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Talker {
    /// Its home.
    pub home: String,
    /// Its number there.
    pub pid: u32,
    /// Its name.
    pub command: String,
    /// Where it computes.
    pub at: String,
}

/// As `sort alpha/812@bravo`.
impl fmt::Display for Talker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.command, self.home, self.pid)?;
        if self.at == self.home { Ok(()) } else { write!(f, "@{}", self.at) }
    }
}
