//! On the way: what a process is as plain data, which of its pages must travel, and what the two sides ask of each other.

pub mod clean;
pub mod digest;
pub mod handoff;
mod holes;
pub mod image;
pub mod layout;
pub mod packing;
pub mod pages;
pub mod precopy;
pub mod reports;
pub mod shared;
pub mod supplement;
pub mod tracking;
