//! Keeps the [record](crate::sharer_loss::record) of the family's sharers up to date.

use std::collections::BTreeSet;

use ipc_home::deputy::Deputy;
use machine::pid::LocalPid;

use super::Family;
use crate::sharer_loss::{SharingGroup, record};

/// The content of the record, and what it was derived from.
#[derive(Default)]
pub(super) struct SharerRecord {
    group: Option<SharingGroup>,
    /// Each process with each object that stays at home for it.
    home_shared: BTreeSet<(LocalPid, u64)>,
}

impl Family {
    /// Records the sharers of these processes, or removes the record if there are no processes.
    pub(in crate::home) fn record_sharers(&mut self, pids: &[LocalPid]) {
        let group = SharingGroup::of_family(pids, self.context.settings.allow_root);
        if (group.is_some() || self.sharer_record.group.is_some())
            && let Err(error) = record::store(&self.context.settings.control_socket, group.as_ref())
        {
            tracing::warn!(%error, "cannot update the record of the processes that share the family's memory");
        }
        self.sharer_record = SharerRecord { group, home_shared: BTreeSet::new() };
    }

    /// Rewrites the record if the deputies' home-shared memory has changed.
    pub(in crate::home) fn update_sharer_record(&mut self) {
        let Some(home_shared) = self.deputy.as_ref().map(home_shared_objects) else { return };
        let SharerRecord { group, home_shared: recorded } = &self.sharer_record;
        if home_shared != *recorded || home_shared.is_empty() && group.is_some() {
            let pids: BTreeSet<LocalPid> = home_shared.iter().map(|(pid, _)| *pid).collect();
            self.record_sharers(&Vec::from_iter(pids));
            self.sharer_record.home_shared = home_shared;
        }
    }

    /// Returns the group that must be terminated with the family, if it has home-shared memory.
    pub(in crate::home) fn current_sharers(&mut self) -> Option<SharingGroup> {
        // Reads the mappings again, whose protection may have changed.
        self.sharer_record.home_shared.clear();
        self.update_sharer_record();
        self.sharer_record.group.clone()
    }
}

fn home_shared_objects(deputy: &Deputy) -> BTreeSet<(LocalPid, u64)> {
    let counts = deputy.remote_access_counts().into_iter();
    counts.filter(|count| deputy.is_alive(count.pid)).map(|count| (count.pid, count.memory)).collect()
}
