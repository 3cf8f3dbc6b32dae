//! What every process of homing knows of the machine that it runs on: its processes, users and addresses, and where a
//! node keeps its files; and what they say when they end.
#![forbid(unsafe_code)]

pub mod address;
pub mod alert;
pub mod client;
pub mod config;
pub mod exit;
#[cfg(test)]
mod fuzz;
pub mod group;
pub mod hurry;
pub mod interface;
pub mod losses;
pub mod mark;
pub mod proc;
pub mod shares;
pub mod sockets;
pub mod user_files;
