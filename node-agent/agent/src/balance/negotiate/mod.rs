//! Agrees on a migration: its source proposes, its home chooses, and the target reserves capacity.

pub(super) mod arrivals;
pub(super) mod departures;
pub(super) mod home_cost;
pub(super) mod outcome;
pub(super) mod sharers;

/// Timeout for an incoming family's guest warden to appear, and for an outgoing family to start migrating.
const MIGRATION_START_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);
