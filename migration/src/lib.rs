//! Moves the body: freeze, capture, transfer and rebuild of an unmodified process.
//!
//! `migration` never learns what a system call means: it is handed the seccomp filter as a value.
//!
//! # The kernel's ways
#![doc = include_str!("kernel.md")]

mod addresses;
pub mod arrive;
pub mod back;
pub mod causes;
pub mod cpu;
#[cfg(test)]
mod fuzz;
pub mod leave;
mod numbers;
pub mod pinned;
pub mod process;
pub mod procfs;
pub mod sys;
pub mod travel;
pub mod trial;
pub mod vdso;
