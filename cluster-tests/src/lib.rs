//! End-to-end test support: a lab of distinguishable nodes, self-checking test programs, scenarios and benchmarks.
//!
//! Run `cluster-tests/run` as root to run everything on all backends. A test that needs root, a container engine or an
//! emulator and lacks it is marked as ignored, so that it counts as skipped rather than passed. Set
//! `HOMING_LAB` to `namespaces`, `containers` or `machines` to use only one backend.
#![forbid(unsafe_code)]

pub mod check;
pub mod harness;
pub mod history;
pub mod lab;
pub mod migrator;
pub mod programs;
pub mod screen;
pub mod slurm;
pub mod support;
pub mod upgrade;
