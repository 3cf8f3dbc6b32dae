//! The agent: one event loop over a closed set of events. The agent makes the decisions, and wardens do the work.
//!
//! Nothing blocks the loop: anything that waits (dialling, a request, starting a warden) runs as a task that reports
//! back with an event. The agent may be killed at any time; wardens, and so migrated programs, continue without it.
#![forbid(unsafe_code)]

use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use balance::Balancer;
use consensus::Consensus;
use credentials::Credentials;
use event::Event;
use flows::FlowSampler;
use forward::ForwardingQuotas;
use jobs::Jobs;
use log::EventLog;
use moves::ActiveMoves;
use node::LocalNode;
use peers::Peers;
use programs::ProcessRegistry;
use report::NodeStatusReporter;

pub mod balance;
mod clients;
mod consensus;
mod credentials;
mod dispatch;
pub mod doctor;
mod error;
mod event;
mod flows;
mod forward;
mod jobs;
mod log;
mod metrics;
pub mod mover;
mod moves;
mod node;
mod peers;
mod ports;
mod programs;
mod report;
mod run_report;
mod start;
mod supervisor;
pub mod view;

pub use balance::BalancingOptions;
pub use clients::access::TESTLOAD_COMM;
pub use credentials::JoinInfo;
pub use error::AgentError;
pub use flows::rate_meter;
pub use node::cloned::CLONE_FIX_HINT;
pub use node::{hardening, self_test, service};
pub use peers::members;
pub use start::{AgentOptions, serve};

/// The agent of one node. Only `Agent::handle` changes it, and each component is changed only by its own methods.
/// Interactions between components are in `dispatch`, which has all its methods.
#[derive(Debug)]
pub struct Agent {
    /// This node's identity and addresses.
    node: LocalNode,
    /// This node's certificate and, if it has one, its CA key.
    credentials: Credentials,
    /// Access to Raft and the replicated state.
    consensus: Consensus,
    peers: Peers,
    /// The programs whose home is this node, and the guest families that run here.
    programs: ProcessRegistry,
    /// Migrations of this home's programs that are in progress.
    moves: ActiveMoves,
    balancer: Balancer,
    memory_shortage: programs::low_memory::MemoryShortage,
    jobs: Jobs,
    forwarding_quotas: ForwardingQuotas,
    flow_sampler: FlowSampler,
    /// The state for publishing this node's ports; `None` if the directory for ports could not be created.
    ports: Option<ports::Ports>,
    log: EventLog,
    /// Builds the reports that are sent to other nodes.
    reporter: NodeStatusReporter,
    started_at: Instant,
    /// Sender with which background tasks report back to the event loop.
    events: mpsc::Sender<Event>,
}

/// Returns whether `time` is set and less than `period` ago.
fn is_recent(time: Option<Instant>, period: Duration) -> bool {
    time.is_some_and(|time| time.elapsed() < period)
}

#[cfg(test)]
mod tests;
