//! Divides a limited resource among users, so that a user who reaches the limit leaves some for the others.
//!
//! A user may hold two thirds of what the other users leave, up to a fixed maximum. A user's first claim may take all
//! that is free.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::oneshot;

/// Per-user accounting of one resource. Clones share the same counters.
#[derive(Clone, Debug)]
pub struct Quotas(Arc<Mutex<ResourceUsage>>);

/// A user's reservation of some units of a resource with per-user limits. Dropping it releases them.
#[derive(Debug)]
#[must_use]
pub struct QuotaClaim {
    quotas: Quotas,
    uid: u32,
    amount: u64,
}

/// The error for a request that would take a user beyond their limit of a shared resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("per-user limit exceeded: {held_units} in use, {allowed_units} allowed")]
pub struct QuotaExceeded {
    /// The amount that the user currently holds.
    pub held_units: u64,
    /// The most that the user may hold, given what the other users currently hold.
    pub allowed_units: u64,
}

#[derive(Debug)]
struct ResourceUsage {
    free: u64,
    per_user: u64,
    /// The amount held by each user. Users who hold nothing have no entry.
    held: HashMap<u32, u64>,
    /// The callers of [`Quotas::wait`] whose user has no unit left, oldest first. Has no empty queues.
    waiters: HashMap<u32, VecDeque<oneshot::Sender<QuotaClaim>>>,
}

impl Quotas {
    /// Creates a resource of `total` units, of which no user gets more than `per_user`.
    #[must_use]
    pub fn new(total: u64, per_user: u64) -> Quotas {
        let usage = ResourceUsage { free: total, per_user, held: HashMap::new(), waiters: HashMap::new() };
        Quotas(Arc::new(Mutex::new(usage)))
    }

    /// Reserves `amount` units of the resource for a user, until the returned guard is dropped.
    ///
    /// # Errors
    /// Fails if the amount would take the user beyond their limit.
    pub fn claim(&self, uid: u32, amount: u64) -> Result<QuotaClaim, QuotaExceeded> {
        let mut claim = QuotaClaim { quotas: self.clone(), uid, amount: 0 };
        claim.grow(amount).map(|()| claim)
    }

    /// Waits until a user may hold one more unit of the resource, and reserves it. Each user's callers are served in
    /// order, and no later request overtakes them. Cancel-safe.
    pub async fn wait(&self, uid: u32) -> QuotaClaim {
        let granted = {
            let mut usage = self.0.lock();
            if usage.try_allocate(uid, 1).is_ok() {
                return self.claim_for_allocated_unit(uid);
            }
            let (grant, granted) = oneshot::channel();
            let queue = usage.waiters.entry(uid).or_default();
            // Callers that give up must not pile up while nothing is released.
            if queue.len() == queue.capacity() {
                queue.retain(|waiter| !waiter.is_closed());
            }
            queue.push_back(grant);
            granted
        };
        granted.await.unwrap_or_else(|_| unreachable!("a waiter leaves its queue only with a claim"))
    }

    /// Returns whether no user holds any of the resource.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.0.lock().held.is_empty()
    }

    /// Creates the claim for a unit that was already allocated to the user.
    fn claim_for_allocated_unit(&self, uid: u32) -> QuotaClaim {
        QuotaClaim { quotas: self.clone(), uid, amount: 1 }
    }
}

impl QuotaClaim {
    /// Reserves `amount` more units of the resource for the same user.
    ///
    /// # Errors
    /// Fails, leaving the claim unchanged, if the amount would take the user beyond their limit.
    pub fn grow(&mut self, amount: u64) -> Result<(), QuotaExceeded> {
        if amount == 0 {
            return Ok(());
        }
        self.quotas.0.lock().try_allocate(self.uid, amount)?;
        self.amount += amount;
        Ok(())
    }
}

impl Drop for QuotaClaim {
    fn drop(&mut self) {
        let mut usage = self.quotas.0.lock();
        usage.release(self.uid, self.amount);
        let served: Vec<_> = std::iter::from_fn(|| usage.serve_waiter()).collect();
        drop(usage);
        for (uid, waiter) in served {
            // If the waiter has just given up, the claim is dropped here, which takes the lock.
            let _ = waiter.send(self.quotas.claim_for_allocated_unit(uid));
        }
    }
}

impl ResourceUsage {
    fn held_by_user(&self, uid: u32) -> u64 {
        self.held.get(&uid).copied().unwrap_or(0)
    }

    fn limit_of_user(&self, uid: u32) -> u64 {
        let held = self.held_by_user(uid);
        let left_by_others = self.free + held;
        let reserved = if held == 0 { 0 } else { left_by_others / 3 };
        self.per_user.min(left_by_others - reserved)
    }

    fn try_allocate(&mut self, uid: u32, amount: u64) -> Result<(), QuotaExceeded> {
        let (held, allowed) = (self.held_by_user(uid), self.limit_of_user(uid));
        if amount > allowed.saturating_sub(held) {
            return Err(QuotaExceeded { held_units: held, allowed_units: allowed });
        }
        self.held.insert(uid, held + amount);
        self.free -= amount;
        Ok(())
    }

    fn release(&mut self, uid: u32, amount: u64) {
        self.free += amount;
        if let Some(held) = self.held.remove(&uid).filter(|held| *held > amount) {
            self.held.insert(uid, held - amount);
        }
    }

    /// Allocates one unit of the resource to the oldest waiter of the user who holds the least, if the limits allow it.
    fn serve_waiter(&mut self) -> Option<(u32, oneshot::Sender<QuotaClaim>)> {
        loop {
            let users = self.waiters.keys().copied();
            let below_limit = users.filter(|uid| self.held_by_user(*uid) < self.limit_of_user(*uid));
            let uid = below_limit.min_by_key(|uid| self.held_by_user(*uid))?;
            let mut queue = self.waiters.remove(&uid)?;
            let waiter = queue.pop_front()?;
            if !queue.is_empty() {
                self.waiters.insert(uid, queue);
            }
            if !waiter.is_closed() {
                return self.try_allocate(uid, 1).ok().map(|()| (uid, waiter));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn take_all(shares: &Quotas, uid: u32) -> Vec<QuotaClaim> {
        std::iter::from_fn(|| shares.claim(uid, 1).ok()).collect()
    }

    #[test]
    fn a_user_at_the_maximum_does_not_affect_another() {
        let shares = Quotas::new(100, 4);
        let mut claims = take_all(&shares, 7);
        assert_eq!(shares.claim(7, 1).unwrap_err(), QuotaExceeded { held_units: 4, allowed_units: 4 });
        assert_eq!(take_all(&shares, 8).len(), 4);
        claims.pop();
        assert_eq!(take_all(&shares, 7).len(), 1);
    }

    #[test]
    fn each_greedy_user_leaves_a_third_and_the_total_holds() {
        let shares = Quotas::new(90, u64::MAX);
        let claims: Vec<_> = (1..=6).map(|uid| take_all(&shares, uid)).collect();
        assert_eq!(claims.iter().map(Vec::len).collect::<Vec<_>>(), [60, 20, 7, 2, 1, 0]);
        drop(claims);
        assert!(shares.is_unused());
        assert_eq!(take_all(&shares, 6).len(), 60);
    }

    #[test]
    fn waiters_are_served_in_order_and_delay_no_other_user() {
        let shares = Quotas::new(100, 1);
        let held = shares.claim(7, 1).unwrap();
        let mut waiters = [(); 4].map(|()| Box::pin(shares.wait(7)));
        assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        assert!(shares.wait(8).now_or_never().is_some());

        // One waiter is cancelled before its turn, and one after it.
        let [early, late, mut next, mut last] = waiters;
        drop((early, held));
        assert!(shares.claim(7, 1).is_err());
        drop(late);
        assert!((&mut last).now_or_never().is_none());
        drop((&mut next).now_or_never().unwrap());
        drop(last.now_or_never().unwrap());
        assert!(shares.is_unused());
    }

    #[test]
    fn a_released_unit_goes_to_a_waiter_of_another_user() {
        let shares = Quotas::new(1, 1);
        let (held, mut waiter) = (shares.claim(7, 1).unwrap(), Box::pin(shares.wait(8)));
        assert!((&mut waiter).now_or_never().is_none());
        drop(held);
        assert!(waiter.now_or_never().is_some());
    }

    #[test]
    fn a_first_claim_may_take_all_that_is_free() {
        let shares = Quotas::new(2, 2);
        assert!(shares.claim(7, 3).is_err() && shares.claim(7, u64::MAX).is_err());
        assert!(shares.is_unused());
        assert!(shares.claim(7, 2).is_ok());
    }

    #[test]
    fn a_claim_that_cannot_grow_keeps_its_amount() {
        let shares = Quotas::new(100, 10);
        let (mut claim, empty) = (shares.claim(7, 4).unwrap(), shares.claim(7, 0).unwrap());
        claim.grow(5).unwrap();
        drop(empty);
        assert_eq!(claim.grow(2), Err(QuotaExceeded { held_units: 9, allowed_units: 10 }));
        drop(claim);
        assert!(shares.is_unused());
    }
}
