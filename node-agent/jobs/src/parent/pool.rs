//! The agent's pool of idle parents.
//!
//! The processes of an attempt are found below its parent. A parent must therefore never be reused once the agent knows
//! the identity of its program, or a late signal could hit the next task. Before the agent checks that a program is
//! running, it [retires](ParentPool::retire_all) all existing parents. If the program then turns out to be running, its
//! parent was not idle before, and never enters the pool.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::link::Link;

/// The parents that wait for another attempt. There are never more than recently ran at once. Clones share the pool.
#[derive(Clone, Debug, Default)]
pub(super) struct ParentPool(Arc<Mutex<PoolState>>);

#[derive(Debug, Default)]
struct PoolState {
    /// Number of times that the parents have been retired.
    generation: u64,
    /// Each parent with the time at which it became idle.
    idle: Vec<(ReuseKey, Instant, Link)>,
    has_expiry_task: bool,
}

/// The properties that must be equal for a parent to be reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReuseKey {
    /// The parent's memory holds the environment of its job, and its children are copies of it.
    job: u64,
    generation: u64,
}

impl ParentPool {
    /// Returns the key for a parent of `job`, and an idle parent if there is one.
    pub(super) fn take(&self, job: u64) -> (ReuseKey, Option<Link>) {
        let mut state = self.lock();
        let key = ReuseKey { job, generation: state.generation };
        let position = state.idle.iter().rposition(|(other, ..)| *other == key);
        (key, position.map(|position| state.idle.remove(position).2))
    }

    /// Keeps an idle parent for a moment. A parent exits when its link is dropped.
    pub(super) fn put(&self, key: ReuseKey, parent: Link) {
        let mut state = self.lock();
        if key.generation != state.generation {
            return;
        }
        state.idle.push((key, Instant::now(), parent));
        if !std::mem::replace(&mut state.has_expiry_task, true) {
            tokio::spawn(self.clone().expire_until_empty());
        }
    }

    /// Prevents the reuse of every parent that exists now.
    pub(super) fn retire_all(&self) {
        let mut state = self.lock();
        state.generation += 1;
        state.idle.clear();
    }

    async fn expire_until_empty(self) {
        sleep(IDLE_PARENT_TTL).await;
        while self.expire() {
            sleep(IDLE_PARENT_TTL).await;
        }
    }

    /// Drops the parents that have been idle for too long. Returns whether any is left.
    fn expire(&self) -> bool {
        let mut state = self.lock();
        state.idle.retain(|(_, since, _)| since.elapsed() < IDLE_PARENT_TTL);
        state.has_expiry_task = !state.idle.is_empty();
        state.has_expiry_task
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Time after which an idle parent is dropped at the next check.
const IDLE_PARENT_TTL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use machine::sys::fds;

    use super::*;

    fn link_pair() -> (Link, Link) {
        let (first, second) = fds::socket_pair().unwrap();
        (Link::new(first).unwrap(), Link::new(second).unwrap())
    }

    #[tokio::test]
    async fn a_parent_is_reused_only_for_its_job_and_unless_it_was_retired() {
        let pool = ParentPool::default();
        let (key, _) = pool.take(7);
        pool.put(key, link_pair().0);
        assert!(pool.take(8).1.is_none());
        let busy = pool.take(7).1.unwrap();
        pool.put(key, link_pair().0);
        pool.retire_all();
        pool.put(key, busy);
        assert!(pool.take(7).1.is_none());
    }

    #[tokio::test]
    async fn an_unused_parent_is_disconnected() {
        let (pool, (agent_end, parent_end)) = (ParentPool::default(), link_pair());
        pool.put(pool.take(7).0, agent_end);
        let next = tokio::time::timeout(Duration::from_secs(30), parent_end.receive_record()).await;
        assert_eq!(next.unwrap(), None);
    }
}
