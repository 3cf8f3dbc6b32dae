//! Structured reports that the agent returns to the command line.

use std::net::{IpAddr, SocketAddr};

use machine::exit::{ExitCode, Failure};
use machine::reason::{Reason, ReasonCode};
use serde::{Deserialize, Serialize};
use transport::text::Text;
use transport::wire::added;

use crate::view::ConversationEnd;

/// The network connectivity between this node and the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectivityReport {
    /// The address that this node's agent advertises to other nodes.
    pub advertised: SocketAddr,
    /// The name of a peer and the source address that it sees for this node, if that address is not one of this
    /// machine's, as behind NAT.
    pub seen_at: Option<(String, IpAddr)>,
    /// The UDP port range of this node's wardens.
    pub ports: String,
    /// The reachability of each other node, by node name.
    pub nodes: Vec<(String, Reachability)>,
    /// Whether the agent runs with `--no-file-cache`.
    #[serde(default, with = "added")]
    pub is_file_cache_off: bool,
}

/// Whether this node can reach another node's agent and wardens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reachability {
    /// Both its agent and its wardens' UDP ports are reachable.
    Open,
    /// Its agent is reachable, but its wardens' UDP ports are not.
    WardenPortsBlocked,
    /// The node is unreachable or could not be probed, for this reason.
    Unreachable(String),
    /// The node's agent is too old to support the probe.
    Unknown,
}

/// The state of the cluster's CA, with which nodes authenticate each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaReport {
    /// The fingerprint of each CA, as it appears in join tokens, and its expiry in seconds since 1970-01-01 UTC. There
    /// is one CA, or two during a rotation.
    pub authorities: Vec<(String, u64)>,
    /// Whether this node holds the CA key, and can therefore create join tokens and sign certificates.
    pub signs_here: bool,
    /// Progress of the CA rotation, if one is in progress.
    pub rotation: Option<RotationReport>,
}

/// Progress of a CA rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationReport {
    /// Whether all nodes already trust the new CA and are now getting certificates from it.
    #[serde(rename = "shows")]
    pub is_issuing_certificates: bool,
    /// Names of the nodes that have not completed the current step of the CA rotation yet.
    pub waits_for: Vec<String>,
}

/// The result of a dry run: what a migration would do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationPlan {
    /// The node where the process is.
    pub from: String,
    /// The destination node.
    pub to: String,
    /// Resident memory of the process. `None` for a migration home, which is not checked.
    pub memory_bytes: Option<u64>,
    /// Number of processes that would migrate together.
    pub processes: Option<u32>,
    /// Number of threads that would migrate together.
    pub threads: Option<u32>,
}

/// Printed by `homing why`: to which nodes a process can migrate, and what keeps it from the others.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WhyReport {
    /// The pid at home.
    pub pid: u32,
    /// The command name.
    pub command: String,
    /// The home node.
    pub home: String,
    /// The node where the body currently runs.
    pub at: String,
    /// Obstacles that prevent migration to any node. Empty if there are none.
    pub holds: Vec<RefusalReason>,
    /// Whether the process is pinned, so that it stays until it is unpinned or moved manually.
    pub pinned: bool,
    /// The result for each candidate node.
    pub nodes: Vec<NodeEligibility>,
    /// Description of the confinement that applies while the process is away, if any.
    pub confined: Option<String>,
    /// System calls that the body made and that homing refuses away from home, each with its count.
    pub refused_calls: Vec<(String, u64)>,
    /// Resident memory of the family, which a migration would send; `None` if it cannot migrate or its home is older.
    #[serde(default, with = "transport::wire::added")]
    pub memory_bytes: Option<u64>,
    /// How writable memory that the process shares with others affects its migration; `None` if it does not.
    #[serde(default, with = "transport::wire::added")]
    pub shared_memory: Option<SharedMemoryReport>,
    /// Number of the family's system calls that home has executed since it left.
    #[serde(default, with = "transport::wire::added")]
    pub forwarded_calls: u64,
    /// Number of the family's system calls that guests have answered from the file cache since it left.
    #[serde(default, with = "transport::wire::added")]
    pub cached_calls: u64,
    /// Why home gives the family's guest no promises for its file cache, or none in its working directory.
    #[serde(default, with = "transport::wire::added")]
    pub file_cache_off: Option<String>,
    /// Why load balancing keeps the process at home for now, if its behaviour is the reason.
    #[serde(default, with = "transport::wire::added")]
    pub stays_home: Option<String>,
    /// The coverage of a process that is away, as a sentence; `None` if recovery is off.
    #[serde(default, with = "transport::wire::added")]
    pub recovery: Option<String>,
    /// Why load balancing keeps the process at home, as a stable keyword such as `coordinator`, `no_gain` or `failed`. It
    /// is also set where `stays_home` has no text, unless `holds` has a reason.
    #[serde(default, with = "transport::wire::added")]
    pub stay_code: Option<String>,
    /// The kind of reason in `file_cache_off`; `None` also if release 0.3.0 or earlier has given the reason.
    #[serde(default, with = "transport::wire::added")]
    pub file_cache_off_code: Option<ReasonCode>,
    /// The names and counts of up to eight system calls among `forwarded_calls`, starting with the most frequent.
    #[serde(default, with = "transport::wire::added")]
    pub frequent_calls: Vec<(String, u64)>,
}

/// The writable memory that a process shares with others, and the cost of leaving it at home.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SharedMemoryReport {
    /// How load balancing treats the process. At home it migrates `together` with its sharers, may leave `alone`, or
    /// stays for the named reason. It is `away` if it has left that memory at home, `returned` if it has come
    /// back for the cost of its trips, and `unevaluated` if it is new or not managed.
    pub state: SharedMemoryState,
    /// Size of that memory in pages, if known. For sharers that migrate together, the most that one of them maps.
    pub pages: Option<u64>,
    /// The most pages with which load balancing lets a process leave alone.
    pub pages_max: u64,
    /// Remote accesses per second: measured if the state is `away` or `returned`, and otherwise estimated.
    pub accesses_per_s: Option<f64>,
    /// Percentage of its time that the process spends, or would spend, on the trips for these accesses.
    pub trip_percent: Option<f64>,
    /// Percentage of each second that the trips of all sharers take, for the busiest part of that memory.
    pub sharers_trip_percent: f64,
    /// Seconds for which load balancing still keeps it at home, if the state is `returned`.
    pub cooldown_s: Option<u64>,
    /// Number of processes that `homing move` would take from home without `--alone`, if that move is possible.
    pub move_processes: Option<u32>,
}

/// How load balancing treats a process that shares writable memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SharedMemoryState {
    /// The process migrates together with its sharers.
    Together,
    /// The process may leave alone.
    Alone,
    /// The process stays at home, because it would spend too much of its time on trips.
    ShortTasks,
    /// The process stays at home, because the trips of its sharers already take too much time.
    BusyMemory,
    /// The process stays at home, because it could only migrate together with its sharers, one of which is away alone.
    SharerAway,
    /// The process is away, and its shared memory has stayed at home.
    Away,
    /// The process stays at home for a while, because it came home by itself for the cost of its trips.
    Returned,
    /// Load balancing has not inspected it, because it is new or not managed.
    Unevaluated,
}

/// Whether a node would accept a process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeEligibility {
    /// Name of the node.
    pub node: String,
    /// The reasons why the node would refuse. Empty if it would accept.
    pub reasons: Vec<RefusalReason>,
    /// Estimated benefit of migrating there, if known.
    pub gain: Option<Gain>,
}

/// The estimate by which the load balancer decides whether to migrate a process.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Gain {
    /// Seconds that a migration would save this and other processes, minus its cost.
    pub saves_s: f64,
    /// Minimum saving, in seconds, for an automatic migration.
    pub needed_s: f64,
}

/// One obstacle to a migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusalReason {
    /// Description of the obstacle.
    pub text: String,
    /// How to remove the obstacle, if that is possible.
    pub fix: Option<String>,
    /// The kind of obstacle.
    #[serde(default, with = "added")]
    pub code: ReasonCode,
}

impl RefusalReason {
    /// Creates an obstacle with its fix, if there is one.
    #[must_use]
    pub fn new(reason: Reason, fix: Option<&str>) -> RefusalReason {
        RefusalReason {
            code: reason.code,
            text: Text::from(String::from(reason)).into(),
            fix: fix.map(Into::into),
        }
    }

    /// Returns the failure of the operation `what`, which this obstacle prevents.
    #[must_use]
    pub fn into_failure(self, code: ExitCode, what: String) -> Failure {
        Failure { next: self.fix, ..Failure::with_reasons(code, what, [self.code.because(self.text)]) }
    }
}

impl From<Failure> for RefusalReason {
    fn from(failure: Failure) -> RefusalReason {
        RefusalReason { text: failure.why.join("; "), fix: failure.next, code: failure.stated_cause }
    }
}

/// The Raft status, as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftReport {
    /// This node's Raft state, if it is a Raft server.
    pub status: Option<cluster::raft::ServerStatus>,
    /// Index of the last log entry that this node has applied.
    pub applied: u64,
    /// Names of the Raft servers, by Raft ID.
    pub servers: std::collections::BTreeMap<u64, String>,
    /// Number of the storage format in force; `None` if the agent knows only format 1.
    #[serde(default, with = "transport::wire::added")]
    pub storage_format: Option<u8>,
}

/// A join token without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// Public ID of the token.
    pub id: String,
    /// Expiry time, in seconds since 1970-01-01 UTC.
    pub expires_unix_s: u64,
    /// Number of nodes that may still join with it; `None` from an agent whose tokens all admit one.
    #[serde(default, with = "transport::wire::added")]
    pub uses_left: Option<u32>,
}

/// One pipe or connection between two programs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// The writing end of a pipe, or either end of a socket connection.
    pub from: ConversationEnd,
    /// The end of the pipe or connection that is opposite to `from`.
    pub to: ConversationEnd,
    /// The kind of connection: `pipe`, `unix` or `tcp`.
    pub by: String,
    /// Inode numbers of the two ends, each at its home.
    pub inodes: [u64; 2],
    /// Bytes transferred so far in both directions, if they are counted.
    pub bytes: Option<u64>,
}
