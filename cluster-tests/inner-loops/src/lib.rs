//! The loops of `cluster-tests` that touch megabytes. That crate is built without optimisation, and this one with.
#![forbid(unsafe_code)]

pub mod pages;
pub mod text;
