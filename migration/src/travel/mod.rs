//! Data in transit during a migration: the process image and the selection of pages to send.

pub mod clean;
pub mod compression;
pub mod digest;
mod holes;
pub mod home_shared;
pub mod image;
pub mod layout;
pub mod name_caches;
pub mod pages;
pub mod precopy;
pub mod program;
pub mod protection_keys;
pub mod shared;
pub mod shared_space;
pub mod tracking;
pub mod uffd_events;
pub mod usage;
