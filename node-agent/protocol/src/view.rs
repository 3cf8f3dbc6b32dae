//! Plain view types: the data that the dashboard displays and the command line prints with `--json`.
//!
//! The agent fills them in. Field names include the unit, and unknown values are `None`. The names appear in the JSON
//! output, so they must not change.

use cluster::queue::RunObstacle;
pub use ipc_messages::control::GuestSilence;
use ipc_messages::control::RecoveryStatus;
use machine::reason::ReasonCode;
use serde::{Deserialize, Serialize};
use strum::{Display, IntoStaticStr};
use transport::wire::added;

use crate::api::runs::RunReport;

mod activity;
mod conversation;
mod json;
mod summary;
mod traffic;

pub use activity::{EventKind, EventLevel, LoggedEvent, MoveInProgress, came_home_text, reason_in_brief};
pub use conversation::{Conversation, ConversationEnd, ConversationPath};
pub use summary::{CoreUsage, QueueSummary, RECENT_JOBS_MS, ServerCount, TaskCounts, Viewer};
pub use traffic::{FlowSnapshot, NodeTraffic, PortStatus, QueueDepth};

/// Format version of a [`View`]. It changes only if an existing reader would misinterpret the view.
pub const VIEW_VERSION: u32 = 1;

/// Maximum number of samples in a load history: five minutes at one per second.
pub const LOAD_HISTORY_MAX: usize = 300;

/// A snapshot of the cluster as one agent sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct View {
    /// Format version: [`VIEW_VERSION`].
    pub v: u32,
    /// The cluster's name.
    pub cluster: String,
    /// The node whose agent built this view.
    pub node: String,
    /// Time of the snapshot, in milliseconds since 1970-01-01 UTC.
    pub taken_at_unix_ms: u64,
    /// The cluster's members, in display order.
    pub nodes: Vec<Node>,
    /// The managed processes.
    pub processes: Vec<Process>,
    /// Traffic between nodes.
    pub flows: Vec<Flow>,
    /// Recent events, oldest first.
    pub events: Vec<LoggedEvent>,
    /// Migrations in progress.
    pub moves: Vec<MoveInProgress>,
    /// The user for whom the view was built; `None` from an older agent.
    #[serde(default, with = "added", skip_serializing_if = "added::not_in_json")]
    pub viewer: Option<Viewer>,
    /// The state of the job queue. Only the views of the dashboard have it, and not those from an older agent.
    #[serde(default, with = "added", skip_serializing_if = "added::not_in_json")]
    pub queue: Option<QueueSummary>,
    /// A Raft server according to which this view's node was removed from the cluster.
    #[serde(default, with = "added", skip_serializing_if = "added::not_in_json")]
    pub reporter_of_removal: Option<String>,
}

/// Explains that `node` has been revoked, as `reporter` says.
#[must_use]
pub fn describe_removal(node: &str, reporter: &str) -> String {
    format!(
        "{reporter} reports that {node} was removed from the cluster; to join again, stop the agent and run: homing leave --force"
    )
}

impl View {
    /// Returns a warning if this view's node is no longer a member.
    #[must_use]
    pub fn removal_warning(&self) -> Option<String> {
        self.reporter_of_removal.as_ref().map(|reporter| describe_removal(&self.node, reporter))
    }

    /// Describes each guest for which a home is waiting.
    #[must_use]
    pub fn silent_guests(&self) -> Vec<String> {
        let waits = self.processes.iter().filter_map(|process| Some((&process.at, process.guest_silence?)));
        let mut waits: Vec<_> = waits.collect();
        waits.sort_unstable();
        waits.dedup_by_key(|(guest, _)| *guest);
        waits.into_iter().map(|(guest, silence)| silence.describe(guest)).collect()
    }

    /// Returns whether load balancing is known to be turned off on the node with this name.
    #[must_use]
    pub fn is_balancing_off_on(&self, name: &str) -> bool {
        self.nodes.iter().any(|node| node.is_balancing_off && node.name == name)
    }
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
            viewer: None,
            queue: None,
            reporter_of_removal: None,
        }
    }
}

/// One machine of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Node {
    /// Node name, unique in the cluster.
    pub name: String,
    /// Reachability of the node.
    pub state: NodeState,
    /// Why load balancing sends no guest processes to this node, if it has been closed.
    pub closed: Option<ClosedReason>,
    /// CPU usage across all cores, 0 to 100; `None` if unknown.
    pub cpu_percent: Option<f32>,
    /// Number of CPUs.
    pub cpus: u32,
    /// Memory in use; `None` if unknown.
    pub mem_used_bytes: Option<u64>,
    /// Total memory; `None` if unknown.
    pub mem_total_bytes: Option<u64>,
    /// Number of processes from other homes that run on this node.
    pub guests: u32,
    /// Number of this node's own processes that run elsewhere.
    pub away: u32,
    /// Round-trip time from the view's node; `None` for that node itself and for unresponsive nodes.
    pub rtt_ms: Option<f32>,
    /// Time of the last message from the node, in milliseconds since 1970-01-01 UTC; `None` if there was none.
    pub last_seen_unix_ms: Option<u64>,
    /// `cpu_percent` sampled once a second, newest last, at most [`LOAD_HISTORY_MAX`] samples.
    pub load_history: Vec<f32>,
    /// Whether the node is a Raft server; `None` if unknown.
    #[serde(default, with = "added")]
    pub server: Option<bool>,
    /// Cores requested by the running tasks whose home is this node. It is set together with [`View::queue`].
    #[serde(default, with = "added", skip_serializing_if = "added::not_in_json")]
    pub requested_cpus: Option<u32>,
    /// Whether the node has reported that its load balancing is turned off.
    #[serde(default, with = "added", skip_serializing_if = "added::not_in_json")]
    pub is_balancing_off: bool,
    /// Number of GPUs that the node offers to jobs.
    #[serde(default, with = "added")]
    pub gpus: u32,
    /// Number of GPUs that tasks hold.
    #[serde(default, with = "added")]
    pub gpus_in_use: u32,
}

impl Node {
    /// Returns the node's state as shown in tables, or the reason why it is closed if it is otherwise healthy.
    #[must_use]
    pub fn label(&self) -> &'static str {
        match self.closed {
            Some(closed) if self.state == NodeState::Ok => closed.into(),
            _ => self.state.label(),
        }
    }
}

/// Why a reachable node accepts no guest processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ClosedReason {
    /// The node is being kept empty (`homing drain`).
    Drained,
    /// The node's owner has evicted all guest processes to use the machine themselves (`homing reclaim`).
    Reclaimed,
    /// The node's administrator has blocked guest processes.
    Blocked,
}

/// Reachability of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum NodeState {
    /// The node responds.
    #[default]
    Ok,
    /// The node has missed some replies, but is not yet declared lost.
    Suspect,
    /// The node does not respond.
    Lost,
    /// The node responds to others, but not to the node that built this view.
    Unreached,
}

impl NodeState {
    /// Returns the state as shown in tables.
    #[must_use]
    pub fn label(self) -> &'static str {
        self.into()
    }
}

/// One process, identified by its PID at home.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Process {
    /// PID at home.
    pub pid: u32,
    /// Command line, as far as it is known; may contain any character.
    pub command: String,
    /// The owner's user name at home, or the numeric UID if there is no name.
    pub user: String,
    /// The home node.
    pub home: String,
    /// The node where the body runs.
    pub at: String,
    /// Migration state.
    pub state: ProcessState,
    /// CPU usage of the body, where 100 is one full core; `None` if unknown.
    pub cpu_percent: Option<f32>,
    /// Number of threads.
    pub threads: u32,
    /// Resident memory of the body; `None` if unknown.
    pub rss_bytes: Option<u64>,
    /// Forwarded system calls per second.
    pub calls_per_s: f32,
    /// Payload bytes per second of the forwarded calls, in both directions.
    pub call_bytes_per_s: f32,
    /// Number of forwarded system calls with side effects since the last migration. Restarting the process from its
    /// state at that migration would repeat them.
    pub effects: u64,
    /// Epoch of the current placement; 0 before the first migration.
    pub epoch: u64,
    /// How long the last migration paused the process, in microseconds; `None` before the first migration.
    pub last_pause_us: Option<u64>,
    /// Number of completed migrations.
    pub moves: u32,
    /// The parent and job of the process, if its home has reported them.
    #[serde(default, with = "added", skip_serializing_if = "added::not_in_json")]
    pub lineage: Option<ProcessDetails>,
    /// How the process is confined while it is away. Only its home knows this.
    #[serde(default, with = "added", skip_serializing_if = "added::not_in_json")]
    pub confinement: Option<Confinement>,
    /// Estimated share of its time that a process away waits for forwarded calls, 0 to 100: their rate times the
    /// round-trip time between guest and home. `None` if it makes no calls or its home does not report this.
    #[serde(default, with = "added", skip_serializing_if = "added::not_in_json")]
    pub call_wait_percent: Option<f32>,
    /// Whether the process is away and its home warden is known to be in contact with its guest warden.
    #[serde(default, with = "added", skip_serializing_if = "added::not_in_json")]
    pub is_in_contact: bool,
    /// Number of the family's system calls that guests have answered from the file cache since it left.
    #[serde(default, with = "added", skip_serializing_if = "added::not_in_json")]
    pub cached_calls: u64,
    /// Set while home waits for a guest that does not answer.
    #[serde(default, with = "added", skip_serializing_if = "added::not_in_json")]
    pub guest_silence: Option<GuestSilence>,
    /// Whether a process that is away would survive the loss of its guest; `None` if recovery is off.
    #[serde(default, with = "added", skip_serializing_if = "added::not_in_json")]
    pub coverage: Option<Coverage>,
}

/// Whether a process could continue at home from its recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Coverage {
    /// Covered by the point that was taken at this time, in milliseconds since the Unix epoch.
    Since(u64),
    /// The loss of the guest would end the process with status 75.
    Uncovered,
}

impl Coverage {
    /// Describes what the loss of the guest would cost at this time.
    #[must_use]
    pub fn describe(self, now_unix_ms: u64) -> String {
        match self {
            Coverage::Since(unix_ms) => {
                format!(
                    "covered, a loss would repeat {} s",
                    now_unix_ms.saturating_sub(unix_ms).div_ceil(1000)
                )
            }
            Coverage::Uncovered => "not covered".to_owned(),
        }
    }
}

impl From<&RecoveryStatus> for Coverage {
    fn from(status: &RecoveryStatus) -> Coverage {
        match status {
            RecoveryStatus::CoveredSince(unix_ms) => Coverage::Since(*unix_ms),
            RecoveryStatus::Uncovered(_) => Coverage::Uncovered,
        }
    }
}

/// The parent and job of a process, and what prevents its migration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessDetails {
    /// PID of the parent at home, if the parent is managed too.
    pub parent: Option<u32>,
    /// The job or task that the process belongs to, such as `71` or `71_3`.
    pub job: Option<String>,
    /// Why the process cannot migrate, if known. In status reports to other nodes the text is empty, because it can
    /// contain file names.
    #[serde(rename = "hold")]
    pub obstacle: Option<String>,
    /// Whether the process is pinned or was moved manually, so that load balancing leaves it alone.
    pub pinned: bool,
    /// For the first process of a run or job, how that has done so far.
    #[serde(default, with = "added", skip_serializing_if = "added::is_none_in_json")]
    pub run: Option<RunOutlook>,
    /// The kind of reason in `hold`. It is absent if the caller may not read that, or if the home has release 0.3.0 or earlier.
    #[serde(rename = "hold_code", default, with = "added", skip_serializing_if = "added::is_none_in_json")]
    pub obstacle_code: Option<ReasonCode>,
}

/// The main figures of a run's report. They are rounded, so that they rarely change while the run is steady.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOutlook {
    /// The estimated time at home alone, as a percentage of the time so far.
    pub gain_percent: u32,
    /// The share of their time away in which its processes were covered, if any was away with recovery on.
    pub covered_percent: Option<u32>,
    /// The main reason why the run has not used more of the cluster.
    pub obstacle: Option<RunObstacle>,
}

impl From<RunReport> for RunOutlook {
    fn from(report: RunReport) -> RunOutlook {
        RunOutlook {
            gain_percent: report.gain_percent.saturating_add(5) / 10 * 10,
            covered_percent: report.coverage.map(|coverage| coverage.covered_percent),
            obstacle: report.obstacle,
        }
    }
}

/// How a process is confined while it is away.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confinement {
    /// Name of the confinement profile.
    pub profile: String,
    /// Number of system calls refused since the process left home.
    pub refused_calls: u64,
}

impl Process {
    /// Returns the cluster-wide identifier of the process. A PID alone is unique only on its home node.
    #[must_use]
    pub fn id(&self) -> ProcessRef {
        ProcessRef { home: self.home.clone(), pid: self.pid }
    }
}

/// Cluster-wide identifier of a process: its home node and its PID there.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProcessRef {
    /// The home node.
    pub home: String,
    /// PID on the home node.
    pub pid: u32,
}

/// Migration state of a process.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ProcessState {
    /// The process runs natively at home.
    #[default]
    Home,
    /// The body runs on a guest node.
    Away,
    /// A migration is in progress.
    Moving,
    /// The body is frozen until its guest node is reachable again.
    Frozen,
}

impl ProcessState {
    /// Returns the state as shown in tables.
    #[must_use]
    pub fn label(self) -> &'static str {
        self.into()
    }
}

/// Traffic from one node to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Flow {
    /// The sending node.
    pub from: String,
    /// The receiving node.
    pub to: String,
    /// Kind of traffic.
    pub kind: FlowKind,
    /// Calls per second.
    pub calls_per_s: f32,
    /// Payload bytes per second.
    pub bytes_per_s: f32,
}

/// Kind of traffic between two nodes. A new variant must not use the wire indices 1 and 2, which earlier releases
/// decode as `pages` and `mail`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum FlowKind {
    /// System calls from a body to its deputy, with their results.
    Calls,
}

#[cfg(test)]
mod tests;
