//! Evicts all processes from a node, for a drain or for the machine's owner. For the owner, guest processes are also
//! throttled at once.
//!
//! ```text
//!   [open] ──begin──▶ [leaving] ──nobody left──▶ [empty]
//!                       │    ▲
//!             4 at a time    └── a move failed: tried again, home in the end
//! ```

use std::time::Duration;

use super::decision::Cause;
use super::load::{NodeLoad, NodeNumber};
use super::ties::{Distance, Ties};
use super::tunables::Tunables;

/// A body that must leave the node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Leaving<'a> {
    /// Caller-assigned ID of the body.
    pub number: u64,
    /// CPU demand, in cores.
    pub demand: f64,
    /// Memory size, in MiB.
    pub mem_mib: f64,
    /// The body's home and communication peers.
    pub ties: Ties<'a>,
}

/// An input to the eviction state machine.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// Periodic update with the current bodies and nodes.
    Tick {
        /// The bodies on this node that must leave.
        here: &'a [Leaving<'a>],
        /// Loads of the other nodes, including the bodies' homes.
        nodes: &'a [NodeLoad],
    },
    /// The body with this ID has left the node.
    Gone(u64),
    /// The migration of the body with this ID failed.
    Failed(u64),
}

/// An output of the eviction state machine, for the caller to act on.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    /// Give guest processes the lowest possible CPU share, or freeze them.
    Throttle,
    /// Migrate a body to another node.
    Move {
        /// ID of the body.
        number: u64,
        /// Target node; the body's home if no other node has capacity.
        to: NodeNumber,
    },
    /// Freeze this body until a target is available; not even its home is reachable.
    Freeze(u64),
    /// All bodies have left.
    Empty,
}

/// State of one eviction of a node.
#[derive(Clone, Debug)]
pub struct Eviction {
    cause: Cause,
    node: NodeNumber,
    throttled: bool,
    on_their_way: Vec<u64>,
    /// Bodies whose last migration failed, and which are sent straight home next.
    homesick: Vec<u64>,
    frozen: Vec<u64>,
    empty: bool,
}

impl Eviction {
    /// Starts evicting `node`. The caller must have closed the node to new processes and announced that.
    #[must_use]
    pub fn new(node: NodeNumber, cause: Cause) -> Eviction {
        let lists = (Vec::new(), Vec::new(), Vec::new());
        let (on_their_way, homesick, frozen) = lists;
        Eviction { cause, node, throttled: false, on_their_way, homesick, frozen, empty: false }
    }

    /// Returns the IDs of the bodies that are currently migrating.
    #[must_use]
    pub fn on_their_way(&self) -> &[u64] {
        &self.on_their_way
    }

    /// Handles an event and returns the resulting actions. This is the only method that changes the state.
    pub fn step(&mut self, event: Event<'_>, distance: &impl Distance, tunables: &Tunables) -> Vec<Action> {
        match event {
            Event::Tick { here, nodes } => self.tick(here, nodes, distance, tunables),
            Event::Gone(number) => {
                self.on_their_way.retain(|one| *one != number);
                Vec::new()
            }
            Event::Failed(number) => {
                self.on_their_way.retain(|one| *one != number);
                let known = self.homesick.len();
                self.homesick.retain(|one| *one != number);
                // If the migration home failed too, try the other nodes again.
                if self.homesick.len() == known && known < BODIES_MAX {
                    self.homesick.push(number);
                }
                Vec::new()
            }
        }
    }

    fn tick(
        &mut self,
        here: &[Leaving<'_>],
        nodes: &[NodeLoad],
        distance: &impl Distance,
        tunables: &Tunables,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.cause == Cause::Owner && !self.throttled {
            self.throttled = true;
            actions.push(Action::Throttle);
        }
        let waiting = |body: &&Leaving<'_>| !self.on_their_way.contains(&body.number);
        let mut waiting: Vec<&Leaving<'_>> = here.iter().filter(waiting).collect();
        waiting.sort_by(|a, b| a.mem_mib.total_cmp(&b.mem_mib).then(a.number.cmp(&b.number)));
        // Add each body sent in this step to its target's load.
        let mut nodes = nodes.to_vec();
        for body in waiting {
            if self.on_their_way.len() >= STREAMS {
                break;
            }
            if let Some(place) = self.target(body, &nodes, distance, tunables) {
                nodes[place] = nodes[place].with(body.demand, body.mem_mib);
                self.on_their_way.push(body.number);
                self.frozen.retain(|one| *one != body.number);
                actions.push(Action::Move { number: body.number, to: nodes[place].node });
            } else if self.cause == Cause::Owner
                && !self.frozen.contains(&body.number)
                && self.frozen.len() < BODIES_MAX
            {
                self.frozen.push(body.number);
                actions.push(Action::Freeze(body.number));
            }
        }
        let empty = here.is_empty() && self.on_their_way.is_empty();
        if empty && !self.empty {
            actions.push(Action::Empty);
        }
        self.empty = empty;
        actions
    }

    /// Returns the index of the fastest node with capacity for `body`, or else of its home, which always accepts its
    /// own processes.
    fn target(
        &self,
        body: &Leaving<'_>,
        nodes: &[NodeLoad],
        distance: &impl Distance,
        tunables: &Tunables,
    ) -> Option<usize> {
        let home = nodes.iter().position(|node| node.node == body.ties.home && node.node != self.node);
        if self.homesick.contains(&body.number) && home.is_some() {
            return home;
        }
        let seconds = |node: &NodeLoad| {
            let after = node.with(body.demand, body.mem_mib);
            after.stretch() * body.ties.slowdown_at(node.node, distance)
        };
        let fits = |node: &NodeLoad| {
            let share = node.with(body.demand, body.mem_mib).memory_share();
            node.node != self.node && node.doors.open() && share <= tunables.memory_hard
        };
        let best = nodes.iter().enumerate().filter(|(_, node)| fits(node));
        best.min_by(|a, b| seconds(a.1).total_cmp(&seconds(b.1))).map(|(place, _)| place).or(home)
    }
}

/// Maximum number of bodies that migrate concurrently.
pub const STREAMS: usize = 4;

/// Time within which the owner gets the CPUs back after being detected.
pub const THROTTLED_WITHIN: Duration = Duration::from_secs(1);

/// Maximum number of bodies tracked, which is as many as a node can hold.
const BODIES_MAX: usize = 1024;
