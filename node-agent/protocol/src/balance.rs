//! Messages that agents exchange before an automatic migration.
//!
//! ```text
//! 1. source ──▶ home:   RebalanceRequest, with the nodes on which the family would run faster
//! 2. home   ──▶ target: CapacityRequest; the target checks its actual load and reserves capacity for 5 s
//! 3. target ──▶ home:   CapacityReply
//! 4. home   ──▶ source: Decided; home's mover performs the migration
//! ```

use std::time::Duration;

use cluster::membership::node_number;
use policy::balance::decision::Estimate;
use policy::balance::migration::Process;
use policy::balance::migration_history::MigrationHistory;
use policy::balance::placement::Program;
use policy::balance::reservations::Refusal;
use policy::balance::{Affinity, Cause, MessagePeer, NodeNumber};
use policy::gossip::LoadEntry;
use serde::{Deserialize, Serialize};
use transport::ProcessId;

/// Resource usage of a family, as needed to decide where it should run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FamilyUsage {
    /// The family's first process.
    pub process: ProcessId,
    /// CPU demand, in cores.
    pub demand: f64,
    /// CPU-seconds used so far.
    pub age_s: f64,
    /// Memory size, in MiB.
    pub mem_mib: f64,
    /// Rate at which the family dirtied memory during its last migration, in MiB/s.
    pub dirty_mib_s: f64,
    /// Calls that are forwarded home, or would be, per CPU-second.
    pub calls_per_cpu_s: f64,
    /// The processes with which the family exchanges messages.
    pub peers: Vec<MessagePeer>,
}

/// A request to a family's home to migrate the family to a better node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RebalanceRequest {
    /// The family and its resource usage.
    pub usage: FamilyUsage,
    /// Reason for the migration.
    pub cause: Cause,
    /// Load of the node on which the family runs.
    pub source: LoadEntry,
    /// Seconds that the migration must save at least. For a new program, the minimum is derived from the other targets
    /// instead.
    pub benefit_min_s: f64,
    /// Candidate targets, best first, with their loads as known to the sender and the estimated benefit.
    pub targets: Vec<(LoadEntry, Estimate)>,
}

/// A request from home to a target to reserve capacity for a family.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CapacityRequest {
    /// The family and its resource usage.
    pub usage: FamilyUsage,
    /// Reason for the migration.
    pub cause: Cause,
    /// Load of the node on which the family runs.
    pub source: LoadEntry,
    /// Time that the migration must save for the target to accept, in seconds; for a new program, in seconds per
    /// CPU-second.
    pub benefit_min_s: f64,
    /// The nodes that the family has left, and how long ago.
    pub previous_nodes: Vec<(NodeNumber, Duration)>,
}

/// The target's reply to a capacity request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CapacityReply {
    /// The target's actual load, including the reservation just made.
    pub load: LoadEntry,
    /// The target's own estimate of the migration's benefit and cost if it has reserved capacity, or its reason for
    /// refusing.
    pub result: Result<Estimate, Refusal>,
}

/// A request from home to a guest for slots, in which the families of one run there may adopt processes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SlotRequest {
    /// The first process of each family, and the number of processes that it has now.
    pub families: Vec<(ProcessId, u8)>,
}

/// The guest's reply to a [`SlotRequest`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SlotGrant {
    /// The number of processes that the families may have together.
    pub slots: u32,
    /// The memory that they may use together, in MiB.
    pub allowance_mib: f64,
    /// The guest's load without those processes.
    pub load: LoadEntry,
}

impl FamilyUsage {
    /// Returns whether all figures are finite and non-negative. They come from another node, and a NaN would poison
    /// every later average.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let figures = [self.demand, self.age_s, self.mem_mib, self.dirty_mib_s, self.calls_per_cpu_s];
        figures.iter().all(|figure| figure.is_finite() && *figure >= 0.0)
    }

    /// Returns the nodes that the family should run close to: its home, and those of the processes that it communicates
    /// with.
    #[must_use]
    pub fn affinity(&self) -> Affinity<'_> {
        let home = node_number(self.process.home);
        Affinity { home, calls_per_cpu_s: self.calls_per_cpu_s, peers: &self.peers }
    }

    /// Converts the usage to the input of the policy that chooses a node for a new program.
    #[must_use]
    pub fn as_placement_input(&self) -> Program<'_> {
        Program { demand: self.demand, mem_mib: self.mem_mib, affinity: self.affinity() }
    }

    /// Converts the usage to the input of the policy that migrates running processes.
    #[must_use]
    pub fn as_migration_input<'a>(&'a self, history: &'a MigrationHistory) -> Process<'a> {
        Process {
            id: 0,
            demand: self.demand,
            cpu_age_s: self.age_s,
            mem_mib: self.mem_mib,
            dirty_mib_s: self.dirty_mib_s,
            affinity: self.affinity(),
            history,
            has_node_to_itself: false,
        }
    }
}
