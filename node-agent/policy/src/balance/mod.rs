//! Which process runs where: the policy, as pure functions and small state machines.
//!
//! Nothing here reads a clock, a socket or a random device: time is a [`Duration`](std::time::Duration) on the caller's
//! monotonic clock, what is known of nodes and processes is handed in, and so is every random number. Agents and the
//! simulator of `cluster-tests` run this very code.
//!
//! ```text
//!   a program starts     placement::rank ──▶ ask the best target ──▶ desk: its true load ──▶ taken, or the search goes on
//!   every half second    migration::rank ──▶        "            ──▶        "            ──▶ taken, or the next one
//!   too little memory    usher::rank     ──▶        "            ──▶        "            ──▶        "
//!   drain, owner         evict::Eviction ──▶ one target for each, home if there is none
//! ```
//!
//! A load is measured in processors: `demand` is how many processors the runnable threads of a node or of a process
//! would keep busy, so a node with 8 processors and a demand of 12 has a *stretch* of 1.5: everything takes one and a
//! half times as long there. Work is measured in CPU-seconds of a processor of speed 1, memory in MiB.
//!
//! What no function here does: count a process twice, prefer a node because it is symmetric to do so, or move anything
//! whose gain does not exceed the price of the move under the numbers of *both* nodes.
//!
//! # Why it decides so
//!
//! | what it does | without it |
//! |---|---|
//! | It asks the target, which reckons with its own load and with what it has promised. | All who look at the same old news send their programs to the same node. |
//! | It charges for the last free processors of a target ([`Tunables::price`]), and counts only a part of what a faster processor gains ([`Tunables::eta`]). | Programs that run for long take the best places, and those that begin, most of which are short, wait for them. |
//! | It counts what a move means for all others at both nodes ([`Tunables::lambda`]). | One program gains what several lose. |
//! | It counts the waits for calls home and for messages of [peers](ties). | A program that mostly calls goes where there is room, and waits there. |
//! | It always looks at the nodes of home and peers, and at a part of all others. | The nodes where such a program would be best are rarely in that part. |
//! | It lets a program stay for [a while](Tunables::residency), and not return for [longer](Tunables::no_return). | Programs go back and forth between loads that change with them. |
//!
//! Agents do not see who talks to whom, so only the simulator tells of peers.
//!
//! # What always holds
//!
//! Tests have these numbers in their names; those that need a cluster in motion run in the simulator of `cluster-tests`.
//!
//! | | |
//! |---|---|
//! | I1 | A process returns within a minute to a node that it left only for a reason stronger than load. |
//! | I2 | It moves by load once per stay. |
//! | I3 | Loads that do not change come to rest, also with old news and processors of different speed. |
//! | I4 | The target alone promises room, and never more memory than it may give. |
//! | I5 | Nothing moves by load without a gain under the target's own numbers. |
//! | I6 | Of a herd that comes at once, as many are let in as there are slots. |
//! | I7 | After a drain or the owner's return nobody comes, and whoever is there leaves, goes home or stands still. |
//! | I11 | A message of gossip fits one datagram, and nothing makes an entry younger but a newer one. |
//! | I12 | The same input and the same seed make the same decision; figures that cannot be are refused. |
//! | I13 | More load never attracts, more memory to move is never better, and more calls never drive a process from home. |
//! | I14 | A program that calls home all the time ends there, unless home is crowded. |
//! | I16 | Among simulated nodes programs fare nearly as well as on one shared machine. |

pub mod brake;
pub mod decision;
pub mod desk;
pub mod evict;
pub mod journey;
pub mod load;
pub mod migration;
pub mod owner;
pub mod payback;
pub mod placement;
pub mod profile;
pub mod random;
pub mod reference;
pub mod search;
pub mod sends;
pub mod ties;
pub mod tunables;
pub mod usher;

#[cfg(test)]
mod invariants;

pub use decision::{Cause, Decision, Verdict};
pub use load::{BadInput, Doors, NodeLoad, NodeNumber};
pub use random::Random;
pub use ties::{Distance, Peer, SameDistance, Ties};
pub use tunables::Tunables;
