//! The parts of reports that are completed outside the event loop.

use std::sync::Arc;

use cluster::State;
use machine::mark::RunMark;
use protocol::peer::{GuestUsage, NodeLoadSample};
use transport::NodeId;

/// A run whose report waits for the last CPU times of its guests.
#[derive(Debug)]
pub(crate) struct EndedRun {
    pub(crate) mark: RunMark,
    pub(crate) uid: u32,
    pub(crate) run_ms: u64,
    pub(crate) reaped_cpu_ms: u64,
    pub(crate) guests: Vec<String>,
}

/// The stays of this home's families that each guest has reported.
pub(crate) type GuestTimes = Vec<(NodeId, Vec<GuestUsage>)>;

/// The event loop's part of the metrics. The rest is computed outside it.
#[derive(Debug)]
pub(crate) struct MetricsInput {
    pub(crate) state: Arc<State>,
    /// Whether `state` includes everything that was committed before the agent started.
    pub(crate) is_state_current: bool,
    /// Each node's name, and its load if it responds.
    pub(crate) nodes: Vec<(String, Option<NodeLoadSample>)>,
    /// The name of each node that responds, and the number of its guest processes.
    pub(crate) guests: Vec<(String, usize)>,
}
