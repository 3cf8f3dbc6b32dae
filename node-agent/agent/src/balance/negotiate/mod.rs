//! Decides which family migrates where: its source proposes, its home chooses, and the target reserves capacity.

pub(super) mod explain;
pub(super) mod home_cost;
pub(super) mod home_shared;
pub(super) mod negotiation;
mod new_programs;
pub(super) mod outcome;
mod payback;
pub(super) mod sharers;
mod source;
mod split;
pub(super) mod target;
