//! Per-user limits on the relay's connections.

use std::io;

use machine::accounts::user_name;
use machine::shares::{QuotaClaim, QuotaExceeded, Quotas};

/// The quota that a connection counts against. Each direction has its own, because two nodes whose quotas are filled by
/// connections to each other would otherwise deadlock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum QuotaKind {
    /// Connections of local clients, and the descriptors passed over them.
    Outgoing,
    /// Connections of other nodes' clients, and the descriptors passed over them.
    Incoming,
    /// Connections that a mirror has accepted and that wait for room in [`QuotaKind::Outgoing`] or for a QUIC stream.
    Queued,
}

/// Counts one connection against its user's quota until it is dropped.
pub(super) struct ConnectionPermit {
    pub(super) uid: u32,
    pub(super) quota: QuotaKind,
    _claim: QuotaClaim,
}

/// The per-user connection quotas, indexed by [`QuotaKind`].
pub(super) struct ConnectionQuotas([Quotas; 3]);

impl Default for ConnectionQuotas {
    fn default() -> ConnectionQuotas {
        let direction = || Quotas::new(CONNS_PER_DIRECTION_MAX, CONNS_PER_USER_MAX);
        ConnectionQuotas([direction(), direction(), Quotas::new(QUEUED_CONNECTIONS_MAX, QUEUED_PER_USER_MAX)])
    }
}

impl ConnectionQuotas {
    /// Waits until the user's quota has room for one more connection, and reserves it. Callers are served in order.
    pub(super) async fn acquire(&self, uid: u32, pool: QuotaKind) -> ConnectionPermit {
        ConnectionPermit { uid, quota: pool, _claim: self.0[pool as usize].wait(uid).await }
    }

    /// Reserves room for one connection in the user's quota, or fails if the quota is used up.
    pub(super) fn try_acquire(&self, uid: u32, pool: QuotaKind) -> io::Result<ConnectionPermit> {
        let claim =
            self.0[pool as usize].claim(uid, 1).map_err(|QuotaExceeded { held_units: held, .. }| {
                let what =
                    if pool == QuotaKind::Queued { "that wait for" } else { "and passed descriptors to" };
                io::Error::other(format!("{} has {held} connections {what} other nodes", user_name(uid)))
            })?;
        Ok(ConnectionPermit { uid, quota: pool, _claim: claim })
    }

    pub(super) fn is_unused(&self) -> bool {
        self.0.iter().all(Quotas::is_unused)
    }
}

const CONNS_PER_USER_MAX: u64 = 2000;
const QUEUED_PER_USER_MAX: u64 = 256;

/// Maximum number of incoming connections, and of outgoing ones, for all users together. A connection uses up to two of
/// the relay's 20,000 descriptors, and a queued one uses one.
const CONNS_PER_DIRECTION_MAX: u64 = 4500;
const QUEUED_CONNECTIONS_MAX: u64 = 1500;

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(slots: &ConnectionQuotas, uid: u32, pool: QuotaKind) -> Vec<ConnectionPermit> {
        std::iter::from_fn(|| slots.try_acquire(uid, pool).ok()).collect()
    }

    #[test]
    fn a_user_has_2000_connections_in_each_direction_and_256_that_wait() {
        let slots = ConnectionQuotas::default();
        let taken = [QuotaKind::Outgoing, QuotaKind::Incoming, QuotaKind::Queued]
            .map(|pool| take_all(&slots, 7, pool));
        assert_eq!(taken.each_ref().map(Vec::len), [2000, 2000, 256]);
    }

    #[test]
    fn all_users_have_4500_connections_in_each_direction() {
        let slots = ConnectionQuotas::default();
        let of_all = |pool| (0..100).flat_map(|uid| take_all(&slots, uid, pool)).collect::<Vec<_>>();
        assert_eq!(
            [QuotaKind::Outgoing, QuotaKind::Incoming].map(of_all).each_ref().map(Vec::len),
            [4500, 4500]
        );
    }
}
