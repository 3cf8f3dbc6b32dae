//! Processes that move by load: this node's part in it.
//!
//! A thin room between what is measured and what the [policy](policy::balance) makes of it. Once a second it looks at
//! the families that run here, tells other nodes its load, and twice a second it asks whether one of them would fare
//! better elsewhere. Home has the last word on each move and lets its mover do it, as if a person had asked.
//!
//! ```text
//!   meter, capacity ──▶ load ──▶ gossip ──▶ datagrams         others' loads ──▶ policy ──▶ wish ──▶ inquiry ──▶ mover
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

/// How a node takes part.
#[derive(Clone, Debug, PartialEq)]
pub struct Balancing {
    /// Whether processes come and leave by load; it tells its load in any case.
    pub moves: bool,
    /// Its processors, if it is not to find out.
    pub cores: Option<f64>,
    /// Their speed, if it is not to find out.
    pub speed: Option<f64>,
    /// It is one of several nodes of a machine, whose load tells nothing about it.
    pub is_part: bool,
    /// Users who have their machine back, without asking for it, as soon as they are at work at it.
    pub owners: Vec<u32>,
}

impl Default for Balancing {
    fn default() -> Balancing {
        Balancing { moves: true, cores: None, speed: None, is_part: false, owners: Vec::new() }
    }
}

/// What a balancer hears from outside.
#[derive(Debug)]
pub(super) enum News {
    /// A member tells loads.
    Gossip { message: Message },
    /// A node that was asked for room has answered, or did not.
    Room { process: ProcessId, answer: Option<RoomAnswer> },
    /// Home has decided where a guest of this node goes, or that it stays.
    Decided { process: ProcessId, to: Option<NodeNumber> },
}

/// What a balancer wants done: it talks to nobody and moves nothing itself.
#[derive(Debug)]
pub(super) enum Action {
    /// Send these members a datagram.
    Send { to: Vec<NodeNumber>, bytes: Vec<u8> },
    /// Tell the home of a guest what would be better for it, which answers by [`News::Decided`].
    Wish(Box<Wish>),
    /// Ask a node for room, which answers by [`News::Room`].
    AskForRoom { node: NodeId, room: Box<Room> },
    /// Move a family if nothing is against it, and say so to [`Balancer::end_inquiry`].
    Move { inquiry: Box<Inquiry>, decision: Box<Decision> },
    /// Bring a family home, so that its processes can leave one by one.
    Split { process: ProcessId, reason: String },
    /// Tell the users of this node, and of this process if one is named.
    Note { pid: Option<u32>, text: String },
}

/// What a node knows of loads, and what it has promised and asked for.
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
    /// When there is something to do: a look, or a round of gossip.
    due: Duration,
    residents: BTreeMap<ProcessId, Resident>,
    /// Processes at home that share memory, by the oldest of them, which stands for all.
    sharers: BTreeMap<u32, Vec<u32>>,
    /// Families that are on their way out, and since when.
    leaving: BTreeMap<ProcessId, Duration>,
    sends: Sends,
    brake: Brake,
    desk: Desk,
    arrivals: BTreeMap<ProcessId, Arrival>,
    /// Whom each guest talks to by direct ways, the busiest first. All else goes through its home, and counts as calls.
    peers: BTreeMap<ProcessId, Vec<policy::balance::Peer>>,
    inquiries: BTreeMap<ProcessId, Inquiry>,
    eviction: Option<(Cause, Eviction)>,
    /// Whether guests were told to leave the processors to others.
    guests_yield: Option<bool>,
    /// It was told that the guests have left.
    told_empty: bool,
    history: History,
    round_trips: RoundTrips,
    /// What is to be done, and was not taken yet.
    wanted: Vec<Action>,
}

/// What is remembered of a family that is or has its home here.
#[derive(Debug, Default)]
struct Resident {
    journey: Journey,
    /// It is not asked for again before this time.
    quiet_until: Duration,
    /// It was told that this one cannot be moved.
    refused: bool,
    /// What is known of it: as it was measured here last, or as its guest told when it was to move.
    told: Option<Facts>,
    /// MiB that it changes in a second, as home has learned by its last move.
    dirty_mib_s: f64,
    /// What tells its program from others.
    program: Option<String>,
    /// The command name at the time `program` was determined; `exec` changes it.
    command: String,
    /// CPU-seconds that it has used at home.
    home_cpu_s: f64,
    /// It shared memory with other processes when it was last at home.
    has_sharers: bool,
    /// It is not brought home to be split before this time.
    whole_until: Duration,
}

/// A family that was promised room.
#[derive(Debug)]
struct Arrival {
    told: Appetite,
    dirty_mib_s: f64,
    journey: Journey,
    /// Since when it was promised, or on its way.
    since: Duration,
    on_its_way: bool,
}

impl Balancer {
    pub(super) fn new(me: NodeId, options: Balancing, dirs: &Dirs) -> Balancer {
        let seed = unix_ms() ^ u64::from(node_number(me).0) << 32;
        // A clock that went back since the last start means that others believe the old entry for half a minute.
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

    /// When [`Balancer::tick`] is due next, since the start of the agent.
    pub(super) fn next_due(&self) -> Duration {
        self.due
    }

    /// Returns whether the next [`Balancer::tick`] considers migrations.
    pub(super) fn is_due_to_look(&self, now: Duration) -> bool {
        now >= self.next_look
    }

    /// Polls more often for a moment: most programs start their workers right at the beginning.
    pub(super) fn expect_workers(&mut self, now: Duration) {
        self.eager_until = now + EAGER_FOR;
        self.next_look = self.next_look.min(now + EAGER_TICK);
        self.due = self.due.min(self.next_look);
    }

    /// Replaces the machine's cores and memory by what this node may use of them.
    pub(super) fn apply_capacity(&self, sample: &mut NodeSample) {
        self.own_load.apply_capacity(sample);
    }

    /// Returns whether this node moves processes by load at all.
    pub(super) fn takes_part(&self) -> bool {
        self.entrance.takes_part()
    }

    /// What is to be done since this was asked last.
    pub(super) fn wanted(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.wanted)
    }

    fn note(&mut self, pid: Option<u32>, text: String) {
        self.wanted.push(Action::Note { pid, text });
    }

    /// A program that has just begun, as its earlier runs were.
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
