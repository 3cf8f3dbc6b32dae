//! Everything that the caller has sent, and what is derived from it once per update.

pub(crate) mod alarms;
pub(crate) mod cores;
pub(crate) mod flows;
pub(crate) mod history;
pub(crate) mod jobs;
pub(crate) mod log;

use std::collections::HashMap;

use protocol::api::jobs::JobRow;
use protocol::view::{
    FlowSnapshot, LoggedEvent, MoveInProgress, Process, ProcessRef, RunOutlook, View, Viewer,
};

use self::cores::Cores;
use self::flows::{FlowRow, Flows};
use self::history::History;
use self::jobs::{Jobs, job_number};
use self::log::Log;
use crate::event::{JobList, UserUsage};
use crate::format::format_time;
use crate::table::spec::row_key;

const ANCESTORS_MAX: usize = 64;

/// The data behind all screens.
#[derive(Debug, Default)]
pub(crate) struct Data {
    pub(crate) view: View,
    /// The row key of each process of the view.
    pub(crate) process_keys: Vec<u64>,
    process_indices: HashMap<u64, usize>,
    pub(crate) cores: Cores,
    pub(crate) history: History,
    pub(crate) jobs: Jobs,
    pub(crate) log: Log,
    pub(crate) flows: Flows,
    /// Why the last sample of the flows failed, if it did.
    pub(crate) flows_error: Option<String>,
    pub(crate) usage: Vec<UserUsage>,
    /// The jobs whose failures the user has dismissed, each with its number of failed tasks at that time.
    pub(crate) dismissed_failures: HashMap<String, u32>,
    pub(crate) revisions: Revisions,
    utc_offset_s: i32,
}

/// How often each part of the data has been replaced.
#[derive(Debug, Default)]
pub(crate) struct Revisions {
    pub(crate) view: u64,
    pub(crate) jobs: u64,
    pub(crate) flows: u64,
}

/// The item that a row describes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Subject<'a> {
    Nothing,
    /// The node with this index in the view.
    Node(usize),
    User(&'a str),
    Process(&'a Process),
    Job(&'a JobRow),
    Flow(&'a FlowRow),
    Event(&'a LoggedEvent),
    /// Several events in one row.
    FoldedEvents,
}

impl Data {
    pub(crate) fn new(utc_offset_s: i32) -> Data {
        Data { utc_offset_s, ..Data::default() }
    }

    pub(crate) fn set_view(&mut self, view: View) {
        self.process_keys =
            view.processes.iter().map(|process| process_key(&process.home, process.pid)).collect();
        self.process_indices.clear();
        self.process_indices.extend(self.process_keys.iter().copied().zip(0..));
        self.cores = Cores::new(&view);
        self.history.record(&view, &self.process_keys, self.cores.busy);
        self.view = view;
        self.revisions.view += 1;
    }

    pub(crate) fn set_jobs(&mut self, list: JobList) {
        self.jobs.set_jobs(list);
        self.revisions.jobs += 1;
    }

    pub(crate) fn set_tasks(&mut self, job: String, list: JobList) {
        self.jobs.set_tasks(job, list);
        self.revisions.jobs += 1;
    }

    pub(crate) fn set_flows(&mut self, snapshot: FlowSnapshot) {
        let previous = std::mem::take(&mut self.flows);
        self.flows = Flows::new(snapshot, previous, self);
        self.flows_error = None;
        self.revisions.flows += 1;
    }

    pub(crate) fn has_view(&self) -> bool {
        self.revisions.view > 0
    }

    pub(crate) fn process_index(&self, home: &str, pid: u32) -> Option<usize> {
        self.process_indices.get(&process_key(home, pid)).copied()
    }

    pub(crate) fn process(&self, home: &str, pid: u32) -> Option<&Process> {
        self.view.processes.get(self.process_index(home, pid)?)
    }

    pub(crate) fn find(&self, process: &ProcessRef) -> Option<&Process> {
        self.process(&process.home, process.pid)
    }

    /// Returns the processes of a job or task.
    pub(crate) fn processes_of<'a>(&'a self, job: &'a JobRow) -> impl Iterator<Item = &'a Process> {
        self.view.processes.iter().filter(move |process| {
            job_of(process).is_some_and(|id| id == job.id || job_number(id) == job.id)
                && process.user == job.user
        })
    }

    /// Returns how the innermost observed run of a process has done so far.
    pub(crate) fn run_of(&self, process: &Process) -> Option<RunOutlook> {
        let parent = |child: &&Process| self.process(&child.home, child.lineage.as_ref()?.parent?);
        // Reused PIDs can make a cycle of parents.
        let mut ancestors = std::iter::successors(Some(process), parent).take(ANCESTORS_MAX);
        ancestors.find_map(|ancestor| ancestor.lineage.as_ref()?.run)
    }

    /// Returns how a job has done, or has done so far.
    pub(crate) fn run_of_job(&self, job: &JobRow) -> Option<RunOutlook> {
        if jobs::has_ended(job) {
            return job.usage.as_ref()?.report.map(RunOutlook::from);
        }
        let first = self.process(job.home.as_deref()?, job.pid?).filter(|first| first.user == job.user)?;
        first.lineage.as_ref()?.run
    }

    /// Returns the migration that is moving a process.
    pub(crate) fn migration_of(&self, process: &Process) -> Option<&MoveInProgress> {
        self.view
            .moves
            .iter()
            .find(|moving| moving.process.pid == process.pid && moving.process.home == process.home)
    }

    pub(crate) fn is_viewer(&self, user: &str) -> bool {
        self.view.viewer.as_ref().is_some_and(|viewer| viewer.owns(user))
    }

    /// Returns whether the viewer has a right. An older agent does not name the viewer, so everything is offered.
    pub(crate) fn viewer_may(&self, has_right: impl FnOnce(&Viewer) -> bool) -> bool {
        self.view.viewer.as_ref().is_none_or(has_right)
    }

    /// Returns the time that has passed between `unix_ms` and the view.
    pub(crate) fn ms_since(&self, unix_ms: u64) -> u64 {
        self.view.taken_at_unix_ms.saturating_sub(unix_ms)
    }

    /// Formats a local time of day as `HH:MM:SS`.
    pub(crate) fn time(&self, unix_ms: u64) -> String {
        format_time(unix_ms, self.utc_offset_s)
    }
}

/// Returns the row key of a process.
pub(crate) fn process_key(home: &str, pid: u32) -> u64 {
    row_key((home, pid))
}

/// Returns the job or task that a process belongs to.
pub(crate) fn job_of(process: &Process) -> Option<&str> {
    process.lineage.as_ref()?.job.as_deref()
}
