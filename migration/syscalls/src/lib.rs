//! The table of system calls that all of homing uses. This crate only describes calls and does not execute them.

pub mod abi;
pub mod at_home;
pub mod commands;
mod describe;
pub mod descriptors;
pub mod futex;
pub mod home_only;
pub mod local_memory;
pub mod state;
pub mod table;
pub mod timeouts;
pub mod transfers;
pub mod vocabulary;

pub use describe::describe;
pub use table::row;

/// Returns the name of system call `nr`, or `"unknown"` if it is not in the table.
#[must_use]
pub fn name(nr: u32) -> &'static str {
    row(nr).map_or("unknown", |row| row.name)
}
