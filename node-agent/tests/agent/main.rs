//! Integration tests that run the real `homing` binary as a user would.
#![expect(clippy::unwrap_used, reason = "tests may panic on unexpected errors")]

mod cluster;
mod consensus;
mod format;
mod fuzz;
mod membership;
mod metrics;
mod servers;
mod support;
mod users;
mod verbs;
