//! The load-balancing policy, which decides where each process runs, as pure functions and small state machines.
//!
//! Nothing here reads a clock, a socket or a random device. The caller supplies the time as a
//! [`Duration`](std::time::Duration) on its monotonic clock, the loads of nodes and processes, and the random number
//! generator. Agents and the simulator in `farm` run the same code.
//!
//! [`decide`] takes the [facts] about one process, and returns whether it stays and why, leaves, or returns home. Balancing,
//! adoption, evictions, `homing why`, the reports of runs and the simulator all call it.
//!
//! ```text
//! facts ──▶ decide ──▶ Stay(reason)
//!                  ──▶ Leave  ──▶ proposals ──▶ home keeps the usable targets ──▶ the best that admits it
//!                  ──▶ Return ──▶ home recalls the family
//! a program is yet to start: placement::rank ──▶ the nodes on which it would run fastest
//! drain or owner:            evict::Eviction ──▶ one target for each body, or home if there is none
//! ```
//!
//! Load is measured in cores: `demand` is the number of cores that the runnable threads of a node or process would keep
//! busy. A node with 8 cores and a demand of 12 has a *slowdown* of 1.5: everything takes one and a half times as long
//! there. Work is measured in CPU-seconds on a core of speed 1, memory in MiB.
//!
//! The policy never counts a process twice, never prefers one of several equal nodes systematically, and never migrates
//! a process for load unless the benefit exceeds the cost according to the figures of *both* nodes.
//!
//! # Rationale
//!
//! Each rule is followed by what would happen without it.
//!
//! - The target decides, using its actual load and its reservations.
//!   - All nodes that see the same stale gossip send their programs to the same node.
//! - A target's last free cores carry a penalty, and only part of the gain from a faster CPU counts
//!   ([`Tunables::faster_cpu_discount`]).
//!   - Long-running programs take the best nodes, and new programs, most of which are short, wait for them.
//! - The effect on the other processes of both nodes counts.
//!   - One program gains what several lose.
//! - The latency of forwarded calls and of messages to [peers](affinity) counts.
//!   - A syscall-heavy program migrates to an idle node and spends its time there waiting.
//! - Accesses to [shared memory that stays at home](home_shared) count as calls, and are estimated before a process leaves.
//!   - A worker with short tasks holds its pool's locks across round trips, which slows down every other worker.
//! - Coordinators and loading workers [stay at home](role), and so does [work that cannot be split](contention).
//!   - The first process to look busy leaves, and the run gets slower than on one node.
//! - A family whose [measured cost](home_cost) exceeds its work comes home.
//!   - Calls that are invisible at home keep it busier than the program itself would.
//! - The nodes of home and of peers are always considered, along with a sample of the others.
//!   - The best nodes for such a program are rarely in the sample.
//! - A program stays for [a minimum time](Tunables::min_stay), and does not return for
//!   [a longer one](Tunables::no_return_period).
//!   - Programs bounce between nodes, because each migration changes the loads.
//! - A program that has migrated only once in that time may return to an idle core.
//!   - A brief load or a wrong measurement empties a node, which then stays idle while the others are overloaded.
//!
//! Agents derive a process's peers from its direct channels.
//!
//! # Invariants
//!
//! The tests are in `invariants`. Those that need a running cluster use the simulator in `farm`.
//!
//! - A process does not return within a minute to a node that it left, except once to an idle core, or for a reason
//!   stronger than CPU load.
//! - A process migrates for load at most once per minimum residency.
//! - Under constant load migrations stop, even with stale gossip and CPUs of different speeds.
//! - Only the target reserves capacity, and never more memory than its limit allows.
//! - No process migrates for load unless it gains according to the target's own figures.
//! - Of many simultaneous requests, a target admits only as many as it has slots.
//! - A node that is draining or in use by its owner accepts no process, and those on it leave for other nodes or go
//!   home.
//! - A gossip message fits in one datagram, and an entry's age decreases only when a newer entry replaces it.
//! - The same input and seed give the same decision; invalid figures are rejected.
//! - More load never makes a node more attractive, more memory never makes a migration better, and more calls never
//!   drive a process away from home.
//! - A syscall-heavy program ends up at home, unless home is overloaded.
//! - On simulated nodes, programs run nearly as fast as on one shared machine.

pub mod adoption;
pub mod affinity;
pub mod contention;
pub mod decision;
pub mod distance;
pub mod evict;
pub mod facts;
mod fair_share;
pub mod home_cost;
pub mod home_shared;
pub mod load;
pub mod memory_relief;
pub mod migration;
pub mod migration_history;
pub mod owner;
pub mod payback;
pub mod placement;
pub mod profile;
pub mod random;
pub mod reference;
pub mod reservations;
pub mod role;
pub mod search;
pub mod sent_load;
pub mod targets;
pub mod tunables;
mod verdict;

#[cfg(test)]
mod invariants;

pub use affinity::{Affinity, MessagePeer};
pub use decision::{Cause, MigrationDecision};
pub use distance::RttEstimates;
pub use load::{AdmissionState, InvalidLoad, NodeLoad, NodeNumber};
pub use random::Random;
pub use tunables::Tunables;
pub use verdict::{ReturnReason, StayReason, Verdict, decide};
