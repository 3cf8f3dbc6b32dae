//! Each user's share of the relay's connections.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use machine::proc::user_name;
use machine::shares::{Claim, Shares};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// What a place is counted against. The directions are separate: otherwise two nodes whose places are all taken by
/// connections to each other would wait for ever.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Pool {
    /// Connections of this node's clients, and the rights that are sent over them.
    Outgoing,
    /// The same for clients of other nodes.
    Incoming,
    /// Connections that a mirror has accepted and that wait for a place in [`Pool::Outgoing`], or for a stream.
    Queued,
}

impl Pool {
    fn per_user(self) -> usize {
        if self == Pool::Queued { QUEUED_MAX } else { PER_USER_MAX }
    }
}

/// One place, which is free again when this is dropped.
pub(super) struct Place {
    pub(super) uid: u32,
    pub(super) pool: Pool,
    _permit: OwnedSemaphorePermit,
    _claim: Claim,
    freed: Rc<Notify>,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.freed.notify_waiters();
    }
}

/// The pools of all users.
pub(super) struct Places {
    /// Each user's own limit, which keeps that user's connections in order.
    turns: RefCell<HashMap<(u32, Pool), Arc<Semaphore>>>,
    /// The limits of all users together, indexed by pool.
    totals: [Shares; 3],
    freed: Rc<Notify>,
}

impl Default for Places {
    fn default() -> Places {
        let totals = [DIRECTION_TOTAL, DIRECTION_TOTAL, QUEUED_TOTAL].map(|total| Shares::new(total, total));
        Places { turns: RefCell::default(), totals, freed: Rc::default() }
    }
}

impl Places {
    /// Waits for a place; the first to ask is the first to get one.
    pub(super) async fn take(&self, uid: u32, pool: Pool) -> io::Result<Place> {
        let permit = self.semaphore(uid, pool).acquire_owned().await.map_err(io::Error::other)?;
        loop {
            match self.totals[pool as usize].claim(uid, 1) {
                Ok(claim) => return Ok(self.place(uid, pool, permit, claim)),
                Err(_) => self.freed.notified().await,
            }
        }
    }

    /// Fails if no place is free.
    pub(super) fn try_take(&self, uid: u32, pool: Pool) -> io::Result<Place> {
        let full = |held: u64| {
            let what = if pool == Pool::Queued { "that wait for" } else { "and rights to" };
            io::Error::other(format!("{} has {held} connections {what} other nodes", user_name(uid)))
        };
        let permit =
            self.semaphore(uid, pool).try_acquire_owned().map_err(|_| full(pool.per_user() as u64))?;
        let claim = self.totals[pool as usize].claim(uid, 1).map_err(|exceeded| full(exceeded.held))?;
        Ok(self.place(uid, pool, permit, claim))
    }

    /// Forgets the pools that are not in use; returns whether any is.
    pub(super) fn tidy(&self) -> bool {
        let mut pools = self.turns.borrow_mut();
        pools.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        !pools.is_empty()
    }

    fn semaphore(&self, uid: u32, pool: Pool) -> Arc<Semaphore> {
        let new = || Arc::new(Semaphore::new(pool.per_user()));
        Arc::clone(self.turns.borrow_mut().entry((uid, pool)).or_insert_with(new))
    }

    fn place(&self, uid: u32, pool: Pool, permit: OwnedSemaphorePermit, claim: Claim) -> Place {
        Place { uid, pool, _permit: permit, _claim: claim, freed: Rc::clone(&self.freed) }
    }
}

const PER_USER_MAX: usize = 2000;
const QUEUED_MAX: usize = 256;

/// A connection takes up to two of the relay's 20,000 descriptors, and a queued one takes one.
const DIRECTION_TOTAL: u64 = 4500;
const QUEUED_TOTAL: u64 = 1500;
