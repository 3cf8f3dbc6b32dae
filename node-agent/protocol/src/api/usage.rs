//! The recorded resource usage of jobs, and its sums by user and node.

use std::collections::BTreeMap;

use cluster::queue::Totals;
use serde::{Deserialize, Serialize};

use super::runs::RunReport;

/// The usage of a task's last attempt that has ended, or of all ended attempts of an array.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedUsage {
    /// Start time, in milliseconds since 1970-01-01 UTC; for an array, the earliest.
    pub started_unix_ms: u64,
    /// End time, in milliseconds since 1970-01-01 UTC; for an array, the latest.
    pub ended_unix_ms: u64,
    /// Time in the queue.
    pub wait_ms: u64,
    /// Time from start to end.
    pub run_ms: u64,
    /// CPU time on all nodes.
    pub cpu_ms: u64,
    /// CPU time on the busiest nodes, by name.
    pub cpu_ms_by_node: BTreeMap<String, u64>,
    /// Peak memory; for an array, the highest of any attempt.
    pub peak_memory_bytes: u64,
    /// Number of completed migrations.
    pub migrations: u32,
    /// How well the job has used the cluster; `None` for arrays, and if its home has not observed it throughout.
    #[serde(default, with = "transport::wire::added")]
    pub report: Option<RunReport>,
}

impl RecordedUsage {
    /// Returns whether the CPU time and the memory are known. The measurements of an attempt are lost with its home.
    #[must_use]
    pub fn is_measured(&self) -> bool {
        self.cpu_ms > 0 || self.peak_memory_bytes > 0
    }
}

/// Selects and groups the attempts for `homing report`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageQuery {
    /// Start of the period, in milliseconds since 1970-01-01 UTC.
    pub since_unix_ms: u64,
    /// End of the period, which is not part of it.
    pub until_unix_ms: u64,
    /// The only user to include.
    pub uid: Option<u32>,
    /// The only node to include.
    pub node: Option<String>,
    /// Whether each user has separate rows.
    pub by_user: bool,
    /// Whether each node has separate rows.
    pub by_node: bool,
}

/// One row of `homing report`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageRow {
    /// The user's ID and name; `None` for a sum over all users.
    pub user: Option<(u32, String)>,
    /// The node's name; `None` for a sum over all nodes.
    pub node: Option<String>,
    /// The sums.
    pub totals: Totals,
}

/// Maximum number of rows in a report, so that it fits in one message.
pub const USAGE_ROWS_MAX: usize = 4000;
