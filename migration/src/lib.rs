//! Process migration: freezes, captures, transfers and restores an unmodified process.
//!
//! `migration` does not decide which system calls are forwarded: the caller passes in the seccomp filter.
//!
//! # Kernel behaviour that migration depends on
#![doc = include_str!("kernel.md")]
#![forbid(unsafe_code)]

mod addresses;
pub mod arrive;
pub mod back;
pub mod cpu;
#[cfg(test)]
mod fuzz;
pub mod leave;
mod numbers;
pub mod pinned;
pub mod process;
pub mod self_test;
pub mod travel;
pub mod vdso;
