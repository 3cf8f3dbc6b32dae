//! The cluster's replicated state: its members, the draining nodes and the job queue.
//!
//! ```text
//! proposer --Command--> Handle --> driver --> Raft log --> State::apply, identical on every node
//! <---Reply---                                     `--> Handle::state, on every node
//! ```
//!
//! [`State`] is a pure function of the committed log: it uses no clock, randomness or files, and any timestamp is part
//! of the command. A command is proposed with a [`ProposalId`] key, and is applied at most once however often it is
//! repeated. Readers use [`ClusterHandle::state`], which needs no other node. Without a quorum of voters nothing new is
//! committed, but the committed state stays readable.
#![forbid(unsafe_code)]

pub mod connections;
pub mod drain;
mod driver;
mod follow;
pub mod format;
pub mod handle;
pub mod in_memory;
pub mod member;
pub mod membership;
pub mod observer;
pub mod queue;
pub mod raft;
pub mod raft_types;
pub mod request;
pub mod restore;
mod send;
mod serve;
mod shared_map;
pub mod state;
pub mod storage;
pub mod swim;

pub use connections::PeerConnections;
pub use format::StorageFormat;
pub use handle::{ClusterHandle, ProposeError};
pub use member::Participant;
pub use raft::CAUGHT_UP_LAG_ENTRIES;
pub use request::{Proposal, ProposalId};
pub use state::{Command, Outcome, Refused, Reply, State};

/// Maximum number of other nodes that a node tracks.
pub const PEERS_MAX: usize = 256;

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
