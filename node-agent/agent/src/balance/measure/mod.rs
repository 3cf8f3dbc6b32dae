//! Measures the load and capacity of this node and the demand of its families, and gossips the load.

mod announce;
mod capacity;
mod counters;
pub(super) mod distance;
pub(super) mod history;
pub(super) mod meter;
pub(super) mod own_load;
mod pressure;
mod recent_calls;
mod reconcile;
pub(super) mod tree;
