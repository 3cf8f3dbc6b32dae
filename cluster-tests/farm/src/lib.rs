//! Simulates a cluster of thousands of nodes and jobs in virtual time, using the real policy and gossip code.
//!
//! CPUs are shared exactly: on a node with `c` cores of speed `s` and `n` jobs, each job gets `s * min(1, c/n)` CPU
//! seconds per second, minus the loss from swapping and the time that it waits for forwarded calls and messages. Nodes
//! know each other's load only through gossip, but a target decides on its actual load. A run is deterministic for a
//! given seed.
//!
//! ```text
//!   workload ──▶ world ──▶ outcome ──▶ report, plot
//!                 │  ▲
//!        place, migrate (the policy of node-agent, or a baseline)
//! ```
//!
//! Not modelled: sleeping jobs, shared network cards, memory that is dirtied faster than it is sent, and inaccurate
//! profiles. The baselines are re-implemented from their papers and adapted to heterogeneous nodes.
#![forbid(unsafe_code)]

pub mod baseline;
pub mod counters;
pub mod gossip;
pub mod ideal;
pub mod machine;
pub mod migrate;
mod moves;
pub mod outcome;
pub mod place;
pub mod plot;
pub mod policy;
pub mod replay;
pub mod run;
pub mod workload;
pub mod world;

pub use self::policy::Policy;
pub use outcome::Outcome;
pub use run::{Options, Summary, run};
pub use workload::{Scenario, Workload};
