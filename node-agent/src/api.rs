//! What the command line asks its agent, and what it hears, over the agent's socket.
//!
//! Both sides first send a [`Greeting`]. Then the client asks one [`Request`] at a time and reads [`Response`]s up to
//! the one that ends the request; only `Progress` does not.

use std::time::Duration;

use ipc_home::confinement::Profile;
use machine::exit::Failure;
use machine::mark::Mark;
use serde::{Deserialize, Serialize};
use tui::model::{LoggedEvent, View};
use wardens::control::MoveReport;

use jobs::{JobRequest, JobResponse};

pub mod client;
pub mod jobs;
mod report;

pub use report::{
    AuthorityReport, Connection, Gain, NodeAnswer, Passage, Passages, Plan, RaftReport, Reason,
    RotationReport, TokenInfo, WhyReport,
};

/// The version of these types. Both ends are the same binary, except while it is being replaced.
pub const VERSION: u32 = 5;

/// Before what a program has come home for, in the event that tells it.
pub const CAME_HOME: &str = "came home by itself, for ";

/// The first frame each way; this type never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// [`VERSION`] of the sender.
    pub version: u32,
    /// The sender's program version, for messages.
    pub program: String,
}

impl Greeting {
    /// What this binary says.
    #[must_use]
    pub fn ours() -> Greeting {
        Greeting { version: VERSION, program: env!("CARGO_PKG_VERSION").into() }
    }
}

/// What a client wants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Nodes, processes, flows, events; answered by `View`.
    View {
        /// Also the processes that are not in homing's care.
        all: bool,
    },
    /// Start a run with the asking process, before it executes the user's program; answered by `Registered`.
    Register {
        /// Do not manage its descendants.
        alone: bool,
    },
    /// Move a process; answered by `Moved`, `Plan` or `Started`, with `Progress` before.
    Move(MoveRequest),
    /// Where a process can move; answered by `Why`.
    Why {
        /// The pid at home.
        pid: u32,
        /// Only this node.
        node: Option<String>,
    },
    /// What happened since; answered by `Events`.
    Events {
        /// The number that the last answer gave; 0 for all that is kept.
        after: u64,
    },
    /// Make a join token; answered by `Token`.
    TokenCreate {
        /// How long it holds.
        ttl: Duration,
        /// Whether its user becomes a server.
        server: bool,
    },
    /// The tokens that can be used; answered by `Tokens`.
    TokenList,
    /// Make a token useless; answered by `Revoked`.
    TokenRevoke {
        /// Its id.
        id: String,
    },
    /// Remove a node from the cluster for good; answered by `Revoked`.
    NodeRevoke {
        /// Whatever ends with it.
        now: bool,
        /// Its name.
        name: String,
    },
    /// How agreement is; answered by `Raft`.
    RaftStatus,
    /// Take this node out of the cluster for good, and end its agent; answered by `Revoked`.
    Leave,
    /// Leave the run of a process where it is, or let it move by load again; answered by `Pinned`.
    Pin {
        /// The pid at home.
        pid: u32,
        /// Whether it stays.
        stays: bool,
    },
    /// About submitted jobs; answered by `Job`.
    Job(JobRequest),
    /// Let the asking process, which has registered, do no more at home than this while it is away; answered by
    /// `Agreed`.
    Confine(Profile),
    /// Have a node emptied, or used again; answered by `Agreed`.
    Drain {
        /// Its name.
        node: String,
        /// Whether it is to be empty.
        drains: bool,
    },
    /// The owner wants this node's machine back; answered by `Agreed`.
    Reclaim,
    /// Where a program would start best; answered by `Best`.
    Best {
        /// What it needs, if that is known.
        memory_bytes: Option<u64>,
    },
    /// Let no guests come to this node, or let them; answered by `Agreed`.
    Block {
        /// Whether they stay out.
        blocks: bool,
    },
    /// By which authority nodes know each other; answered by `Authority`.
    Authority,
    /// Have another authority take over; answered by `Agreed` as soon as it begins.
    Rotate,
    /// Whether agents and wardens get through to the other nodes; answered by `Passages`.
    Passages,
    /// Which programs have the two ends of a pipe or a connection; answered by `Connections`.
    Connections,
    /// Which of those ends have direct ways; answered by `LentEnds`.
    LentEnds,
}

/// Which process goes where.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRequest {
    /// The pid at home.
    pub pid: u32,
    /// Where to.
    pub to: Target,
    /// Only check.
    pub dry_run: bool,
    /// Answer when the move is done, not when it began.
    pub wait: bool,
}

/// A destination as the user names it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// The process's home node, whichever it is.
    Home,
    /// This node.
    Node(String),
}

impl Target {
    /// Understands `home` and node names.
    #[must_use]
    pub fn parse(text: &str) -> Target {
        if text == "home" { Target::Home } else { Target::Node(text.into()) }
    }
}

/// What an agent answers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Response {
    /// To `View`.
    View(Box<View>),
    /// To `Register`.
    Registered {
        /// The mark that the process must apply to itself.
        mark: Mark,
        /// Why the process is not managed, if it is not.
        unmanaged: Option<String>,
    },
    /// To `Move`, while it is under way.
    Progress {
        /// Pre-copy round, from 1; 0 before the first.
        round: u32,
        /// Bytes sent so far.
        bytes_sent: u64,
    },
    /// To `Move`: done.
    Moved {
        /// Where the process was.
        from: String,
        /// In figures.
        report: MoveReport,
    },
    /// To `Move`: the process is there already, nothing was done.
    AlreadyThere {
        /// The name of the node.
        at: String,
    },
    /// To `Move` with `dry_run`: it would be done.
    Plan(Plan),
    /// To `Move` without `wait`: it began.
    Started {
        /// Where the process is.
        from: String,
        /// Where it goes.
        to: String,
    },
    /// To `Why`.
    Why(WhyReport),
    /// To `Events`.
    Events {
        /// Oldest first.
        events: Vec<LoggedEvent>,
        /// What to ask after the next time.
        next: u64,
    },
    /// To `TokenCreate`.
    Token {
        /// The token, shown once.
        token: String,
        /// The address that a joiner dials.
        addr: String,
    },
    /// To `TokenList`.
    Tokens(Vec<TokenInfo>),
    /// To `TokenRevoke`, `NodeRevoke` and `Leave`.
    Revoked,
    /// To `RaftStatus`.
    Raft(Box<RaftReport>),
    /// To `Pin`.
    Pinned {
        /// Where the process is.
        at: String,
    },
    /// To anything.
    Failed(Failure),
    /// To `Job`.
    Job(JobResponse),
    /// To `Confine`, `Drain`, `Reclaim` and `Block`: it is to be so.
    Agreed,
    /// To `Best`.
    Best {
        /// By their names, best first; none if nobody has room.
        nodes: Vec<String>,
    },
    /// To `Authority`.
    Authority(AuthorityReport),
    /// To `Passages`.
    Passages(Passages),
    /// To `Connections`.
    Connections(Vec<Connection>),
    /// To `LentEnds`: their inodes at each home.
    LentEnds(Vec<(String, Vec<u64>)>),
}
