//! The load-balancing policy and the load gossip protocol. Pure logic, with no clock, socket or source of randomness.
//!
//! The two modules form a separate crate so that they can be optimized when the rest of the
//! agent is not: the simulator in `farm` runs them for thousands of nodes, and an unoptimized
//! [benchmark](balance::reference) would rate every machine as slow.
#![forbid(unsafe_code)]

pub mod balance;
pub mod gossip;
