//! This node's part in automatic load balancing.
//!
//! A thin layer between the measurements and the [policy](policy::balance). Once a second it measures the families that
//! run here and gossips this node's load; twice a second it checks whether a family would run faster elsewhere. Home
//! makes the final decision on each migration, and its mover executes it like one requested by a user.
//!
//! ```text
//! meter, capacity ──▶ own load ──▶ gossip ──▶ datagrams
//! other nodes' loads ──▶ policy ──▶ rebalance request ──▶ negotiation ──▶ mover
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use adopt::{Adopter, AdoptionAction, HostedSlots};
use cluster::membership::node_number;
use machine::clock::unix_ms;
use machine::config::NodeDirs;
use machine::mark::RunMark;
use policy::balance::brake::MigrationDamper;
use policy::balance::contention::Contention;
use policy::balance::decision::MigrationDecision;
use policy::balance::evict::Eviction;
use policy::balance::home_shared::MemoryLoads;
use policy::balance::migration_history::MigrationHistory;
use policy::balance::reservations::Reservations;
use policy::balance::sent_load::RecentlySentLoad;
use policy::balance::{Cause, NodeNumber, Random, Tunables};
use policy::gossip::{self, Gossip};
use protocol::balance::{CapacityRequest, FamilyUsage, RebalanceRequest};
use protocol::peer::NodeLoadSample;
use transport::{NodeId, ProcessId};

use evict::gate::AdmissionGate;
use measure::distance::RttEstimates;
use measure::history::ProfileStore;
use measure::meter::{Measurement, Meter};
use measure::own_load::OwnLoad;
use negotiate::home_cost::HomeCosts;
use negotiate::home_shared::ExpectedAccesses;
use negotiate::negotiation::TargetNegotiation;
use negotiate::sharers::Sharers;
use polling::PollSchedule;

use crate::options::BalancingOptions;

pub(super) use capacity_for_runs::RunConditions;
pub(super) use context::Context;
pub(super) use negotiate::explain::Explanation;
pub(super) use negotiate::outcome::is_superseded;

pub(super) mod adopt;
mod capacity_for_runs;
mod context;
mod evict;
mod measure;
mod negotiate;
mod polling;
mod tick;

impl Default for BalancingOptions {
    fn default() -> Self {
        Self { enabled: true, cores: None, cpu_speed: None, shares_machine: false, owner_uids: Vec::new() }
    }
}

/// An action that the agent performs for the balancer, which itself sends no messages and starts no migrations.
#[derive(Debug)]
pub(super) enum Action {
    /// Send an encoded load gossip message to these members, as a datagram.
    SendGossip { to: Vec<NodeNumber>, bytes: Vec<u8> },
    /// Send a rebalance request to the home of a guest process. The reply arrives as
    /// [`BalancerMessage::TargetDecided`].
    RequestRebalance(Box<RebalanceRequest>),
    /// Ask a node for capacity. The reply arrives as [`BalancerMessage::CapacityReplied`].
    RequestCapacity { node: NodeId, request: Box<CapacityRequest> },
    /// Migrate a family if that is allowed, and report the result to [`Balancer::finish_negotiation`].
    StartMigration { negotiation: Box<TargetNegotiation>, decision: Box<MigrationDecision> },
    /// Bring a family home.
    Recall { process: ProcessId, reason: String },
    /// Perform a step of adoption for this run.
    Adoption(RunMark, AdoptionAction),
    /// Add an entry about this node to the event log.
    LogEvent(String),
    /// Log that a process was not migrated.
    LogFailure { pid: u32, failure: machine::exit::Failure },
}

/// Load-balancing state of a node: known loads, reservations and pending requests.
#[derive(Debug)]
pub(super) struct Balancer {
    /// This node.
    home: NodeId,
    tunables: Tunables,
    random: Random,
    gossip: Gossip,
    meter: Meter,
    own_load: OwnLoad,
    admission_gate: AdmissionGate,
    polls: PollSchedule,
    /// Time of the balancer's next check for migrations or its next gossip round, whichever is earlier.
    next_wakeup: Duration,
    tracked_families: BTreeMap<ProcessId, TrackedFamily>,
    sharers: Sharers,
    /// The trips for each shared memory object that stays here, including those of processes that are about to leave.
    memory_loads: MemoryLoads,
    /// Families for which this node has requested a migration to another node, with the time of the request.
    leaving_since: BTreeMap<ProcessId, Duration>,
    sent_load: RecentlySentLoad,
    migration_damper: MigrationDamper,
    reservations: Reservations,
    arrivals: BTreeMap<ProcessId, ExpectedArrival>,
    /// For each guest family, the nodes at the other ends of its direct channels, busiest first. All other traffic goes
    /// through its home and counts as forwarded calls.
    direct_channel_peers: BTreeMap<ProcessId, Vec<policy::balance::MessagePeer>>,
    negotiations: BTreeMap<ProcessId, TargetNegotiation>,
    eviction: Option<(Cause, Eviction)>,
    /// Whether guest processes get almost no CPU time because the machine's owner is using it; `None` until this agent
    /// has first set their priority.
    guests_throttled: Option<bool>,
    /// Whether the event log already says that the current eviction has left this node without guest processes.
    eviction_end_logged: bool,
    profiles: ProfileStore,
    adopter: Adopter,
    hosted_slots: HostedSlots,
    home_costs: HomeCosts,
    rtt_estimates: RttEstimates,
    /// Actions that the agent has not collected yet.
    pending_actions: Vec<Action>,
}

/// Balancing state of a family that runs on this node or has its home here.
#[derive(Debug, Default)]
struct TrackedFamily {
    migration_history: MigrationHistory,
    /// No new migration is requested for the family before this time.
    retry_after: Duration,
    /// Whether a migration of the family has been refused outright. Only the first refusal is logged.
    was_move_refused: bool,
    /// Why the last migration failed, if no inspection of the family or its target would show that.
    last_failure: Option<String>,
    /// Whether the family's wardens have this build's version, according to their last offer. They may be older,
    /// because wardens keep running across upgrades. `None` until this agent has seen an offer.
    wardens_match_version: Option<bool>,
    /// Last known usage: as measured here, or as its guest reported in a rebalance request.
    last_usage: Option<FamilyUsage>,
    /// Rate at which the family dirtied memory during its last migration, in MiB/s.
    dirty_mib_s: f64,
    /// Hash that identifies the family's program in the [`ProfileStore`] of earlier runs.
    program_key: Option<String>,
    /// The command name at the time `program_key` was determined; `exec` changes it.
    command: String,
    /// CPU-seconds that the family has used at home.
    cpu_s_at_home: f64,
    /// Whether the process had to migrate together with its sharers when it was last at home.
    shares_memory: bool,
    /// Pages of writable shared memory that the process mapped when it was last at home.
    shared_pages: Option<u64>,
    /// The remote accesses that were expected when the process last asked to leave alone.
    expected_accesses: Option<ExpectedAccesses>,
    /// Earliest time at which the family may again be brought home so that its processes can migrate separately.
    next_separation_at: Duration,
    contention: Contention,
}

/// A family for which this node has reserved capacity.
#[derive(Debug)]
struct ExpectedArrival {
    reported_usage: Measurement,
    dirty_mib_s: f64,
    migration_history: MigrationHistory,
    /// When capacity was reserved for the family or, once its memory transfer has started, when that started.
    reserved_or_started_at: Duration,
    in_transfer: bool,
}

impl Balancer {
    pub(super) fn new(
        me: NodeId,
        link_mbit_s: Option<u32>,
        options: BalancingOptions,
        dirs: &NodeDirs,
    ) -> Balancer {
        let seed = unix_ms() ^ u64::from(node_number(me).0) << 32;
        // If the clock was set back since the last start, peers keep the old entry until it expires after 30 s.
        let incarnation = u32::try_from(unix_ms() / 1000).unwrap_or(u32::MAX);
        Balancer {
            home: me,
            tunables: link_mbit_s.map_or_else(Tunables::default, Tunables::for_link),
            random: Random::new(seed),
            gossip: Gossip::new(gossip::GossipSettings::default(), node_number(me), incarnation, seed),
            meter: Meter::default(),
            own_load: OwnLoad::new(&options),
            admission_gate: AdmissionGate::new(options, dirs),
            polls: PollSchedule::default(),
            next_wakeup: Duration::ZERO,
            tracked_families: BTreeMap::new(),
            sharers: Sharers::default(),
            memory_loads: MemoryLoads::default(),
            leaving_since: BTreeMap::new(),
            sent_load: RecentlySentLoad::default(),
            migration_damper: MigrationDamper::default(),
            reservations: Reservations::default(),
            arrivals: BTreeMap::new(),
            direct_channel_peers: BTreeMap::new(),
            negotiations: BTreeMap::new(),
            eviction: None,
            adopter: Adopter::default(),
            hosted_slots: HostedSlots::default(),
            guests_throttled: None,
            eviction_end_logged: false,
            profiles: ProfileStore::load(dirs.profiles_file()),
            home_costs: HomeCosts::default(),
            rtt_estimates: RttEstimates::new(node_number(me)),
            pending_actions: Vec::new(),
        }
    }

    /// Returns when [`Balancer::tick`] is next due, relative to the start of the agent.
    pub(super) fn next_tick_due(&self) -> Duration {
        self.next_wakeup
    }

    /// Returns whether the next [`Balancer::tick`] considers migrations.
    pub(super) fn is_poll_due(&self, now: Duration) -> bool {
        now >= self.polls.next_at()
    }

    /// Makes the balancer check for migrations more often for a short time, because worker processes are likely to start.
    pub(super) fn expect_new_workers(&mut self, now: Duration) {
        self.polls.expect_new_workers(now);
        self.next_wakeup = self.next_wakeup.min(self.polls.next_at());
    }

    /// Replaces the machine's cores and memory in `sample` by what this node's cgroup limits and options allow.
    pub(super) fn apply_capacity_limits(&self, sample: &mut NodeLoadSample) {
        self.own_load.apply_capacity_limits(sample);
    }

    /// Returns whether automatic load balancing is enabled on this node.
    pub(super) fn is_enabled(&self) -> bool {
        self.admission_gate.balancing_enabled
    }

    /// Records the CPU time that the last check for migrations took.
    pub(super) fn record_poll_cost(&mut self, cost: Duration) {
        self.polls.last_cost = cost;
    }

    pub(super) fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.pending_actions)
    }

    fn log_event(&mut self, text: String) {
        self.pending_actions.push(Action::LogEvent(text));
    }

    fn program_key_of(&self, process: &ProcessId) -> Option<&str> {
        self.tracked_families.get(process)?.program_key.as_deref()
    }

    fn tracked_family(&mut self, process: ProcessId) -> &mut TrackedFamily {
        self.tracked_families.entry(process).or_default()
    }
}

#[expect(clippy::cast_precision_loss, reason = "a load needs no more than 53 bits")]
fn to_mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
