//! Measures the load and capacity of this node and the demand of its families, and gossips the load.

mod capacity;
pub(super) mod cluster_load;
mod counters;
pub(super) mod families;
pub(super) mod history;
pub(super) mod meter;
pub(super) mod own_load;
mod recent_calls;
