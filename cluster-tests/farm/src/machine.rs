//! The state of a simulated node and of a simulated job.

use policy::balance::migration_history::MigrationHistory;
use policy::balance::reservations::Reservations;
use policy::balance::sent_load::RecentlySentLoad;
use policy::balance::{Cause, MessagePeer, NodeLoad, NodeNumber};
use policy::gossip::Gossip;

use super::workload::NodeSpec;

/// Lifecycle stage of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Not submitted yet.
    Pending,
    /// Being sent to the node where it will start.
    Starting,
    /// Running on its node.
    Running,
    /// Running while its memory is pre-copied to the given node.
    Copying(usize),
    /// Frozen for the final transfer to the given node.
    Frozen(usize),
    /// Finished.
    Done,
}

/// A simulated job.
#[derive(Clone, Debug)]
pub struct Job {
    /// Lifecycle stage.
    pub stage: Stage,
    /// The node where the job runs or will start.
    pub node: usize,
    /// CPU seconds that the job still needs.
    pub remaining_s: f64,
    /// CPU seconds that the job has used.
    pub age_s: f64,
    /// Wall-clock seconds per CPU second, including waits.
    pub slowdown: f64,
    /// The job that this one communicates with, while that one runs.
    pub peers: Vec<MessagePeer>,
    /// Migration history.
    pub journey: MigrationHistory,
    /// Reason for the current migration.
    pub cause: Cause,
    /// Time of the last migration, in seconds.
    pub moved_s: Option<f64>,
    /// Time at which the job finished, in seconds.
    pub finished_s: f64,
}

/// A simulated node.
#[derive(Clone, Debug)]
pub struct Machine {
    /// Capacity of the node.
    pub spec: NodeSpec,
    /// Capacity of the node in the policy's representation.
    pub base: NodeLoad,
    /// The jobs that run on this node.
    pub jobs: Vec<usize>,
    /// Time up to which the jobs' progress has been accounted for, in seconds.
    pub accounted_s: f64,
    /// Memory of the jobs that run on this node, in MiB.
    pub mem_mib: f64,
    /// Memory of the jobs that are being copied to this node, in MiB.
    pub incoming_mib: f64,
    /// Incremented to invalidate events that were scheduled for an earlier state.
    pub version: u64,
    /// Number of outgoing migrations in progress.
    pub outgoing_moves: usize,
    /// Total time for which memory was overcommitted, in seconds.
    pub overcommit_s: f64,
    /// Capacity that the node has reserved for incoming jobs.
    pub reservations: Reservations,
    /// Jobs that the node recently sent to other nodes.
    pub sends: RecentlySentLoad,
    /// Gossip state, with the loads received from other nodes.
    pub gossip: Option<Gossip>,
}

impl Machine {
    /// Creates a node without jobs.
    ///
    /// # Panics
    /// Panics if `number` does not fit a `u32` or `spec` has no CPUs or memory.
    #[must_use]
    pub fn new(number: usize, spec: NodeSpec, gossip: Option<Gossip>) -> Machine {
        let number = NodeNumber(u32::try_from(number).expect("the node index must fit a u32"));
        let base = NodeLoad::new(number, f64::from(spec.cores), spec.speed, spec.mem_mib);
        Machine {
            spec,
            base: base.expect("a node must have CPUs and memory"),
            jobs: Vec::new(),
            accounted_s: 0.0,
            mem_mib: 0.0,
            incoming_mib: 0.0,
            version: 0,
            outgoing_moves: 0,
            overcommit_s: 0.0,
            reservations: Reservations::default(),
            sends: RecentlySentLoad::default(),
            gossip,
        }
    }

    /// Returns the load that an agent would measure on this node, without reservations.
    #[must_use]
    pub fn measured_load(&self) -> NodeLoad {
        #[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
        let demand = self.jobs.len() as f64;
        self.base.plus_load(demand, self.mem_mib)
    }

    /// Returns the CPU seconds per second that a job that never waits gets on this node.
    #[must_use]
    pub fn rate(&self) -> f64 {
        #[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
        let share = f64::from(self.spec.cores) / self.jobs.len() as f64;
        self.spec.speed * share.min(1.0) * self.swap_speed_factor()
    }

    /// Returns whether more memory is in use than the node has.
    #[must_use]
    pub fn overcommitted(&self) -> bool {
        self.mem_mib + self.incoming_mib > self.spec.mem_mib
    }

    /// Returns the fraction of the node's speed that remains when it swaps.
    fn swap_speed_factor(&self) -> f64 {
        let over = (self.mem_mib + self.incoming_mib) / self.spec.mem_mib - 1.0;
        if over <= 0.0 { 1.0 } else { (1.0 / (1.0 + SWAPPING_SLOPE * over)).max(SPEED_MIN) }
    }
}

/// How quickly a node slows down when its memory is overcommitted.
const SWAPPING_SLOPE: f64 = 30.0;

/// Fraction of its speed that a thrashing node retains.
const SPEED_MIN: f64 = 0.03;
