//! What the dashboard shows: plain view types, also what the command line prints with `--json`.
//!
//! They know nothing of the cluster; the agent fills them. Quantities carry their unit in the name and unknown
//! ones are `None`. No field is skipped when it is encoded, so a format without field names can carry them too.

use serde::{Deserialize, Serialize};

mod conversation;
mod happenings;
mod lineage;

pub use conversation::{Conversation, Talker};
pub use happenings::{EventLevel, LoggedEvent, MoveInProgress};
pub use lineage::Lineage;

/// The version of these types; it changes when a reader of version 1 would misread them.
pub const VIEW_VERSION: u32 = 1;

/// Samples that a load history keeps at most: five minutes at one per second.
pub const HISTORY_MAX: usize = 300;

/// Everything one agent knows at one moment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct View {
    /// [`VIEW_VERSION`].
    pub v: u32,
    /// The cluster's name.
    pub cluster: String,
    /// The node whose agent made this view.
    pub node: String,
    /// When it was made, in milliseconds since 1970-01-01 UTC.
    pub taken_at_unix_ms: u64,
    /// The members, in the order in which they are to be shown.
    pub nodes: Vec<Node>,
    /// The processes in homing's care.
    pub processes: Vec<Process>,
    /// Traffic between nodes.
    pub flows: Vec<Flow>,
    /// What happened lately, oldest first.
    pub events: Vec<LoggedEvent>,
    /// Moves under way.
    pub moves: Vec<MoveInProgress>,
    /// The processes among them that may do less at home while they are away.
    pub confined: Vec<Confined>,
    /// Parent, job and obstacle of the processes, as far as their homes report them.
    #[serde(default)]
    pub lineage: Vec<Lineage>,
}

impl Default for View {
    fn default() -> View {
        View {
            v: VIEW_VERSION,
            cluster: String::new(),
            node: String::new(),
            taken_at_unix_ms: 0,
            nodes: Vec::new(),
            processes: Vec::new(),
            flows: Vec::new(),
            events: Vec::new(),
            moves: Vec::new(),
            confined: Vec::new(),
            lineage: Vec::new(),
        }
    }
}

/// How a process is confined while it is away.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confined {
    /// Which process.
    pub process: ProcessRef,
    /// The profile's name.
    pub profile: String,
    /// Calls that were refused since it left.
    pub refused_calls: u64,
}

/// One machine of the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Node {
    /// Its name, unique in the cluster.
    pub name: String,
    /// Whether it answers.
    pub state: NodeState,
    /// Why no programs of others come there by themselves, if somebody has said so.
    pub closed: Option<Closed>,
    /// Busy share of all its processors, 0 to 100; `None` when not known.
    pub cpu_percent: Option<f32>,
    /// Processors.
    pub cpus: u32,
    /// Memory in use; `None` when not known.
    pub mem_used_bytes: Option<u64>,
    /// Memory it has; `None` when not known.
    pub mem_total_bytes: Option<u64>,
    /// Processes that have their home elsewhere and their body here.
    pub guests: u32,
    /// Processes that have their home here and their body elsewhere.
    pub away: u32,
    /// Round trip from this view's node; `None` for the node itself and for silent ones.
    pub rtt_ms: Option<f32>,
    /// When it was last heard of, in milliseconds since 1970-01-01 UTC; `None` if never.
    pub last_seen_unix_ms: Option<u64>,
    /// `cpu_percent` once a second, newest last, at most [`HISTORY_MAX`].
    pub load_history: Vec<f32>,
}

impl Node {
    /// The word that tables show.
    #[must_use]
    pub fn word(&self) -> &'static str {
        match self.closed {
            Some(closed) if self.state == NodeState::Ok => closed.word(),
            _ => self.state.word(),
        }
    }
}

/// Why a node that answers takes nobody.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Closed {
    /// It is to be empty.
    Drained,
    /// Its owner is at work at it.
    Reclaimed,
    /// Its administrator lets no guests in.
    Blocked,
}

impl Closed {
    /// The word that tables show.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Closed::Drained => "drained",
            Closed::Reclaimed => "reclaimed",
            Closed::Blocked => "blocked",
        }
    }
}

/// Whether a node answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// It answers.
    Ok,
    /// It missed some answers; nothing is decided.
    Suspect,
    /// It does not answer.
    Lost,
    /// It answers others, and not the node whose view this is.
    Unreached,
}

impl NodeState {
    /// The word that tables show.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            NodeState::Ok => "ok",
            NodeState::Suspect => "suspect",
            NodeState::Lost => "lost",
            NodeState::Unreached => "unreached",
        }
    }
}

/// One process, named by the pid that everyone knows: that of its home.
///
/// Agents send it to each other, so it never gets another field: what is new stands in [`View`] beside it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Process {
    /// The pid at home.
    pub pid: u32,
    /// Its command with arguments, as far as known; may hold any character.
    pub command: String,
    /// The user's name at home, or the number when it has none.
    pub user: String,
    /// The home node.
    pub home: String,
    /// The node where its body is.
    pub at: String,
    /// What it does.
    pub state: ProcessState,
    /// Processor time of the body, 100 for one whole processor; `None` when not known.
    pub cpu_percent: Option<f32>,
    /// Threads.
    pub threads: u32,
    /// Resident memory of the body; `None` when not known.
    pub rss_bytes: Option<u64>,
    /// Forwarded system calls per second.
    pub calls_per_s: f32,
    /// Payload of those calls, both ways.
    pub call_bytes_per_s: f32,
    /// Forwarded calls since its last move that have left something behind: what a second run would do twice.
    pub effects: u64,
    /// The epoch of its residence; 0 before the first move.
    pub epoch: u64,
    /// How long its last move stopped it, in microseconds; `None` before the first move.
    pub last_pause_us: Option<u64>,
    /// Completed moves.
    pub moves: u32,
}

impl Process {
    /// Its name in the cluster: a pid alone is unique at its home only.
    #[must_use]
    pub fn id(&self) -> ProcessRef {
        ProcessRef { home: self.home.clone(), pid: self.pid }
    }
}

/// Which process: the pid at its home.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProcessRef {
    /// The home node.
    pub home: String,
    /// The pid there.
    pub pid: u32,
}

/// What a process does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProcessState {
    /// It runs at home, untouched.
    Home,
    /// Its body runs at a guest node.
    Away,
    /// A move is under way.
    Moving,
    /// Its body stands still until its guest node answers again.
    Frozen,
}

impl ProcessState {
    /// The word that tables show.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            ProcessState::Home => "home",
            ProcessState::Away => "away",
            ProcessState::Moving => "moving",
            ProcessState::Frozen => "frozen",
        }
    }
}

/// Traffic from one node to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Flow {
    /// The node that sends.
    pub from: String,
    /// The node that receives.
    pub to: String,
    /// What is sent.
    pub kind: FlowKind,
    /// Calls or messages per second; 0 for pages.
    pub calls_per_s: f32,
    /// Payload bytes per second.
    pub bytes_per_s: f32,
}

/// What a flow carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FlowKind {
    /// System calls from a body to its deputy, with their results.
    Calls,
    /// Memory of a process on the move.
    Pages,
    /// Mail between ports.
    Mail,
}

impl FlowKind {
    /// The word that tables show.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            FlowKind::Calls => "calls",
            FlowKind::Pages => "pages",
            FlowKind::Mail => "mail",
        }
    }
}

#[cfg(test)]
mod tests;
