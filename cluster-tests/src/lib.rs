//! Proves: a lab of nodes that can fail, self-checking guest programs, scenarios and benches.
//!
//! `cluster-tests/run` as root runs everything, on all grounds. What needs root, a container engine or an emulator and does not
//! find it is listed as ignored, so that nextest counts it as skipped and never as passed.
//! `HOMING_LAB=namespaces`, `containers` or `machines` keeps to one ground.
#![forbid(unsafe_code)]

pub mod check;
pub mod farm;
pub mod harness;
pub mod history;
pub mod lab;
pub mod migrator;
pub mod programs;
pub mod simulator;
pub mod support;
