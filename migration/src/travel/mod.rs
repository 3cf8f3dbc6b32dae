//! Data in transit during a migration: the process image, the selection of pages to send, and the handoff protocol.

pub mod clean;
pub mod compression;
pub mod digest;
pub mod handoff;
mod holes;
pub mod image;
pub mod layout;
pub mod pages;
pub mod precopy;
pub mod shared;
pub mod supplement;
pub mod tracking;
pub mod uffd_events;
