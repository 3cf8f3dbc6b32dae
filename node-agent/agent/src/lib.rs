//! The agent: one event loop over a closed set of events. The agent makes the decisions, and wardens do the work.
//!
//! Nothing blocks the loop: anything that waits (dialling, a request, starting a warden) runs as a task that reports
//! back with an event. The agent may be killed at any time; wardens, and so migrated programs, continue without it.
#![forbid(unsafe_code)]

mod access;
mod balance;
mod bounds;
mod clients;
mod clock;
mod consensus;
mod credentials;
mod dispatch;
pub mod doctor;
mod error;
mod event;
mod flows;
mod forward;
mod identity;
mod jobs;
mod log;
mod metrics;
pub mod mover;
mod moves;
mod node;
mod options;
mod peers;
mod ports;
mod programs;
mod report;
mod saved;
mod shutdown;
mod start;
mod supervisor;
pub mod view;
pub mod warden_client;
mod why;

pub use access::TESTLOAD_COMM;
pub use credentials::JoinInfo;
pub use dispatch::Agent;
pub use error::AgentError;
pub use flows::rate_meter;
pub use node::cloned::CLONE_FIX_HINT;
pub use node::{hardening, self_test, service};
pub use options::{AgentOptions, BalancingOptions};
pub use peers::members;
pub use start::serve;

#[cfg(test)]
mod tests;
