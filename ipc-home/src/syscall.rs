//! System calls of a program that is away: from the trap at the guest to the execution at home.
//!
//! Everything here is pure: numbers and bytes in, decisions and bytes out.
//!
//! ```text
//! guest:  filter ─trap─> classify ─> gather ─Request + image─┐            ┌─> Scatter::apply ─> result
//!                                                            v            │
//! home:                                                    place ─call─> collect
//! ```
//!
//! Home never learns what a call means: a [`marshal::Request`] says which bytes to lay where, which pointers to
//! adjust and which bytes to send back.

pub mod classify;
pub mod coverage;
pub mod filter;
pub mod marshal;

pub use classify::classify;
pub use syscalls::{at_home, beyond, commands, describe, name, rest, row, table, vocabulary};
