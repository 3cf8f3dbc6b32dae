//! The cluster's replicated state: its members, the draining nodes and the job queue.
//!
//! ```text
//! proposer --Command--> Handle --> driver --> Raft log --> State::apply, identical on every node
//! <---Reply---                                     `--> Handle::state, on every node
//! ```
//!
//! [`State`] is a pure function of the committed log: it uses no clock, randomness or files, and any timestamp is part
//! of the command. A command is proposed with a [`Request`] key, and is applied at most once however often it is
//! repeated. Readers use [`Handle::state`], which needs no other node. Without a quorum of voters nothing new is
//! committed, but the committed state stays readable.
#![forbid(unsafe_code)]

pub mod alone;
pub mod drain;
mod driver;
mod follow;
pub mod handle;
pub mod lines;
pub mod member;
pub mod membership;
pub mod observer;
pub mod queue;
pub mod raft;
pub mod request;
pub mod rows;
mod send;
pub mod state;
pub mod storage;
pub mod swim;
mod talk;

pub use handle::{Handle, ProposeError};
pub use lines::Lines;
pub use member::Part;
pub use raft::CLOSE_ENTRIES;
pub use request::{Proposal, Request};
pub use state::{Command, Outcome, Refused, Reply, State};

/// Maximum number of other nodes that a node tracks.
pub const MEMBERS_MAX: usize = 256;

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod world;
