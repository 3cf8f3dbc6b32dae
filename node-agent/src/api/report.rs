//! What an agent tells in answers that have more than a word.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use tui::model::Talker;

/// What gets through between this node and the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Passages {
    /// Where others are told that they reach this node's agent.
    pub told: SocketAddr,
    /// A node that sees it at an address which this machine does not have, and that address.
    pub seen_at: Option<(String, IpAddr)>,
    /// The ports of this node's wardens.
    pub ports: String,
    /// By their names.
    pub nodes: Vec<(String, Passage)>,
}

/// What gets through to another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Passage {
    /// Everything.
    Open,
    /// Its agent is reached, its wardens' ports are not.
    Shut,
    /// Nothing, for this reason.
    Unreached(String),
    /// Its agent is of a version that cannot be asked.
    Unknown,
}

/// By which authority nodes know each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityReport {
    /// The digits that join tokens name them by, and when their certificates end, in seconds since 1970-01-01 UTC: one,
    /// and two while another one takes over.
    pub authorities: Vec<(String, u64)>,
    /// Whether this node holds the key, and so makes join tokens and signs certificates.
    pub signs_here: bool,
    /// How far another one is that takes over.
    pub rotation: Option<RotationReport>,
}

/// How far an authority is that takes over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationReport {
    /// Whether all nodes trust it already, and now get its certificates.
    pub shows: bool,
    /// Nodes that have not taken the present step yet.
    pub waits_for: Vec<String>,
}

/// What a move would do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// Where the process is.
    pub from: String,
    /// Where it would go.
    pub to: String,
    /// Its resident bytes; `None` for a way home, which is always open.
    pub memory_bytes: Option<u64>,
    /// Processes that would move together.
    pub processes: Option<u32>,
    /// Threads that would move together.
    pub threads: Option<u32>,
}

/// Where a process can move, and what stands against it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WhyReport {
    /// The pid at home.
    pub pid: u32,
    /// The command name.
    pub command: String,
    /// The home node.
    pub home: String,
    /// Where the body is.
    pub at: String,
    /// What holds it wherever it would go; empty if nothing.
    pub holds: Vec<Reason>,
    /// It stays where it is until somebody moves or unpins it.
    pub pinned: bool,
    /// Node by node.
    pub nodes: Vec<NodeAnswer>,
    /// What it may do at home while it is away, if that is less than its user may.
    pub confined: Option<String>,
    /// System calls that the body asked for and that homing refuses away from home, with their count.
    pub refused_calls: Vec<(String, u64)>,
}

/// Whether a node would take a process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeAnswer {
    /// The node.
    pub node: String,
    /// Why not; empty if it would.
    pub reasons: Vec<Reason>,
    /// What a move there would bring, if that is known.
    pub gain: Option<Gain>,
}

/// What decides whether a process moves by itself.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Gain {
    /// Seconds that a move would save to it and to others, less what it costs.
    pub saves_s: f64,
    /// Seconds that it must save.
    pub needed_s: f64,
}

/// One thing that stands against a move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    /// What it is.
    pub text: String,
    /// What would change it, if anything.
    pub fix: Option<String>,
}

/// How agreement is, as one node knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftReport {
    /// At a server: its part.
    pub status: Option<cluster::raft::Status>,
    /// What is agreed is known here up to this entry.
    pub applied: u64,
    /// The servers' names by their numbers in the log.
    pub servers: std::collections::BTreeMap<u64, String>,
}

/// A join token without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// Names it.
    pub id: String,
    /// When it stops to hold, in seconds since 1970-01-01 UTC.
    pub expires_unix_s: u64,
}

/// One pipe or connection between two programs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// The writer of a pipe; otherwise either.
    pub from: Talker,
    /// The other one.
    pub to: Talker,
    /// `pipe`, `unix` or `tcp`.
    pub by: String,
    /// Of its ends, at their homes.
    pub inodes: [u64; 2],
    /// So far, in both directions, if somebody counts them.
    pub bytes: Option<u64>,
}
