//! The node agent and the `homing` command line, which also starts the wardens.
#![forbid(unsafe_code)]

pub mod agent;
pub mod cli;
pub mod dev;
pub mod doctor;
mod failure;
#[cfg(test)]
mod fuzz;
mod hardening;
pub mod members;
pub mod mover;
mod rate_meter;
pub mod self_test;
pub mod service;
pub mod view;
