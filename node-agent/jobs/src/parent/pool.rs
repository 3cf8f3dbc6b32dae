//! The agent's pool of idle parents.
//!
//! The processes of an attempt are found below its parent. A parent must therefore never be reused once the agent knows
//! the identity of its program, or a late signal could hit the next task. Before the agent checks that a program is
//! running, it [retires](ParentPool::retire) the existing parents of its job. If the program then turns out to be running, its
//! parent was not idle before, and never enters the pool.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::link::Link;

/// The parents that wait for another attempt. There are never more than recently ran at once. Clones share the pool.
#[derive(Clone, Debug, Default)]
pub(super) struct ParentPool(Arc<Mutex<PoolState>>);

#[derive(Debug, Default)]
struct PoolState {
    /// The key of each job's parents that have not been retired.
    keys: HashMap<u64, Weak<u64>>,
    /// Each parent with the time at which it became idle.
    idle: Vec<(ReuseKey, Instant, Link)>,
    has_expiry_task: bool,
}

/// Identifies the parents that one job has got since they were last retired, and holds the job's number. No other job
/// may use them, because a parent's memory holds its job's environment, and its children are copies of it.
#[derive(Clone, Debug)]
pub(super) struct ReuseKey(Arc<u64>);

impl ParentPool {
    /// Returns the key for a parent of `job`, and an idle parent if there is one.
    pub(super) fn take(&self, job: u64) -> (ReuseKey, Option<Link>) {
        let mut state = self.0.lock();
        state.keys.retain(|_, key| key.strong_count() > 0);
        let key = ReuseKey(state.keys.get(&job).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(job)));
        state.keys.insert(job, Arc::downgrade(&key.0));
        let position = state.idle.iter().rposition(|(other, ..)| *other.0 == job);
        (key, position.map(|position| state.idle.remove(position).2))
    }

    /// Keeps an idle parent for a moment. A parent exits when its link is dropped.
    pub(super) fn put(&self, key: ReuseKey, parent: Link) {
        let mut state = self.0.lock();
        if !state.keys.get(&key.0).is_some_and(|current| current.ptr_eq(&Arc::downgrade(&key.0))) {
            return;
        }
        state.idle.push((key, Instant::now(), parent));
        if !std::mem::replace(&mut state.has_expiry_task, true) {
            tokio::spawn(self.clone().expire_until_empty());
        }
    }

    /// Prevents the reuse of every parent that `job` has now.
    pub(super) fn retire(&self, job: u64) {
        let mut state = self.0.lock();
        state.keys.remove(&job);
        state.idle.retain(|(key, ..)| *key.0 != job);
    }

    async fn expire_until_empty(self) {
        sleep(IDLE_PARENT_TTL).await;
        while self.expire() {
            sleep(IDLE_PARENT_TTL).await;
        }
    }

    /// Drops the parents that have been idle for too long. Returns whether any is left.
    fn expire(&self) -> bool {
        let mut state = self.0.lock();
        state.idle.retain(|(_, since, _)| since.elapsed() < IDLE_PARENT_TTL);
        state.has_expiry_task = !state.idle.is_empty();
        state.has_expiry_task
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
        pool.put(key.clone(), link_pair().0);
        let (other_key, other_parent) = pool.take(8);
        assert!(other_parent.is_none());
        pool.put(other_key, link_pair().0);
        let busy = pool.take(7).1.unwrap();
        pool.put(key.clone(), link_pair().0);
        pool.retire(7);
        let _new_key = pool.take(7).0;
        pool.put(key, busy);
        assert!(pool.take(7).1.is_none());
        assert!(pool.take(8).1.is_some(), "another job's parent was retired");
    }

    #[tokio::test]
    async fn an_unused_parent_is_disconnected() {
        let (pool, (agent_end, parent_end)) = (ParentPool::default(), link_pair());
        pool.put(pool.take(7).0, agent_end);
        let next = tokio::time::timeout(Duration::from_secs(30), parent_end.receive_record()).await;
        assert_eq!(next.unwrap(), None);
    }
}
