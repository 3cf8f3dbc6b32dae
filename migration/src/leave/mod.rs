//! The source side of a migration: checks for obstacles, freezes and captures the process, and turns the original into
//! a deputy.

pub mod capture;
pub mod cpu_number;
pub mod deputize;
pub mod freeze;

pub mod clone_vm;
pub mod home_settings;
pub mod loading;
pub mod obstacles;
pub mod robust_lists;
pub(crate) mod segments;
pub mod sharers;
pub mod timers;
pub mod unused;
pub mod waits;
pub mod write_tracking;
