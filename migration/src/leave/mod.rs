//! Out of a process: what keeps it from leaving, its threads stopped and read, and what becomes of the original.

pub mod capture;
pub mod deputize;
pub mod freeze;

pub mod obstacles;
pub(crate) mod segments;
pub mod sharers;
pub mod timers;
mod twins;
pub mod unused;
pub mod waits;
pub mod watch;
