//! Access to the local machine, shared by all of homing's processes: its processes, users and addresses, the node's
//! files, and exit codes.
#![forbid(unsafe_code)]

pub mod address;
pub mod cgroup;
pub mod client;
pub mod config;
pub mod exit;
#[cfg(test)]
mod fuzz;
pub mod interface;
pub mod losses;
pub mod mark;
pub mod priority;
pub mod proc;
pub mod shares;
pub mod sockets;
pub mod spin;
pub mod user_files;
