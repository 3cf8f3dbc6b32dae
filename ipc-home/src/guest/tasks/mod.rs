//! The processes and threads of a family: their states, and how they start, stop, freeze and exit.

pub(super) mod accounts;
pub(super) mod bodies;
pub(super) mod clone;
pub(super) mod events;
pub(super) mod exec;
pub(super) mod freeze;
mod hold;
pub(super) mod process;
pub(super) mod spawn;
pub(super) mod state;
pub(super) mod stepping;
pub(super) mod thread;
