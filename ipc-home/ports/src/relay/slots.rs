//! Per-user limits on the relay's connections.

use std::io;

use machine::accounts::user_name;
use machine::shares::{Claim, ShareExceeded, Shares};

/// The pool that a connection slot is taken from. The directions are separate, because two nodes whose slots are all
/// used by connections to each other would otherwise deadlock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pool {
    /// Connections of local clients, and the descriptors passed over them.
    Outgoing,
    /// Connections of other nodes' clients, and the descriptors passed over them.
    Incoming,
    /// Connections that a mirror has accepted and that wait for a slot in [`Pool::Outgoing`] or for a stream.
    Queued,
}

/// One connection slot, which is freed on drop.
pub(super) struct Slot {
    pub(super) uid: u32,
    pub(super) pool: Pool,
    _claim: Claim,
}

/// The pools of all users, indexed by [`Pool`].
pub(super) struct Slots([Shares; 3]);

impl Default for Slots {
    fn default() -> Slots {
        let direction = || Shares::new(DIRECTION_TOTAL, PER_USER_MAX);
        Slots([direction(), direction(), Shares::new(QUEUED_TOTAL, QUEUED_MAX)])
    }
}

impl Slots {
    /// Waits for a slot. Slots are granted in request order.
    pub(super) async fn acquire(&self, uid: u32, pool: Pool) -> Slot {
        Slot { uid, pool, _claim: self.0[pool as usize].wait(uid).await }
    }

    /// Takes a slot, or fails if none is free.
    pub(super) fn try_acquire(&self, uid: u32, pool: Pool) -> io::Result<Slot> {
        let claim = self.0[pool as usize].claim(uid, 1).map_err(|ShareExceeded { held, .. }| {
            let what = if pool == Pool::Queued { "that wait for" } else { "and passed descriptors to" };
            io::Error::other(format!("{} has {held} connections {what} other nodes", user_name(uid)))
        })?;
        Ok(Slot { uid, pool, _claim: claim })
    }

    pub(super) fn is_unused(&self) -> bool {
        self.0.iter().all(Shares::is_unused)
    }
}

const PER_USER_MAX: u64 = 2000;
const QUEUED_MAX: u64 = 256;

/// Total slots for each direction. A connection uses up to two of the relay's 20,000 descriptors, and a queued one uses
/// one.
const DIRECTION_TOTAL: u64 = 4500;
const QUEUED_TOTAL: u64 = 1500;

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(slots: &Slots, uid: u32, pool: Pool) -> Vec<Slot> {
        std::iter::from_fn(|| slots.try_acquire(uid, pool).ok()).collect()
    }

    #[test]
    fn a_user_has_2000_connections_in_each_direction_and_256_that_wait() {
        let slots = Slots::default();
        let taken = [Pool::Outgoing, Pool::Incoming, Pool::Queued].map(|pool| take_all(&slots, 7, pool));
        assert_eq!(taken.each_ref().map(Vec::len), [2000, 2000, 256]);
    }

    #[test]
    fn all_users_have_4500_connections_in_each_direction() {
        let slots = Slots::default();
        let of_all = |pool| (0..100).flat_map(|uid| take_all(&slots, uid, pool)).collect::<Vec<_>>();
        assert_eq!([Pool::Outgoing, Pool::Incoming].map(of_all).each_ref().map(Vec::len), [4500, 4500]);
    }
}
