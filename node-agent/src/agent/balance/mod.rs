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

use cluster::membership::node_number;
use machine::config::Dirs;
use policy::balance::brake::Brake;
use policy::balance::decision::Decision;
use policy::balance::desk::Desk;
use policy::balance::evict::Eviction;
use policy::balance::journey::Journey;
use policy::balance::sends::Sends;
use policy::balance::{Cause, NodeNumber, Random, Tunables};
use policy::gossip::{self, Gossip, Message};
use transport::{NodeId, ProcessId};

use super::protocol::NodeSample;
pub(super) use context::Context;
use distance::RoundTrips;
use entrance::Entrance;
use history::History;
use inquiry::Inquiry;
use machine::proc::unix_ms;
use meter::{Appetite, Meter};
use own_load::OwnLoad;
use talk::{Facts, Room, RoomAnswer, Wish};

mod act;
mod begin;
mod capacity;
mod context;
mod count;
mod distance;
mod doors;
mod empty;
mod entrance;
mod explain;
mod flag;
mod history;
mod inquiry;
mod look;
mod meter;
mod outcome;
mod own_load;
mod payback;
mod pressure;
mod seek;
mod settle;
mod signs;
mod split;
pub mod talk;
mod target;
mod tell;

/// Load-balancing options of a node.
#[derive(Clone, Debug, PartialEq)]
pub struct Balancing {
    /// Whether processes migrate to and from this node automatically. The node gossips its load either way.
    pub moves: bool,
    /// Number of cores, overriding detection.
    pub cores: Option<f64>,
    /// CPU speed, overriding the benchmark.
    pub speed: Option<f64>,
    /// Whether the node shares its machine with other nodes, so that machine-wide load figures do not apply to it.
    pub is_part: bool,
    /// UIDs of the users whose activity on this machine reclaims it automatically.
    pub owners: Vec<u32>,
}

impl Default for Balancing {
    fn default() -> Balancing {
        Balancing { moves: true, cores: None, speed: None, is_part: false, owners: Vec::new() }
    }
}

/// A message to the balancer from another node.
#[derive(Debug)]
pub(super) enum News {
    /// A gossip message from a member.
    Gossip { message: Message },
    /// The reply to a capacity request, or `None` if the node did not reply.
    Room { process: ProcessId, answer: Option<RoomAnswer> },
    /// Home's decision on where a guest process of this node goes, or `None` if it stays.
    Decided { process: ProcessId, to: Option<NodeNumber> },
}

/// An action that the agent performs for the balancer, which itself sends no messages and starts no migrations.
#[derive(Debug)]
pub(super) enum Action {
    /// Send a datagram to these members.
    Send { to: Vec<NodeNumber>, bytes: Vec<u8> },
    /// Send a rebalance request to the home of a guest process. The reply arrives as [`BalancerMessage::Decided`].
    Wish(Box<Wish>),
    /// Ask a node for capacity. The reply arrives as [`BalancerMessage::CapacityReplied`].
    AskForRoom { node: NodeId, room: Box<Room> },
    /// Migrate a family if that is allowed, and report the result to [`Balancer::finish_negotiation`].
    Move { inquiry: Box<Inquiry>, decision: Box<Decision> },
    /// Bring a family home, so that its processes can leave one by one.
    Split { process: ProcessId, reason: String },
    /// Add an entry to the event log, about process `pid` if given and otherwise about this node.
    Note { pid: Option<u32>, text: String },
}

/// Load-balancing state of a node: known loads, reservations and pending requests.
#[derive(Debug)]
pub(super) struct Balancer {
    tunables: Tunables,
    random: Random,
    gossip: Gossip,
    meter: Meter,
    own_load: OwnLoad,
    entrance: Entrance,
    next_look: Duration,
    /// Until this time polls are more frequent, because a run has just started.
    eager_until: Duration,
    /// Time of the next poll or gossip round, whichever is earlier.
    due: Duration,
    residents: BTreeMap<ProcessId, Resident>,
    /// Groups of local processes that share memory, keyed by the oldest one, which represents the group.
    sharers: BTreeMap<u32, Vec<u32>>,
    /// Families that are about to leave this node, with the time of the request.
    leaving: BTreeMap<ProcessId, Duration>,
    sends: Sends,
    brake: Brake,
    desk: Desk,
    arrivals: BTreeMap<ProcessId, Arrival>,
    /// Direct-channel peers of each guest family, busiest first. All other traffic goes through its home and counts as
    /// calls.
    peers: BTreeMap<ProcessId, Vec<policy::balance::Peer>>,
    inquiries: BTreeMap<ProcessId, Inquiry>,
    eviction: Option<(Cause, Eviction)>,
    /// Whether guest processes are throttled; `None` until this agent has first set that.
    guests_yield: Option<bool>,
    /// Whether the end of the current eviction has been logged.
    told_empty: bool,
    history: History,
    round_trips: RoundTrips,
    /// Actions that the agent has not collected yet.
    wanted: Vec<Action>,
}

/// Balancing state of a family that runs on this node or has its home here.
#[derive(Debug, Default)]
struct Resident {
    journey: Journey,
    /// No new migration is requested for the family before this time.
    quiet_until: Duration,
    /// Whether a migration of the family has been refused outright. Only the first refusal is logged.
    refused: bool,
    /// Last known usage: as measured here, or as its guest reported in a rebalance request.
    told: Option<Facts>,
    /// Rate at which the family dirtied memory during its last migration, in MiB/s.
    dirty_mib_s: f64,
    /// Key of the family's program in the profile store.
    program: Option<String>,
    /// The command name at the time `program` was determined; `exec` changes it.
    command: String,
    /// CPU-seconds that the family has used at home.
    home_cpu_s: f64,
    /// Whether the process shared memory with other processes when it was last at home.
    has_sharers: bool,
    /// The family is not brought home to be split before this time.
    whole_until: Duration,
}

/// A family for which this node has reserved capacity.
#[derive(Debug)]
struct Arrival {
    told: Appetite,
    dirty_mib_s: f64,
    journey: Journey,
    /// Time of the reservation, or of the start of the transfer.
    since: Duration,
    on_its_way: bool,
}

impl Balancer {
    pub(super) fn new(me: NodeId, options: Balancing, dirs: &Dirs) -> Balancer {
        let seed = unix_ms() ^ u64::from(node_number(me).0) << 32;
        // If the clock was set back since the last start, peers keep the old entry until it expires after 30 s.
        let incarnation = u32::try_from(unix_ms() / 1000).unwrap_or(u32::MAX);
        Balancer {
            tunables: Tunables::default(),
            random: Random::new(seed),
            gossip: Gossip::new(gossip::Settings::default(), node_number(me), incarnation, seed),
            meter: Meter::default(),
            own_load: OwnLoad::new(&options),
            entrance: Entrance::new(options, dirs),
            next_look: Duration::ZERO,
            eager_until: Duration::ZERO,
            due: Duration::ZERO,
            residents: BTreeMap::new(),
            sharers: BTreeMap::new(),
            leaving: BTreeMap::new(),
            sends: Sends::default(),
            brake: Brake::default(),
            desk: Desk::default(),
            arrivals: BTreeMap::new(),
            peers: BTreeMap::new(),
            inquiries: BTreeMap::new(),
            eviction: None,
            guests_yield: None,
            told_empty: false,
            history: History::load(dirs.profiles()),
            round_trips: RoundTrips::default(),
            wanted: Vec::new(),
        }
    }

    /// Returns when [`Balancer::tick`] is next due, relative to the start of the agent.
    pub(super) fn next_due(&self) -> Duration {
        self.due
    }

    /// Returns whether the next [`Balancer::tick`] considers migrations.
    pub(super) fn is_due_to_look(&self, now: Duration) -> bool {
        now >= self.next_look
    }

    /// Polls more often for a short time, because most programs start their workers right away.
    pub(super) fn expect_workers(&mut self, now: Duration) {
        self.eager_until = now + EAGER_FOR;
        self.next_look = self.next_look.min(now + EAGER_TICK);
        self.due = self.due.min(self.next_look);
    }

    /// Replaces the machine's cores and memory by what this node may use of them.
    pub(super) fn apply_capacity(&self, sample: &mut NodeSample) {
        self.own_load.apply_capacity(sample);
    }

    /// Returns whether automatic load balancing is enabled on this node.
    pub(super) fn takes_part(&self) -> bool {
        self.entrance.takes_part()
    }

    /// Takes the actions queued since the last call.
    pub(super) fn wanted(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.wanted)
    }

    fn note(&mut self, pid: Option<u32>, text: String) {
        self.wanted.push(Action::Note { pid, text });
    }

    /// Returns the usage of a new program, with the values predicted from its earlier runs.
    fn as_ever(&self, facts: Facts) -> Facts {
        match self.residents.get(&facts.process).and_then(|resident| resident.program.as_deref()) {
            Some(program) => self.history.expect(program, facts),
            None => facts,
        }
    }

    fn resident(&mut self, process: ProcessId) -> &mut Resident {
        self.residents.entry(process).or_default()
    }
}

const EAGER_FOR: Duration = Duration::from_millis(1500);

const EAGER_TICK: Duration = Duration::from_millis(200);

#[expect(clippy::cast_precision_loss, reason = "a load needs no more than 53 bits")]
fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
