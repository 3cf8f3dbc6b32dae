//! The processes that have used the entries of other users. Their checkpoints can only report those.

use std::collections::HashMap;

use machine::clock::unix_ms;
use machine::shares::Quotas;
use parking_lot::Mutex;

use super::TreeQuery;
use super::lineage::ProcessKey;
use super::users::Users;

/// The processes of each user that have visited one entry.
#[derive(Debug, Default)]
pub(super) struct Visitors(HashMap<u32, Users>);

/// The users' shares of the visits in a record, and their gaps.
#[derive(Debug)]
pub(super) struct Visits {
    quotas: Quotas,
    /// The last time that a visit of each user may have been missed.
    missed_at: Mutex<HashMap<u32, u64>>,
}

impl Visitors {
    pub(super) fn add(&mut self, processes: impl Iterator<Item = ProcessKey>, uid: u32, visits: &Visits) {
        let has_room = self.0.contains_key(&uid) || visits.quotas.claim(uid, 1).is_ok();
        if !has_room || self.0.entry(uid).or_default().add(processes, uid, &visits.quotas).is_err() {
            visits.record_gap(uid);
        }
    }

    pub(super) fn add_all(&mut self, other: &Visitors, visits: &Visits) {
        other.0.iter().for_each(|(uid, users)| self.add(users.iter(), *uid, visits));
    }

    pub(super) fn merge(&mut self, other: Visitors) {
        other.0.into_iter().for_each(|(uid, users)| self.0.entry(uid).or_default().merge(users));
    }

    pub(super) fn contains(&self, tree: &TreeQuery) -> bool {
        self.0.get(&tree.uid).is_some_and(|users| tree.roots.iter().any(|root| users.contains(*root)))
    }

    pub(super) fn to_vec(&self) -> Vec<(u32, Vec<ProcessKey>)> {
        self.0.iter().map(|(uid, users)| (*uid, users.iter().collect())).collect()
    }
}

impl Visits {
    pub(super) fn new(quotas: Quotas) -> Visits {
        Visits { quotas, missed_at: Mutex::default() }
    }

    /// Notes that visits of this user may have been missed until now.
    pub(super) fn record_gap(&self, uid: u32) {
        self.missed_at.lock().insert(uid, unix_ms());
    }

    pub(super) fn missed_until(&self, uid: u32) -> Option<u64> {
        self.missed_at.lock().get(&uid).copied()
    }
}
