//! The input of [`decide`](super::decide). Facts are measurements and records, to which no threshold of that function has
//! been applied, so a recording of them stays valid when a rule changes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::adoption::{OpenGuest, ShortTask};
use super::affinity::{Affinity, MessagePeer};
use super::contention::Contention;
use super::decision::Cause;
use super::distance::RttEstimates;
use super::home_cost::{AwayCost, Probation};
use super::load::{NodeLoad, NodeNumber};
use super::migration::Process;
use super::migration_history::MigrationHistory;
use super::payback::CallRates;
use super::placement::Program;
use super::profile::PredictedUsage;
use super::role::Role;

/// A node's knowledge of one process or family.
#[derive(Clone, Copy, Debug, Serialize)]
pub enum Facts<'a> {
    /// The process runs on this node, which is its home or its guest.
    Here(&'a Resident, &'a Surroundings),
    /// This node is its home, and it runs at a guest.
    Away(&'a AwayFamily, &'a Surroundings),
    /// The process has just started at home, and a family of its run could adopt it.
    Young(&'a YoungProcess),
    /// Its migration has been requested already, by an eviction or by the node on which it runs.
    Requested {
        /// The cause of the request.
        cause: Cause,
        /// Whether it runs at a guest.
        is_away: bool,
    },
}

/// A condition that can forbid a migration, however much that would gain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Restraint {
    /// The process has exited, or is no longer managed.
    Unmanaged,
    /// The process or one of its sharers is pinned.
    Pinned,
    /// The process is a task whose memory is reserved at a guest, and migrates only with that reservation.
    MemoryReserved,
    /// Another migration of it has been requested or is in progress.
    Migrating,
    /// Its last request has been refused a moment ago.
    BackingOff,
    /// The process has recently come home by itself, so load balancing does not ask for it. Whether anyone else may move it
    /// is for its warden to say.
    CoolingDown,
    /// The process is adopted, or is in a family that adopts, whose load is balanced by the choice of slots.
    PlacedByAdoption,
    /// Its shared memory has not been inspected yet.
    Uninspected,
    /// The process might take along sharers whose load still counts as staying.
    UnlistedSharers,
    /// The process is `homing run` itself, which registers before it executes the program.
    NotExecuted,
    /// The process is confined, and would run unrestricted at home.
    Confined,
    /// Its home is drained or does not balance, and so could not send it away again.
    HomeClosed,
}

/// One node's view of itself and the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Surroundings {
    /// The time on the node's clock.
    pub now: Duration,
    /// The node's own load, with its reservations.
    pub load: NodeLoad,
    /// The other nodes whose gossip is most recent, with the load that this node has sent there since.
    pub targets: Vec<NodeLoad>,
    /// The same for the homes and peers of this node's processes, which are targets even if their gossip is old.
    pub homes_and_peers: Vec<NodeLoad>,
    /// The round-trip times between nodes.
    pub distance: RttEstimates,
    /// The seed for choosing among equally good targets.
    pub seed: u64,
}

/// A process with the sharers that migrate with it, or a guest family, as measured where it runs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Resident {
    /// Its home.
    pub home: NodeNumber,
    /// CPU demand, in cores.
    pub demand: f64,
    /// Its [age](super::payback::age_s).
    pub age_s: f64,
    /// Memory size, in MiB.
    pub mem_mib: f64,
    /// Rate at which it dirtied memory during its last migration, in MiB/s.
    pub dirty_mib_s: f64,
    /// Calls and remote accesses that go home, or would, per CPU-second.
    pub calls_per_cpu_s: f64,
    /// The processes with which it exchanges messages, busiest first.
    pub peers: Vec<MessagePeer>,
    /// Its recent migrations.
    pub history: MigrationHistory,
    /// Since when other processes have competed with it.
    pub contention: Contention,
    /// Whether it is no [candidate](super::memory_relief::candidates) for freeing memory, because others are better ones.
    pub is_outranked_for_memory: bool,
    /// `None` at a guest.
    pub at_home: Option<AtHome>,
}

/// The facts about a process at home that only its home has.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AtHome {
    /// The part that it plays in its run.
    pub role: Role,
    /// CPU-seconds used so far.
    pub cpu_used_s: f64,
    /// CPU-seconds for which it has run or waited for a core.
    pub cpu_demanded_s: f64,
    /// Its latest call rates. `None` until it has computed for a moment.
    pub recent: Option<CallRates>,
    /// The CPU-seconds of the earlier runs of its program.
    pub earlier_s: Vec<f64>,
    /// The usage that those runs predict.
    pub predicted: Option<PredictedUsage>,
    /// The rest of its probation, if its own migration or those of its program have not paid.
    pub probation: Option<Probation>,
    /// The treatment of its shared memory if it leaves.
    pub shared_memory: SharedMemory,
}

/// The treatment of the writable shared memory of a process that leaves home.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum SharedMemory {
    /// The process has no shared memory, or takes it along with all its sharers.
    #[default]
    Portable,
    /// The process has no shared memory yet, but may open that of a pool in its run.
    Expected,
    /// The memory stays at home. The trips of other sharers take this fraction of each second for its busiest object.
    StaysHome(f64),
    /// The memory must stay for a sharer that is away, but the process is not fit to leave without it.
    TiedToHome,
}

/// A family at a guest, as its home sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AwayFamily {
    /// The load of its guest, if that is known.
    pub guest: Option<NodeLoad>,
    /// The cores that each of its bodies uses.
    pub body_cores: Vec<f64>,
    /// The memory of its bodies, in MiB.
    pub mem_mib: f64,
    /// The memory of the families that are on their way home for their cost, in MiB.
    pub returning_mib: f64,
    /// The cost of its latest periods, if its [watch](super::home_cost::CostWatch) has found a lasting loss.
    pub loss: Option<AwayCost>,
    /// The nodes to which its processes could go separately from home. `None` if they must stay together.
    pub allowed_nodes: Option<Vec<NodeNumber>>,
    /// When it was last recalled so that they could.
    pub split_at: Option<Duration>,
    /// Its recent migrations.
    pub history: MigrationHistory,
}

/// A process that is a candidate for [adoption](super::adoption).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct YoungProcess {
    /// CPU-seconds used so far.
    pub cpu_s: f64,
    /// Its predicted usage, if its program is a series of short tasks whose adoption is not paused.
    pub task: Option<ShortTask>,
    /// The load of its home, including the process.
    pub home: NodeLoad,
    /// The number of adopted processes of its run.
    pub adopted_count: u32,
    /// The guests at which its run has a free slot.
    pub guests: Vec<OpenGuest>,
}

impl Resident {
    /// Converts the facts to the input of the estimate for a running process. `id` is the caller's.
    #[must_use]
    pub fn as_process(&self, id: u64, node: &Surroundings) -> Process<'_> {
        Process {
            id,
            demand: self.demand,
            cpu_age_s: self.age_s,
            mem_mib: self.mem_mib,
            dirty_mib_s: self.dirty_mib_s,
            affinity: self.affinity(),
            history: &self.history,
            has_node_to_itself: self.contention.has_node_to_itself(self.demand, &node.load, node.now),
        }
    }

    /// Converts the facts to the input of the estimate for a new program, whose earlier runs say more than its start.
    #[must_use]
    pub fn as_program(&self) -> Program<'_> {
        let mut program = Program { demand: self.demand, mem_mib: self.mem_mib, affinity: self.affinity() };
        // The calls of a pool's worker depend on its tasks, so earlier runs do not predict them.
        if let Some(AtHome { predicted: Some(predicted), shared_memory, .. }) = &self.at_home
            && !matches!(shared_memory, SharedMemory::StaysHome(_))
        {
            program.mem_mib = program.mem_mib.max(predicted.mem_mib);
            program.affinity.calls_per_cpu_s = predicted.calls_per_cpu_s;
        }
        program
    }

    /// Returns its ties to its home and its peers.
    #[must_use]
    pub fn affinity(&self) -> Affinity<'_> {
        Affinity { home: self.home, calls_per_cpu_s: self.calls_per_cpu_s, peers: &self.peers }
    }
}
