//! The protocol between the command line and the local agent, over the agent's Unix socket.
//!
//! The client sends a [`Greeting`], and the agent replies with its own. The client then sends one [`Request`] at a time
//! and reads [`Response`]s until the final one. Every response except `Progress` is final.

use std::time::Duration;

use ipc_messages::confinement::Profile;
use machine::exit::Failure;
use machine::mark::RunMark;
use machine::runs::FileId;
use serde::{Deserialize, Serialize};
use transport::wire::added;

use crate::control::MoveReport;
use crate::exchange::Encoding;
use crate::legacy;
use crate::rates::ClusterRates;
use crate::view::{LoggedEvent, View};
use jobs::{JobRequest, JobResponse};

mod admin;
pub mod client;
pub mod details;
mod forward;
pub mod job_client;
pub mod jobs;
pub mod outlook;
pub mod pages;
pub mod port_directory;
pub mod queue;
mod report;
pub mod runs;
pub mod usage;

pub use admin::{AgentSettings, NodeWork, Setting, SettingSource, UserMismatch};
pub use forward::{ForwardedRequest, PrivateDetails};
pub use report::{
    CaReport, Connection, ConnectivityReport, Gain, MigrationPlan, NodeEligibility, RaftReport, Reachability,
    RefusalReason, RotationReport, SharedMemoryReport, SharedMemoryState, TokenInfo, WhyReport,
};

/// Version of the protocol between the command line and its agent. New fields and requests need no new version.
pub const VERSION: u32 = 6;

/// The version handshake, which the command line and the agent each send as their first frame. Its encoding must
/// never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// [`VERSION`] of the sender.
    pub version: u32,
    /// The sender's release version, for error messages.
    pub program: String,
}

impl Greeting {
    /// Returns the greeting of this binary.
    #[must_use]
    pub fn current() -> Greeting {
        Greeting::for_encoding(Encoding::MessagePack)
    }

    /// Returns the greeting with which this binary offers or accepts an encoding.
    #[must_use]
    pub fn for_encoding(encoding: Encoding) -> Greeting {
        let version = match encoding {
            Encoding::LegacyBincode => legacy::API_VERSION,
            Encoding::MessagePack => VERSION,
        };
        Greeting { version, program: env!("CARGO_PKG_VERSION").into() }
    }

    /// Returns the encoding that the sender uses, or `None` if this binary does not support its version.
    #[must_use]
    pub fn encoding(&self) -> Option<Encoding> {
        match self.version {
            legacy::API_VERSION => Some(Encoding::LegacyBincode),
            VERSION => Some(Encoding::MessagePack),
            _ => None,
        }
    }
}

/// A request from a client to the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Requests the nodes, processes, flows and events. Reply: `View`.
    View {
        /// Whether to include unmanaged processes.
        all: bool,
    },
    /// Registers the calling process as the start of a new run, before it executes the user's program. Reply:
    /// `Registered`.
    Register {
        /// Whether only the calling process is managed (tracked by the agent, and eligible for load balancing), and not
        /// its descendants.
        #[serde(default, with = "added")]
        alone: bool,
        /// Whether the run ends when it loses a process; `None` for the agent's default.
        #[serde(default, with = "added")]
        fail_fast: Option<bool>,
        /// The caller's stderr, to which losses are reported.
        #[serde(default, with = "added")]
        stderr: Option<FileId>,
    },
    /// Migrates a process. Reply: `Moved`, `Plan` or `Started`, possibly preceded by `Progress`.
    Move(MoveRequest),
    /// Asks where a process can migrate. Reply: `Why`.
    Why {
        /// PID at home of the process that is asked about.
        pid: u32,
        /// The only node to check, or `None` for all nodes.
        node: Option<String>,
    },
    /// Requests the events after a cursor. Reply: `Events`.
    Events {
        /// The cursor from the previous reply, or 0 for all retained events.
        after: u64,
    },
    /// Creates a join token. Reply: `Token`.
    TokenCreate {
        /// How long the token is valid.
        ttl: Duration,
        /// Whether the joining node becomes a Raft server.
        server: bool,
        /// Number of nodes that may join after the first.
        #[serde(default, with = "added")]
        further_uses: u16,
        /// Whether a joining node becomes a Raft server while the cluster has fewer than it wants.
        #[serde(default, with = "added")]
        may_become_server: bool,
    },
    /// Lists the valid join tokens. Reply: `Tokens`.
    TokenList,
    /// Revokes a join token. Reply: `Revoked`.
    TokenRevoke {
        /// ID of the token.
        id: String,
    },
    /// Removes a node from the cluster permanently. Reply: `Revoked`.
    NodeRevoke {
        /// Whether to remove the node even if that terminates programs or jobs.
        now: bool,
        /// Name of the node.
        name: String,
    },
    /// Requests the Raft status. Reply: `RaftStatus`.
    RaftStatus,
    /// Removes this node from the cluster permanently and stops its agent. Reply: `Revoked`.
    Leave,
    /// Pins the run of a process to its current node, or lets the load balancer migrate it again. Reply: `Pinned`.
    Pin {
        /// PID at home of a process in the run to pin or unpin.
        pid: u32,
        /// True to pin, false to unpin.
        pinned: bool,
    },
    /// A request about submitted jobs. Reply: `Job`.
    Job(JobRequest),
    /// Confines the calling process, which must have registered, to this profile while it is away. Reply: `Ack`.
    Confine(Profile),
    /// Drains or undrains a node. Reply: `Ack`.
    Drain {
        /// Name of the node.
        node: String,
        /// True to drain, false to undrain.
        drains: bool,
    },
    /// Evicts all guest processes, because the machine's owner wants it back. Reply: `Ack`.
    Reclaim,
    /// Asks for the best nodes on which to start a program. Reply: `BestNodes`.
    BestNodes {
        /// Memory that the program needs, if known.
        memory_bytes: Option<u64>,
    },
    /// Blocks or unblocks new guest processes on this node. Reply: `Ack`.
    Block {
        /// True to block, false to unblock.
        blocks: bool,
    },
    /// Requests the state of the cluster's CA. Reply: `CaStatus`.
    CaStatus,
    /// Starts a CA rotation. Reply: `Ack`, as soon as the rotation has started.
    RotateCa,
    /// Probes whether agent and warden traffic reaches the other nodes. Reply: `Connectivity`.
    Connectivity,
    /// Asks which programs hold the two ends of each pipe or connection. Reply: `Connections`.
    Connections,
    /// Asks which ends of pipes and connections are offloaded to direct channels. Reply: `OffloadedEnds`.
    OffloadedEnds,
    /// Forwards a request to another node on behalf of the caller. Reply: that of the request.
    AtNode {
        /// Name of the node, usually the home of a process.
        node: String,
        /// The request, which must be [forwardable](Request::is_forwardable).
        request: Box<Request>,
    },
    /// Sends a signal to a process. It is accepted only from another node. Reply: `Signalled`.
    Signal {
        /// PID at home of the process.
        pid: u32,
        /// Signal number, as in signal(7).
        signal: i32,
    },
    /// Requests the details that the caller may read of the processes of other homes than the caller's node. Reply:
    /// `PrivateDetails`.
    PrivateDetails,
    /// Makes a node a Raft server or a plain node. Reply: `Ack`.
    SetRole {
        /// Name of the node.
        name: String,
        /// True to promote, false to demote.
        server: bool,
    },
    /// Requests the flags that the agent runs with. Reply: `Settings`.
    Settings,
    /// Compares the names of this node's users with those on the other nodes. Reply: `UserMismatches`.
    UserMismatches,
    /// Asks whether a node is drained, and which tasks have their home there. Reply: `NodeWork`.
    NodeWork {
        /// Name of the node.
        node: String,
    },
    /// Requests the sums of the attempts that have ended in a period. Reply: `UsageReport`.
    UsageReport(usage::UsageQuery),
    /// Requests the cluster's metrics. Reply: `Metrics`.
    Metrics,
    /// Requests a page of the view. Reply: `ViewPage`.
    ViewPage(pages::ViewQuery),
    /// Requests the transfer rates of pipes and connections, and between nodes. Reply: `Rates`.
    Rates,
    /// Like `Move`, but the process leaves home without those that share its memory, and that memory stays at home.
    MoveAlone(MoveRequest),
    /// Asks how many cores a run of the caller could use now. Reply: `UsableCores`.
    UsableCores,
    /// Requests and logs the report of the run whose first process the caller has just reaped. Reply: `RunReport`.
    RunReport {
        /// The CPU time at home of that process and the descendants that it has waited for.
        reaped_cpu_ms: u64,
    },
    /// Starts a helper that saves or restores a process tree for the caller. Reply: `Ack`.
    StartCheckpointHelper {
        /// The name of the socket on which the caller waits for the helper.
        token: u64,
        /// Whether the helper restores.
        restores: bool,
    },
    /// Keeps processes at home while the calling helper runs. Reply: `Ack` if all are there. Otherwise one family is
    /// brought home, the reply is that of `Move`, and the request must be repeated.
    HoldAtHome {
        /// PIDs at home.
        pids: Vec<u32>,
    },
    /// Registers a tree that the caller has restored, and still traces, as a new run. Reply: `Registered`.
    RegisterRestored {
        /// The PIDs, starting with the program's.
        pids: Vec<u32>,
        /// The caller's stderr, to which losses are reported.
        stderr: Option<FileId>,
        /// The program, as its checkpoint names it.
        #[serde(default, with = "added")]
        origin: Option<runs::ProgramOrigin>,
    },
    /// Drains a node, which also suspends the tasks whose home it is. Reply: `Ack`.
    DrainAndSuspend {
        /// Name of the node.
        node: String,
    },
    /// Makes a Raft server write the replicated state to a file in its state directory. Reply: `StateExported`.
    ExportState,
    /// Lists the caller's running `homing restore` commands, or for root those of all users. Reply: `Restores`.
    Restores,
    /// Asks for the temporary files of a tree that the calling helper has frozen. Reply: `TemporaryUse`.
    TemporaryUse {
        /// The PID of its first process.
        pid: u32,
        /// When the program was first started.
        started_unix_ms: u64,
    },
    /// Asks what a loss would do to tasks whose home the receiver is. Reply: `Outlook`.
    Outlook(outlook::OutlookQuery),
}

impl Request {
    /// Returns the function that translates this request's replies to or from the form that an earlier release uses. It
    /// is applied before sending and after receiving, and changes nothing in the current encoding.
    #[must_use]
    pub fn legacy_reply_converter(&self, encoding: Encoding) -> fn(Response) -> Response {
        match (self, encoding) {
            (Request::Confine(_), Encoding::LegacyBincode) => legacy::convert_confine_reply,
            _ => std::convert::identity,
        }
    }
}

/// A request to migrate a process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRequest {
    /// PID at home of the process to migrate.
    pub pid: u32,
    /// The destination of the migration.
    pub to: Target,
    /// Whether to only check the migration without performing it.
    pub dry_run: bool,
    /// Whether to reply when the migration has completed, rather than when it has started.
    pub wait: bool,
}

/// The destination of a migration, as the user names it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// The process's home node.
    Home,
    /// The node with this name.
    Node(String),
}

impl Target {
    /// Parses `home` or a node name.
    #[must_use]
    pub fn parse(text: &str) -> Target {
        if text == "home" { Target::Home } else { Target::Node(text.into()) }
    }
}

/// The agent's response to a [`Request`].
#[derive(Clone, Debug, Serialize, Deserialize, derive_more::TryInto)]
pub enum Response {
    /// Reply to `View`.
    View(Box<View>),
    /// Reply to `Register`.
    Registered {
        /// The mark that identifies the new run, which the process must store in its own resource limits.
        /// Agents of earlier releases send none.
        #[serde(default, with = "added")]
        mark: Option<RunMark>,
        /// Why the agent does not manage the registered process, so that load balancing will not migrate it; `None` if
        /// it does.
        #[serde(default, with = "added")]
        unmanaged: Option<String>,
        /// Whether the run ends when it loses a process.
        #[serde(default, with = "added")]
        fails_fast: bool,
    },
    /// Intermediate reply to `Move`, while the migration is in progress.
    Progress {
        /// Pre-copy round, from 1; 0 before the first.
        round: u32,
        /// Bytes sent so far.
        bytes_sent: u64,
        /// Bytes that will have been sent after the current round, if known. It grows with each round.
        #[serde(default, with = "added")]
        bytes_total: Option<u64>,
    },
    /// Reply to `Move`: the migration has completed.
    Moved {
        /// The node that the process left.
        from: String,
        /// Statistics of the migration.
        report: MoveReport,
    },
    /// Reply to `Move`: the process is already at the destination, so nothing was done.
    AlreadyThere {
        /// Name of the node where the process already runs.
        at: String,
    },
    /// Reply to `Move` with `dry_run`: the migration would be possible.
    Plan(MigrationPlan),
    /// Reply to `Move` without `wait`: the migration has started.
    Started {
        /// The node where the process is.
        from: String,
        /// The destination node.
        to: String,
    },
    /// Reply to `Why`.
    Why(Box<WhyReport>),
    /// Reply to `Events`.
    Events {
        /// The events, oldest first.
        events: Vec<LoggedEvent>,
        /// Cursor to pass as `after` in the next request.
        next: u64,
    },
    /// Reply to `TokenCreate`.
    Token {
        /// The secret join token, which cannot be retrieved again.
        token: String,
        /// The address that the joining node connects to.
        addr: String,
    },
    /// Reply to `TokenList`.
    Tokens(Vec<TokenInfo>),
    /// Reply to `TokenRevoke`, `NodeRevoke` and `Leave`.
    Revoked,
    /// Reply to `RaftStatus`.
    RaftStatus(Box<RaftReport>),
    /// Reply to `Pin`.
    Pinned {
        /// The node where the process is.
        at: String,
        /// Whether the request also applies to other processes, because they are in the same run.
        #[serde(default, with = "transport::wire::added")]
        has_others_in_run: bool,
    },
    /// Reply to any request that failed.
    Failed(Failure),
    /// Reply to `Job`.
    Job(JobResponse),
    /// Reply to `Confine`, `Drain`, `Reclaim`, `Block` and `RotateCa`: the request was accepted.
    Ack,
    /// Reply to `BestNodes`.
    BestNodes {
        /// Node names, best first. Empty if no node has capacity.
        nodes: Vec<String>,
    },
    /// Reply to the `CaStatus` request.
    CaStatus(CaReport),
    /// Reply to the `Connectivity` request.
    Connectivity(ConnectivityReport),
    /// Reply to the `Connections` request.
    Connections(Vec<Connection>),
    /// Reply to `OffloadedEnds`: for each home, the inode numbers of the pipes and sockets that use direct channels.
    OffloadedEnds(Vec<(String, Vec<u64>)>),
    /// Reply to `Signal`.
    Signalled {
        /// Command line of the process that was signalled.
        command: String,
    },
    /// Reply to the `PrivateDetails` request. It omits the homes that do not reply in time.
    PrivateDetails(Vec<PrivateDetails>),
    /// Reply to the `Settings` request.
    Settings(AgentSettings),
    /// Reply to the `UserMismatches` request. It omits the nodes that do not reply in time.
    UserMismatches(Vec<UserMismatch>),
    /// Reply to the `NodeWork` request.
    NodeWork(NodeWork),
    /// Reply to the `UsageReport` request.
    UsageReport(Vec<usage::UsageRow>),
    /// Reply to the `Metrics` request: the lines of Prometheus's text format.
    Metrics(Vec<String>),
    /// Reply to the `ViewPage` request.
    ViewPage(Box<pages::ViewPage>),
    /// Reply to the `Rates` request. It omits the nodes that do not reply in time.
    Rates(ClusterRates),
    /// Reply to the `UsableCores` request.
    UsableCores(runs::UsableCores),
    /// Reply to the `RunReport` request.
    RunReport {
        /// The part that every user may see.
        report: runs::RunReport,
        /// An example of the obstacle, which can name the user's files.
        detail: Option<String>,
        /// The calls that home has executed for the run.
        #[serde(default, with = "transport::wire::added")]
        calls: runs::ForwardedCalls,
    },
    /// Reply to `ExportState`.
    StateExported {
        /// The index of the last log entry in the state.
        index: u64,
        /// Whether the Raft servers have a quorum. Without one, the state may lack the latest changes.
        has_quorum: bool,
    },
    /// Reply to the `Restores` request.
    Restores(Vec<runs::Restore>),
    /// Reply to the `TemporaryUse` request.
    TemporaryUse(machine::runs::TemporaryUse),
    /// Reply to the `Outlook` request.
    Outlook(Vec<outlook::Outlook>),
}
