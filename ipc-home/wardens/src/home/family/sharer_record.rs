//! Keeps the [record](crate::sharer_loss::record) of the family's sharers, and the mark for its jobs, up to date.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use ipc_home::deputy::Deputy;
use machine::losses::WardenMark;
use machine::pid::LocalPid;
use machine::procfs::{self, Process};

use super::Family;
use crate::loss_notice::AffectedRuns;
use crate::sharer_loss::{SharingGroup, record};

/// The content of the record, and what it was derived from.
#[derive(Default)]
pub(super) struct SharerRecord {
    group: Option<SharingGroup>,
    /// Each process with each object that stays at home for it.
    home_shared: BTreeSet<(LocalPid, u64)>,
    has_deputies: bool,
    job_mark: Option<WardenMark>,
    /// The group as it was before the last deputy exited.
    before_exit: Option<SharingGroup>,
    /// The runs of a confined family when it left home. Its guest could give it the mark of another run.
    confined_runs: OnceCell<AffectedRuns>,
}

impl Family {
    /// Returns the deputies, or the processes of a replay, that have not exited, oldest first.
    pub(in crate::home) fn live_deputies(&self) -> Vec<Process> {
        let all = self.traced_pids().into_iter().filter_map(procfs::process);
        let mut live: Vec<_> = all.filter(|process| !process.zombie).collect();
        live.sort_by_key(|process| (process.start_ticks, process.pid));
        live
    }

    /// Returns the runs of these deputies. The first call precedes the guest's first system call.
    pub(in crate::home) fn runs_of(&self, deputies: &[Process]) -> AffectedRuns {
        let find = || AffectedRuns::of(self.context.wardens_dir(), deputies);
        match self.deputy.as_ref().is_some_and(|deputy| deputy.policy.is_confined()) && !deputies.is_empty() {
            true => self.sharer_record.confined_runs.get_or_init(find).clone(),
            false => find(),
        }
    }

    /// Makes the jobs of these processes count as lost if this warden dies before their deputies are gone.
    pub(in crate::home) fn mark_jobs(&mut self, pids: &[LocalPid]) {
        let processes: Vec<Process> = pids.iter().copied().filter_map(procfs::process).collect();
        // The new mark has the same name.
        self.sharer_record.job_mark = None;
        self.sharer_record.job_mark = procfs::process(LocalPid::own())
            .map(|warden| WardenMark::create(self.context.wardens_dir(), &warden, &processes));
    }

    /// Marks the job of a process that joins the family, unless its other processes have done so.
    pub(in crate::home) fn ensure_job_mark(&mut self, pid: LocalPid) {
        if self.sharer_record.job_mark.is_none() {
            self.mark_jobs(&[pid]);
        }
    }

    /// Reports a loss to the jobs that [`Family::mark_jobs`] has found, also after the deputies have exited.
    pub(in crate::home) fn report_to_marked_jobs(&self, reason: &str) {
        self.sharer_record.job_mark.iter().for_each(|mark| mark.report(reason));
    }

    /// Returns the group that a loss would have concerned before the last deputy exited.
    pub(in crate::home) fn take_group_before_exit(&mut self) -> Option<SharingGroup> {
        self.sharer_record.before_exit.take()
    }

    /// Records the sharers of these processes, or removes the record if there are no processes.
    pub(in crate::home) fn record_sharers(&mut self, pids: &[LocalPid]) {
        self.sharer_record.job_mark.take_if(|_| pids.is_empty());
        self.write_sharer_record(&[], pids);
    }

    fn write_sharer_record(&mut self, family: &[Process], sharing: &[LocalPid]) {
        let group =
            SharingGroup::of_family(self.runs_of(family), family, sharing, self.context.settings.allow_root);
        if (group.is_some() || self.sharer_record.group.is_some())
            && let Err(error) = record::store(&self.context.settings.control_socket, group.as_ref())
        {
            tracing::warn!(%error, "cannot update the record of the processes that share the family's memory");
        }
        let previous = std::mem::replace(&mut self.sharer_record.group, group);
        if family.is_empty() && previous.is_some() {
            self.sharer_record.before_exit = previous;
        }
        self.sharer_record.home_shared.clear();
        self.sharer_record.has_deputies = !family.is_empty();
    }

    /// Rewrites the record if the deputies' home-shared memory has changed, or if the first has come or the last has gone.
    pub(in crate::home) fn update_sharer_record(&mut self) {
        let Some(home_shared) = self.deputy.as_ref().map(home_shared_objects) else { return };
        let has_deputies = self.deputy.iter().flat_map(Deputy::pids).next().is_some();
        let recorded = &self.sharer_record;
        if home_shared != recorded.home_shared
            || has_deputies != recorded.has_deputies
            || !has_deputies && recorded.group.is_some()
        {
            let pids: BTreeSet<LocalPid> = home_shared.iter().map(|(pid, _)| *pid).collect();
            self.write_sharer_record(&self.live_deputies(), &Vec::from_iter(pids));
            self.sharer_record.home_shared = home_shared;
        }
    }

    /// Returns the group that must be terminated with the family, if there is one.
    pub(in crate::home) fn current_sharers(&mut self) -> Option<SharingGroup> {
        // Reads the mappings again, whose protection may have changed.
        self.sharer_record.has_deputies = false;
        self.update_sharer_record();
        self.sharer_record.group.clone().filter(SharingGroup::may_have_members)
    }
}

fn home_shared_objects(deputy: &Deputy) -> BTreeSet<(LocalPid, u64)> {
    let counts = deputy.processes.remote_access_counts().into_iter();
    counts
        .map(|count| (LocalPid::new(count.pid), count.memory))
        .filter(|(pid, _)| deputy.is_alive(*pid))
        .collect()
}
