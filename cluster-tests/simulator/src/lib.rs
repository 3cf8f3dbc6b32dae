//! Deterministic simulation of homing's real state machines: one thread, virtual time, and all randomness from a seed.
//!
//! The simulation runs product code: the state machines of the [wardens](handoff::decide), home's
//! [`ReplyCache`](handoff::replies::ReplyCache) and the agents' `Mover`. It surrounds them
//! with simulated bodies whose threads make calls, drivers and disks that are slow or fail, clocks that drift, and a
//! network that loses, duplicates, delays and partitions. Agents, wardens and nodes die at random times and at named
//! [fail points](FailPoint).
//!
//! In one run out of 32 the programs are tasks of the real [queue](cluster::queue), which the nodes' real [Raft
//! servers](cluster::raft::RaftCore) replicate over the same network. In one run out of four, homes keep recovery points.
//!
//! After every step the invariant checker looks for these violations:
//!
//! - a call executed twice, out of order, not at all, or for a stale body; a reply delivered to the wrong call
//! - an epoch granted twice; two current bodies; a body that keeps computing without contact to home
//! - a family declared lost although nothing died; a job that ends twice; a recovery point that lacks an effect
//! - a task started twice, or on two homes at once; two Raft leaders, or two diverging logs
//!
//! In [`Mode::Liveness`] all faults are eventually healed. After that, one more migration must succeed, every program
//! must exit, every submitted job must end the way its programs did, and no warden may remain.
//!
//! To add an actor, give it a variant of `Address`, its message variants, and a module with `on_message` and
//! `on_timer`.
#![forbid(unsafe_code)]

mod agent;
mod body;
mod bugs;
mod calls;
mod checker;
mod context;
mod fail_points;
mod faults;
mod guest_driver;
mod home_driver;
mod invariants;
mod messages;
mod network;
mod original;
mod plan;
mod random;
mod recovery;
mod requests;
mod servers;
mod tasks;
mod termination;
mod world;

pub use bugs::Bug;
pub use fail_points::{FailPoint, HandoffStep};

/// The kind of property that a run checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Faults continue until the end; no invariant may be violated.
    Safety,
    /// Faults stop after a while; everything must then run to completion.
    Liveness,
}

/// The result of one simulation run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The first invariant violation, if any.
    pub violation: Option<String>,
    /// Number of events processed.
    pub events: u64,
    /// Hash of the whole event trace.
    pub hash: u64,
    /// Number of calls executed.
    pub calls: u64,
    /// Number of migrations completed.
    pub moves: u64,
    /// Number of lost families that have continued from a recovery point.
    pub recoveries: u64,
    /// Number of tasks started, in a run with a cluster.
    pub tasks: u64,
    /// Number of times that each fail point was triggered.
    pub hits: [u64; FailPoint::COUNT],
}

/// Runs one simulation, optionally with an injected bug. Odd seeds also check liveness.
#[must_use]
pub fn run(seed: u64, bug: Option<Bug>) -> Outcome {
    world::World::new(seed, mode(seed), bug).run()
}

/// Returns the mode of the run with this seed.
#[must_use]
pub fn mode(seed: u64) -> Mode {
    if seed.is_multiple_of(2) { Mode::Safety } else { Mode::Liveness }
}
