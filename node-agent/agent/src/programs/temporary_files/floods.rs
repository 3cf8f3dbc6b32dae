//! Plans how the entries of a user whose events are dropped come back into the record.

use std::collections::HashMap;
use std::ffi::OsString;
use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub(super) struct Floods {
    /// When each such user is reviewed next.
    review_at: HashMap<u32, Instant>,
    /// The names to look up again if they are this user's. That is done in steps, because the events of all users wait for each.
    stale: Vec<(u32, OsString)>,
}

impl Floods {
    pub(super) fn add(&mut self, uid: u32) {
        self.review_at.insert(uid, Instant::now() + REVIEW_INTERVAL);
        self.stale.retain(|(owner, _)| *owner != uid);
    }

    pub(super) fn contains(&self, uid: u32) -> bool {
        self.review_at.contains_key(&uid)
    }

    /// Removes a user whose review is due.
    pub(super) fn take_due(&mut self) -> Option<u32> {
        self.review_at.extract_if(|_, at| *at <= Instant::now()).next().map(|(uid, _)| uid)
    }

    pub(super) fn add_stale(&mut self, uid: u32, names: impl Iterator<Item = OsString>) {
        self.stale.extend(names.map(|name| (uid, name)));
    }

    pub(super) fn take_stale(&mut self) -> Vec<(u32, OsString)> {
        self.stale.split_off(self.stale.len().saturating_sub(STEP_NAMES_MAX))
    }

    /// Returns when the next step is due.
    pub(super) fn next_step_at(&self) -> Option<Instant> {
        if self.stale.is_empty() { self.review_at.values().copied().min() } else { Some(Instant::now()) }
    }
}

const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
const STEP_NAMES_MAX: usize = 64;
