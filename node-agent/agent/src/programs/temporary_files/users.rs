//! The processes that have used an entry, and their ancestors.

use std::collections::HashMap;

use machine::procfs;
use machine::shares::{QuotaClaim, QuotaExceeded, Quotas};

use super::lineage::ProcessKey;

/// Those that have exited are dropped from time to time.
#[derive(Debug, Default)]
pub(super) struct Users {
    /// Their start times, by PID.
    started: HashMap<u32, (u64, QuotaClaim)>,
    /// Their number after the last time.
    alive_count: usize,
}

impl Users {
    /// Adds processes at the cost of the user `uid`.
    pub(super) fn add(
        &mut self,
        processes: impl Iterator<Item = ProcessKey>,
        uid: u32,
        quotas: &Quotas,
    ) -> Result<(), QuotaExceeded> {
        if self.started.len() >= PRUNED_COUNT_MIN + 2 * self.alive_count {
            self.started.retain(|pid, (start_ticks, _)| procfs::is_alive(*pid, *start_ticks));
            self.alive_count = self.started.len();
        }
        for process @ (pid, start_ticks) in processes {
            if !self.contains(process) {
                self.started.insert(pid, (start_ticks, quotas.claim(uid, 1)?));
            }
        }
        Ok(())
    }

    pub(super) fn merge(&mut self, other: Users) {
        self.started.extend(other.started);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = ProcessKey> {
        self.started.iter().map(|(pid, (start_ticks, _))| (*pid, *start_ticks))
    }

    pub(super) fn contains(&self, (pid, start_ticks): ProcessKey) -> bool {
        self.started.get(&pid).is_some_and(|(recorded, _)| *recorded == start_ticks)
    }

    pub(super) fn has_pid(&self, pid: u32) -> bool {
        self.started.contains_key(&pid)
    }
}

const PRUNED_COUNT_MIN: usize = 32;
