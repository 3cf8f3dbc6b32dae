//! The messages and types that wardens and relays share with agents.
//!
//! Wardens and relays outlive upgrades, so every encoding here must stay compatible with earlier releases.
#![forbid(unsafe_code)]

mod came_home;
pub mod confinement;
pub mod control;
pub mod exchange;
pub mod ports;
pub mod traffic;
