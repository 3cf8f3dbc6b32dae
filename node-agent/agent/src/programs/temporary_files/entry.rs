//! The record of one entry of a temporary directory, which stands for all files below it too.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;

use machine::clock::unix_ms;
use machine::procfs;
use machine::runs::FileId;
use machine::shares::{QuotaClaim, Quotas};
use machine::user_files::PathFd;

use super::lineage::{Actor, ProcessKey};

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) id: FileId,
    pub(super) owner: u32,
    /// The processes that have used it, and their ancestors. Those that have exited are dropped from time to time.
    users: HashMap<ProcessKey, QuotaClaim>,
    /// The number of users at which that happens next.
    prune_at: usize,
    /// Until when it may have been used without a record.
    gap_end_unix_ms: Option<u64>,
    _claim: QuotaClaim,
}

impl Entry {
    /// Returns an entry that no process has used, or `None` if its owner's share is exhausted.
    pub(super) fn new(file: &PathFd, quotas: &Quotas) -> Option<Entry> {
        let owner = file.metadata().uid();
        Some(Entry {
            id: FileId::of_link(file.proc_fd_path())?,
            owner,
            users: HashMap::new(),
            prune_at: PRUNED_USERS_MIN,
            gap_end_unix_ms: None,
            _claim: quotas.claim(owner, 1).ok()?,
        })
    }

    /// Takes over the history of the entry that had this name before.
    pub(super) fn succeed(&mut self, earlier: Entry) {
        (self.users, self.gap_end_unix_ms) = (earlier.users, earlier.gap_end_unix_ms);
    }

    pub(super) fn record_use(&mut self, actor: &Actor, quotas: &Quotas) {
        let lineage = match actor {
            Actor::Homing => return,
            Actor::Unknown => return self.record_gap(),
            Actor::Known(lineage) => lineage,
        };
        if self.users.len() >= self.prune_at {
            self.users.retain(|(pid, start_ticks), _| procfs::is_alive(*pid, *start_ticks));
            self.prune_at = PRUNED_USERS_MIN + 2 * self.users.len();
        }
        for process in lineage.iter() {
            if !self.users.contains_key(&process) {
                let Ok(claim) = quotas.claim(self.owner, 1) else { return self.record_gap() };
                self.users.insert(process, claim);
            }
        }
    }

    /// Notes that it may have been used until now without a record.
    pub(super) fn record_gap(&mut self) {
        self.gap_end_unix_ms = self.gap_end_unix_ms.max(Some(unix_ms()));
    }

    /// Notes that its future use will not be recorded completely.
    pub(super) fn set_unwatched(&mut self) {
        self.gap_end_unix_ms = Some(u64::MAX);
    }

    /// Returns whether one of these processes or a descendant has used it. `None` if none is recorded, but the record has a gap
    /// after that time.
    pub(super) fn is_used_by(&self, roots: &[ProcessKey], since_unix_ms: u64) -> Option<bool> {
        let is_used = roots.iter().any(|root| self.users.contains_key(root));
        (is_used || self.gap_end_unix_ms < Some(since_unix_ms)).then_some(is_used)
    }
}

const PRUNED_USERS_MIN: usize = 32;
