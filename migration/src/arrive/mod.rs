//! Into a process: an empty one with the right number, its mappings and threads, and what it may take of its node.

mod advice;
pub mod body;
pub(crate) mod confinement;
pub mod groups;
pub(crate) mod huge_pages;
pub mod init;
pub(crate) mod mappings;
pub(crate) mod mend;
pub(crate) mod relayout;
pub mod sharing;
pub mod vessel;
pub mod work;
