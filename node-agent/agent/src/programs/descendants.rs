//! Starts runs and finds their descendants.
//!
//! The agent lists `/proc` whenever the kernel has allocated a PID, and reads only the entries that are new. The cost
//! depends on the processes that exist at that moment, not on how many came and went. The netlink process connector
//! would report each fork, but does not work in namespaces.

use std::collections::HashMap;
use std::io;
use std::time::{Duration, Instant};

use jobs::record::StartedProcess;
use machine::mark::RunMark;
use machine::procfs::{self, Process};
use machine::runs::LossPolicy;
use wardens::confined;

use super::ProcessRegistry;
use super::managed::{ManagementLimit, exec_lock};
use super::runs::{Attempt, Run};
use crate::clock::is_recent;

/// Cache of the node's processes from earlier scans of `/proc`.
#[derive(Debug, Default)]
pub(crate) struct ProcScanner {
    last_allocated_pid: Option<u32>,
    entries_by_pid: HashMap<u32, ProcEntry>,
    last_new_process_at: Option<Instant>,
}

#[derive(Debug)]
struct ProcEntry {
    /// Inode of `/proc/PID`. A new process gets a new one, even if it reuses a PID.
    inode: u64,
    /// The process's parent, start time and run mark; `None` once it is known not to belong to any run.
    ancestry: Option<Ancestry>,
}

#[derive(Clone, Copy, Debug)]
struct Ancestry {
    start_ticks: u64,
    parent: u32,
    run_mark: Option<RunMark>,
}

impl ProcScanner {
    /// Returns whether a process was found so recently that its load is not known yet.
    pub(crate) fn has_new_processes(&self) -> bool {
        is_recent(self.last_new_process_at, NEW_PROCESS_AGE_MAX)
    }

    fn refresh(&mut self) {
        let last_pid = procfs::LoadAvg::read().map(|counts| counts.last_pid);
        if last_pid.is_some() && last_pid == self.last_allocated_pid {
            return;
        }
        self.last_allocated_pid = last_pid;
        let mut previous = std::mem::take(&mut self.entries_by_pid);
        for (pid, inode) in procfs::pids_with_inodes().into_iter().flatten() {
            let same = previous.remove(&pid).filter(|previous| previous.inode == inode);
            if same.is_none() && exec_lock::may_be_held(pid) {
                // The next scan must try again, even if no process is new.
                self.last_allocated_pid = None;
                continue;
            }
            let read = || ProcEntry { inode, ancestry: Ancestry::read(pid) };
            self.entries_by_pid.insert(pid, same.unwrap_or_else(read));
        }
    }
}

impl Ancestry {
    fn read(pid: u32) -> Option<Ancestry> {
        let (parent, start_ticks) = procfs::parent_and_start(pid)?;
        Some(Ancestry { start_ticks, parent, run_mark: RunMark::read(pid) })
    }
}

impl ProcessRegistry {
    /// Starts a run for a process that is about to execute its program. Returns the mark, a resource limit value that
    /// its descendants inherit, which the process must set on itself. If a limit is returned too, no run was started.
    ///
    /// # Errors
    /// If the process is started inside a confined run and cannot be confined itself.
    pub(crate) fn start_run(
        &mut self,
        process: &Process,
        is_alone: bool,
        on_loss: LossPolicy,
    ) -> io::Result<(RunMark, Option<ManagementLimit>)> {
        let (mark, uid) = (RunMark::new(process.pid, process.start_ticks), process.uids[0]);
        let outer =
            RunMark::read(process.pid).or_else(|| self.run_of(process.parent)).filter(|outer| *outer != mark);
        let own_outer = outer.filter(|outer| self.runs.get(*outer).is_some_and(|run| run.uid == uid));
        own_outer.map_or(Ok(()), |outer| self.inherit_confinement(process, outer))?;
        let limit = self.managed.reached_limit(uid).filter(|_| self.managed.get(process.pid).is_none());
        let limit =
            limit.or_else(|| (!self.runs.has_capacity_for(uid)).then_some(ManagementLimit::RunsPerUser));
        if limit.is_none() {
            self.runs.get_or_insert(mark, Run::new(uid, procfs::now_ticks()));
            self.runs.update(mark, |run| {
                (run.is_alone, run.outer) = (is_alone, run.outer.or(outer));
                // The first process of a run may execute `homing run` again.
                run.on_loss.fails_fast |= on_loss.fails_fast;
                run.on_loss.stderr = on_loss.stderr;
            });
            self.managed.manage_in_run(process, Some(mark));
            self.observed_runs.start(process);
        } else if self.runs.get(mark).is_none() {
            self.managed.manage(process);
        }
        Ok((mark, limit))
    }

    /// Returns whether a process belongs to a suspended task.
    pub(crate) fn is_frozen(&self, pid: u32) -> bool {
        let outer = |run| self.runs.enclosing_runs(run).map(|(mark, _)| mark).chain([run]);
        let is_frozen = |run| outer(run).any(|mark| self.frozen_runs.contains(&mark));
        !self.frozen_runs.is_empty() && self.run_of(pid).is_some_and(is_frozen)
    }

    /// Returns whether a program's run has been recorded. Its PID would not tell, because a restored program has that of the lost one.
    pub(crate) fn has_job_run(&self, started: &StartedProcess) -> bool {
        self.runs.get(started.run_mark()).is_some_and(|run| run.attempt.is_some())
    }

    /// Records the run of a job's attempt. The program may have exited already.
    pub(crate) fn start_job_run(&mut self, started: &StartedProcess, uid: u32, attempt: Attempt) {
        let (mark, is_over) = (started.run_mark(), attempt.is_over);
        let run = self.runs.get_or_insert(mark, Run::new(uid, started.start_ticks));
        // The job parent of releases up to 162d9ef would neither notice a lost worker nor kill it.
        run.is_alone |= started.subreaper.is_none();
        run.attempt = Some(attempt);
        if started.is_resumed {
            // A scan may have seen the processes before they had their parents and their mark.
            self.proc_scanner = ProcScanner::default();
        }
        if is_over {
            // While the program runs, the next agent finds it in the job's record.
            self.runs.update(mark, |_| {});
        } else if let Some(process) = started.process() {
            self.managed.manage_job(&process, mark);
        }
    }

    /// Manages a process that a user moves or pins. Below `run --alone` in a job it joins that run, so that its memory
    /// and CPU time at a guest still count for the job.
    pub(crate) fn manage_for_move(&mut self, process: &Process) {
        let parent =
            |pid: &u32| procfs::parent_and_start(*pid).map(|(parent, _)| parent).filter(|parent| *parent > 1);
        let mut ancestors = std::iter::successors(Some(process.pid), parent).take(ANCESTORS_MAX);
        let run = ancestors.find_map(|pid| self.run_of(pid)).or_else(|| RunMark::read(process.pid));
        let is_own_job = |mark: &RunMark| {
            self.runs.attempt(*mark).is_some()
                && self.runs.get(*mark).is_some_and(|run| process.belongs_to(run.uid))
        };
        self.managed.manage_in_run(process, run.filter(is_own_job));
    }

    /// Returns the run of a managed process.
    pub(crate) fn run_of(&self, pid: u32) -> Option<RunMark> {
        self.managed.get(pid)?.run
    }

    /// Returns whether a process was started by its user in a run, or has been allowed to leave home before. The run's
    /// mark does not show that, because the user can put it on any process with their IDs.
    pub(crate) fn is_users_own(&self, process: &Process) -> bool {
        let uid = process.uids[0];
        let is_start_of_run = |process: &Process| {
            self.run_of(process.pid) == Some(RunMark::new(process.pid, process.start_ticks))
                || self
                    .attempt_of(process.pid)
                    .and_then(|attempt| attempt.subreaper)
                    .is_some_and(|(pid, _)| pid == process.parent)
        };
        let run = self.run_of(process.pid).and_then(|mark| self.runs.get(mark));
        let ancestors = std::iter::successors(Some(process.clone()), |child| procfs::process(child.parent));
        let mut own_ancestors = ancestors.take(ANCESTORS_MAX).take_while(|ancestor| ancestor.belongs_to(uid));
        self.families.by_home_pid(process.pid).is_some()
            || run.is_some_and(|run| run.uid == uid)
                && own_ancestors.any(|ancestor| is_start_of_run(&ancestor) || ancestor.is_dumpable())
    }

    /// Returns the job's attempt that a managed process belongs to.
    pub(crate) fn attempt_of(&self, pid: u32) -> Option<&Attempt> {
        Some(self.runs.attempt(self.run_of(pid)?)?.1)
    }

    /// Returns why a process stays at home, if its job holds devices.
    pub(crate) fn device_obstacle(&self, pid: u32) -> Option<String> {
        Some(format!("its job holds {} of its home", self.attempt_of(pid)?.devices.as_ref()?))
    }

    /// Returns whether a process may run at `node`: either it has no job, or its job's node constraints allow it.
    pub(crate) fn job_allows_node(&self, state: &cluster::State, pid: u32, node: &str) -> bool {
        let job = self.attempt_of(pid).and_then(|attempt| state.queue.job(attempt.task.job));
        // A task that holds devices or a whole node stays at its home, about which no caller asks.
        job.is_none_or(|job| {
            job.spec.allows_node(node) && !job.spec.needs_devices() && !job.spec.is_exclusive()
        })
    }

    /// Scans `/proc` for new descendants of runs, and starts managing them.
    pub(crate) fn manage_new_descendants(&mut self) {
        if self.runs.is_empty() {
            self.proc_scanner = ProcScanner::default();
            return;
        }
        self.proc_scanner.refresh();
        let subreaper = |(mark, run): (RunMark, &Run)| Some((run.attempt.as_ref()?.subreaper?.0, mark));
        let subreapers: HashMap<u32, RunMark> = self.runs.iter().filter_map(subreaper).collect();
        let entries = self.proc_scanner.entries_by_pid.iter().filter(|(pid, _)| self.run_of(**pid).is_none());
        let mut unclaimed: Vec<(u32, Ancestry)> =
            entries.filter_map(|(pid, entry)| Some((*pid, entry.ancestry?))).collect();
        // Parents first: a child without the mark is found through its parent.
        unclaimed.sort_unstable_by_key(|(pid, ancestry)| (ancestry.start_ticks, *pid));
        for (pid, ancestry) in unclaimed {
            let parents_run =
                self.run_of(ancestry.parent).or_else(|| subreapers.get(&ancestry.parent).copied());
            self.manage_if_descendant(pid, ancestry, parents_run);
        }
    }

    /// Starts managing one process that has the mark of a run, without a scan.
    pub(crate) fn manage_marked_process(&mut self, pid: u32) {
        if !exec_lock::may_be_held(pid)
            && let Some(ancestry) = Ancestry::read(pid)
        {
            self.manage_if_descendant(pid, ancestry, self.run_of(ancestry.parent));
        }
    }

    fn manage_if_descendant(&mut self, pid: u32, ancestry: Ancestry, parents_run: Option<RunMark>) {
        let by_mark = ancestry.run_mark.and_then(|mark| Some((mark, self.runs.get(mark)?)));
        let by_parent = parents_run.and_then(|mark| Some((mark, self.runs.get(mark)?)));
        if by_mark.or(by_parent).is_none_or(|(_, run)| !self.managed.has_capacity_for(run.uid)) {
            return;
        }
        if exec_lock::may_be_held(pid) || by_mark.is_none() && exec_lock::may_be_held(ancestry.parent) {
            return;
        }
        let process = procfs::process(pid)
            .filter(|process| process.has_live_thread() && process.start_ticks == ancestry.start_ticks);
        let run = process.as_ref().and_then(|process| {
            let by_mark = by_mark.filter(|(_, run)| run.uid == process.uids[0]);
            // Ancestry cannot be forged, so root's runs may contain the processes that they start as other users.
            let by_parent = || {
                by_parent.filter(|(_, run)| {
                    [0, process.uids[0]].contains(&run.uid) && self.is_parent(ancestry.parent, process, run)
                })
            };
            let (mark, run) = by_mark.or_else(by_parent)?;
            (!run.is_alone && process.start_ticks >= run.since_ticks).then_some(mark)
        });
        let is_managed = process.zip(run).is_some_and(|(process, run)| self.manage_descendant(&process, run));
        if let Some(entry) = self.proc_scanner.entries_by_pid.get_mut(&pid).filter(|_| !is_managed) {
            entry.ancestry = None;
        }
    }

    /// Returns whether PID `parent` is a managed process, or the supervisor of the run's job, that is still alive and
    /// is not younger than `child`. This guards against PID reuse.
    fn is_parent(&self, parent: u32, child: &Process, run: &Run) -> bool {
        let subreaper =
            run.attempt.as_ref().and_then(|attempt| attempt.subreaper).filter(|(pid, _)| *pid == parent);
        let start_ticks =
            subreaper.map(|(_, ticks)| ticks).or_else(|| Some(self.managed.get(parent)?.start_ticks));
        start_ticks.is_some_and(|ticks| ticks <= child.start_ticks && procfs::is_alive(parent, ticks))
    }

    /// Applies the confinement of `run` to a process. Wardens look it up along the chain of parents, which is broken
    /// once a process is orphaned.
    fn inherit_confinement(&self, process: &Process, run: RunMark) -> io::Result<()> {
        let Some(policy) = self.runs.confinement_policy(run) else { return Ok(()) };
        confined::save_policy(&self.supervisor.sockets_dir, process.pid, &policy)
    }

    pub(super) fn manage_descendant(&mut self, process: &Process, run: RunMark) -> bool {
        if let Err(error) = self.inherit_confinement(process, run) {
            tracing::debug!(%error, "process {} is not managed: cannot confine it", process.pid);
            return false;
        }
        self.families.add_deputy(process);
        self.proc_scanner.last_new_process_at = Some(Instant::now());
        self.managed.manage_descendant(process, run)
    }
}

/// How long a process counts as new: long enough to measure its load twice.
const NEW_PROCESS_AGE_MAX: Duration = Duration::from_millis(800);

/// Maximum number of ancestors of a process that are searched for a run.
const ANCESTORS_MAX: usize = 64;
