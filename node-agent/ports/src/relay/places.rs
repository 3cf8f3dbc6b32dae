//! Each user's share of the relay's connections.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use machine::proc::user_name;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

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

/// One place, which is free again when this is dropped.
pub(super) struct Place {
    pub(super) uid: u32,
    pub(super) pool: Pool,
    _permit: OwnedSemaphorePermit,
}

/// The pools of all users.
#[derive(Default)]
pub(super) struct Places(RefCell<HashMap<(u32, Pool), Arc<Semaphore>>>);

impl Places {
    /// Waits for a place; the first to ask is the first to get one.
    pub(super) async fn take(&self, uid: u32, pool: Pool) -> io::Result<Place> {
        let permit = self.semaphore(uid, pool).acquire_owned().await.map_err(io::Error::other)?;
        Ok(Place { uid, pool, _permit: permit })
    }

    /// Fails if no place is free.
    pub(super) fn try_take(&self, uid: u32, pool: Pool) -> io::Result<Place> {
        let full = |_| {
            let user = user_name(uid);
            io::Error::other(format!("{user} has {PER_USER_MAX} connections and rights to other nodes"))
        };
        Ok(Place { uid, pool, _permit: self.semaphore(uid, pool).try_acquire_owned().map_err(full)? })
    }

    /// Forgets the pools that are not in use; returns whether any is.
    pub(super) fn tidy(&self) -> bool {
        let mut pools = self.0.borrow_mut();
        pools.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        !pools.is_empty()
    }

    fn semaphore(&self, uid: u32, pool: Pool) -> Arc<Semaphore> {
        let size = if pool == Pool::Queued { QUEUED_MAX } else { PER_USER_MAX };
        Arc::clone(self.0.borrow_mut().entry((uid, pool)).or_insert_with(|| Arc::new(Semaphore::new(size))))
    }
}

const PER_USER_MAX: usize = 2000;
const QUEUED_MAX: usize = 256;
