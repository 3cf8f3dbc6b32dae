//! Forwarding of a migrated program's system calls, from the trap at the guest to the execution at home.
//!
//! This module does no I/O: it maps call numbers and bytes to decisions and bytes.
//!
//! ```text
//! guest:  filter ─trap─> classify ─> gather ─Request + image─┐            ┌─> Scatter::write_outputs ─> result
//!                                                            v            │
//! home:                                                    place ─call─> collect_outputs
//! ```
//!
//! Home does not interpret calls. A [`marshal::Request`] specifies which bytes to put where, which pointers to adjust
//! and which bytes to send back.

pub mod classify;
pub mod filter;
pub mod marshal;

pub use classify::classify;
pub use syscalls::{
    at_home, commands, describe, descriptors, futex, home_only, local_memory, name, row, table, timeouts,
    transfers, vocabulary,
};
