//! Closes this node to guest processes for its administrator, its owner or a drain, and evicts those that are here.

pub(super) mod eviction;
mod flag;
pub(super) mod gate;
mod owner_activity;
