//! Shares a table of limited size among users, so that none can push out the entries of the others.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Takes the key, user and last use of each entry. Returns the oldest key of the user who has the most.
pub(super) fn key_to_evict<K, U: Ord, T: Ord>(entries: impl Iterator<Item = (K, U, T)> + Clone) -> Option<K> {
    let mut counts = BTreeMap::<U, usize>::new();
    entries.clone().for_each(|(_, user, _)| *counts.entry(user).or_default() += 1);
    let ranked = entries.map(|(key, user, used_at)| ((Reverse(counts[&user]), used_at), key));
    ranked.min_by(|one, other| one.0.cmp(&other.0)).map(|(_, key)| key)
}
