//! Connects home's promises to a guest's cache on real file systems, and compares the answers with the kernel's.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

mod changes;
mod fixture;
mod held_files;
mod mounts;
mod races;
mod random;
