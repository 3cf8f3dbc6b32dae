//! Tests of the dashboard, driven through its events and through a pseudoterminal.

mod common;
mod fuzz;
mod jobs;
mod outdated;
mod pictures;
mod robustness;
mod terminal;
mod updates;
