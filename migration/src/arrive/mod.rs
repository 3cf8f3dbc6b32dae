//! The restore side of a migration: creates a stub process with the right PID, rebuilds its mappings and threads, and
//! limits its resources.

mod advice;
pub mod blank;
pub mod body;
pub mod cgroups;
pub mod confinement;
pub mod filler;
pub(crate) mod huge_pages;
pub mod init;
pub mod mappings;
pub(crate) mod merge;
pub(crate) mod relayout;
pub mod restorer;
pub mod sharing;
pub mod stub;
