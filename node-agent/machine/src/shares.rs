//! Divides a limited resource among users, so that a user who reaches the limit leaves some for the others.
//!
//! A user may hold two thirds of what the other users leave, up to a fixed maximum. A user's first claim only has to be free.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use thiserror::Error;

/// The account of one resource. Clones refer to the same account.
#[derive(Clone, Debug)]
pub struct Shares(Arc<Mutex<Account>>);

/// An amount that a user holds until this is dropped.
#[derive(Debug)]
#[must_use]
pub struct Claim {
    shares: Shares,
    uid: u32,
    amount: u64,
}

/// A claim was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the user holds {held} and may hold {allowed}")]
pub struct Exceeded {
    /// What the user holds.
    pub held: u64,
    /// The user's share, given what the others hold now.
    pub allowed: u64,
}

#[derive(Debug)]
struct Account {
    free: u64,
    per_user: u64,
    /// Has no entries of zero.
    held: HashMap<u32, u64>,
}

impl Shares {
    /// Creates an account of `total` units, of which no user gets more than `per_user`.
    #[must_use]
    pub fn new(total: u64, per_user: u64) -> Shares {
        Shares(Arc::new(Mutex::new(Account { free: total, per_user, held: HashMap::new() })))
    }

    /// Takes `amount` from the share of a user.
    ///
    /// # Errors
    /// When it does not fit into that share.
    pub fn claim(&self, uid: u32, amount: u64) -> Result<Claim, Exceeded> {
        let mut claim = Claim { shares: self.clone(), uid, amount: 0 };
        claim.grow(amount).map(|()| claim)
    }

    /// Returns whether no user holds anything.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.account().held.is_empty()
    }

    fn account(&self) -> MutexGuard<'_, Account> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Claim {
    /// Adds `amount` to this claim.
    ///
    /// # Errors
    /// When it does not fit into the user's share; the claim is unchanged then.
    pub fn grow(&mut self, amount: u64) -> Result<(), Exceeded> {
        if amount == 0 {
            return Ok(());
        }
        let mut account = self.shares.account();
        let held = account.held.get(&self.uid).copied().unwrap_or(0);
        let left_by_others = account.free + held;
        let reserved = if held == 0 { 0 } else { left_by_others / 3 };
        let allowed = account.per_user.min(left_by_others - reserved);
        if amount > allowed.saturating_sub(held) {
            return Err(Exceeded { held, allowed });
        }
        account.held.insert(self.uid, held + amount);
        account.free -= amount;
        self.amount += amount;
        Ok(())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut account = self.shares.account();
        account.free += self.amount;
        if let Some(held) = account.held.remove(&self.uid).filter(|held| *held > self.amount) {
            account.held.insert(self.uid, held - self.amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(shares: &Shares, uid: u32) -> Vec<Claim> {
        std::iter::from_fn(|| shares.claim(uid, 1).ok()).collect()
    }

    #[test]
    fn a_user_at_the_maximum_does_not_affect_another() {
        let shares = Shares::new(100, 4);
        let mut claims = take_all(&shares, 7);
        assert_eq!(shares.claim(7, 1).unwrap_err(), Exceeded { held: 4, allowed: 4 });
        assert_eq!(take_all(&shares, 8).len(), 4);
        claims.pop();
        assert_eq!(take_all(&shares, 7).len(), 1);
    }

    #[test]
    fn each_greedy_user_leaves_a_third_and_the_total_holds() {
        let shares = Shares::new(90, u64::MAX);
        let claims: Vec<_> = (1..=6).map(|uid| take_all(&shares, uid)).collect();
        assert_eq!(claims.iter().map(Vec::len).collect::<Vec<_>>(), [60, 20, 7, 2, 1, 0]);
        drop(claims);
        assert!(shares.is_unused());
        assert_eq!(take_all(&shares, 6).len(), 60);
    }

    #[test]
    fn a_first_claim_only_has_to_be_free() {
        let shares = Shares::new(2, 2);
        assert!(shares.claim(7, 3).is_err() && shares.claim(7, u64::MAX).is_err());
        assert!(shares.is_unused());
        assert!(shares.claim(7, 2).is_ok());
    }

    #[test]
    fn a_claim_that_cannot_grow_keeps_its_amount() {
        let shares = Shares::new(100, 10);
        let (mut claim, empty) = (shares.claim(7, 4).unwrap(), shares.claim(7, 0).unwrap());
        claim.grow(5).unwrap();
        drop(empty);
        assert_eq!(claim.grow(2), Err(Exceeded { held: 9, allowed: 10 }));
        drop(claim);
        assert!(shares.is_unused());
    }
}
