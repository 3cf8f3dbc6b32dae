//! What homing knows about system calls: the one table of them, and nothing that acts on it.

pub mod at_home;
pub mod beyond;
pub mod commands;
mod describe;
pub mod earlier;
pub mod rest;
pub mod table;
pub mod vocabulary;

pub use describe::describe;
pub use table::row;

/// The kernel's name of a number, `"unknown"` where the table has no row.
#[must_use]
pub fn name(nr: u32) -> &'static str {
    row(nr).map_or("unknown", |row| row.name)
}
