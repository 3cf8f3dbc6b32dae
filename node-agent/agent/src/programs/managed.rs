//! The managed processes of this node: those of [runs](super::runs), and those that were moved or pinned.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::time::Instant;

use machine::config::{self, ConfigError};
use machine::mark::RunMark;
use machine::procfs::{self, Process};
use machine::sys::clock;
use serde::{Deserialize, Serialize};

mod copies;
pub(crate) mod exec_lock;

/// The managed processes of a node. They are saved in the run directory, so that a restarted agent knows them.
#[derive(Debug)]
pub(crate) struct ManagedProcesses {
    state_file: PathBuf,
    processes: BTreeMap<u32, ManagedProcess>,
    count_by_user: HashMap<u32, usize>,
    poll_count: u32,
    is_unsaved: bool,
}

/// A limit that keeps a process from being managed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ManagementLimit {
    #[error("its user has reached the limit of {PROCESSES_PER_USER_MAX} managed processes")]
    ProcessesPerUser,
    #[error("the node has reached the limit of {PROCESSES_PER_NODE_MAX} managed processes")]
    ProcessesPerNode,
    #[error("its user has too many runs, including those that ended in the last few seconds")]
    RunsPerUser,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ManagedProcess {
    /// Start time, which distinguishes the process from a later one with the same PID.
    pub(crate) start_ticks: u64,
    pub(crate) uid: u32,
    /// Downtime of the last migration, in microseconds.
    pub(crate) last_pause_us: Option<u64>,
    /// Number of completed migrations.
    pub(crate) moves: u32,
    /// When a job's process last began to leave home, in clock ticks, or 0.
    #[serde(default)]
    pub(crate) departure_ticks: u64,
    /// Whether the process is pinned, that is, excluded from automatic migration.
    #[serde(default)]
    pub(crate) pinned: bool,
    /// When the process was pinned, in clock ticks. Children started after that are pinned with it.
    #[serde(default)]
    pub(crate) pinned_ticks: u64,
    #[serde(default)]
    pub(crate) run: Option<RunMark>,
    /// Memory that the process shared with others until a migration made it a private copy.
    #[serde(default)]
    pub(crate) copied_bytes: u64,
    /// The start of the stack of the program that has those copies.
    #[serde(default)]
    stack_with_copies: Option<u64>,
    /// Whether the process was found by scanning `/proc` for descendants of runs. A restarted agent would find it
    /// again, so it is not saved.
    #[serde(skip)]
    is_found_by_scan: bool,
    #[serde(skip)]
    reading: Option<ProcReading>,
}

/// The result of the last read of a process's `/proc` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProcReading {
    /// Contents of `/proc/PID/stat`. While they are unchanged, the process's other `/proc` files are not reread.
    stat: String,
    /// The CPU clock before `stat` was read. While it is unchanged, the process has not run.
    cpu_ns: Option<i64>,
    pub(crate) process: Process,
    pub(crate) read_at: Instant,
    /// Number of consecutive polls in which the process's `/proc` entry was unchanged.
    idle_polls: u32,
    /// Number of consecutive polls in which the process was running or runnable.
    pub(crate) busy_polls: u32,
    /// The latest time at which the process was known to be idle.
    pub(crate) last_idle_at: Option<Instant>,
}

impl ProcReading {
    /// Returns whether the process changed in the last poll.
    pub(crate) fn has_changed(&self) -> bool {
        self.idle_polls == 0
    }

    fn record_idle(&mut self, read_at: Instant) {
        self.idle_polls += 1;
        (self.read_at, self.last_idle_at) = (read_at, Some(read_at));
    }
}

impl ManagedProcesses {
    /// Loads the processes that a previous agent saved during this boot, dropping those that have exited.
    ///
    /// # Errors
    /// If the file exists but cannot be read or parsed.
    pub(crate) fn load(file: PathBuf) -> Result<ManagedProcesses, ConfigError> {
        let processes: BTreeMap<u32, ManagedProcess> = config::read_json(&file)?.unwrap_or_default();
        let count_by_user = HashMap::new();
        let mut managed =
            ManagedProcesses { state_file: file, processes, count_by_user, poll_count: 0, is_unsaved: false };
        managed.poll();
        Ok(managed)
    }

    /// Starts managing a process, or refreshes one that is already managed: `homing run` registers before it executes
    /// the program.
    pub(crate) fn manage(&mut self, process: &Process) {
        self.manage_in_run(process, None);
    }

    /// Like [`ManagedProcesses::manage`], and adds the process to `run` if one is given.
    pub(crate) fn manage_in_run(&mut self, process: &Process, run: Option<RunMark>) {
        if let Some(entry) = self.get_or_insert(process) {
            (entry.run, entry.is_found_by_scan) = (run.or(entry.run), false);
            if let Some(reading) = entry.reading.as_mut() {
                // The process may be about to exec, so poll it at the full rate even if it has been idle.
                reading.idle_polls = 0;
            }
            self.save();
        }
    }

    /// Manages the first process of a job even if its user has reached the limit on managed processes, because the
    /// job's limits are enforced only on managed ones. The job queue bounds their number.
    pub(crate) fn manage_job(&mut self, process: &Process, run: RunMark) {
        let entry = self.processes.entry(process.pid).or_default();
        if entry.start_ticks != process.start_ticks {
            *entry = ManagedProcess { start_ticks: process.start_ticks, ..ManagedProcess::default() };
        }
        self.manage_in_run(process, Some(run));
    }

    /// Manages a descendant of a run. Returns false if the limit on managed processes has been reached.
    pub(crate) fn manage_descendant(&mut self, process: &Process, run: RunMark) -> bool {
        let Some(entry) = self.get_or_insert(process) else { return false };
        entry.run = Some(run);
        entry.poll(process.pid, 0);
        true
    }

    fn get_or_insert(&mut self, process: &Process) -> Option<&mut ManagedProcess> {
        let (start_ticks, uid) = (process.start_ticks, process.uids[0]);
        if self.get(process.pid).is_none_or(|entry| entry.start_ticks != start_ticks) {
            if !self.has_capacity_for(uid) {
                return None;
            }
            *self.count_by_user.entry(uid).or_default() += 1;
            let entry = ManagedProcess { start_ticks, is_found_by_scan: true, ..ManagedProcess::default() };
            self.processes.insert(process.pid, entry);
        }
        let entry = self.processes.get_mut(&process.pid)?;
        entry.uid = uid;
        Some(entry)
    }

    /// Records the user of a process that is at home, since it may have changed its ID.
    pub(crate) fn refresh_user(&mut self, process: &Process) {
        if let Some(entry) = self.processes.get_mut(&process.pid).filter(|entry| entry.uid != process.uids[0])
        {
            entry.uid = process.uids[0];
            self.is_unsaved |= !entry.is_found_by_scan;
        }
    }

    /// Returns the last snapshot of a managed process, or a new one if it has not been polled yet.
    pub(crate) fn snapshot(&self, pid: u32) -> Option<Process> {
        let entry = self.get(pid)?;
        let start_ticks = entry.start_ticks;
        let read = || {
            exec_lock::known_process(pid, start_ticks).filter(|process| process.start_ticks == start_ticks)
        };
        entry.reading.as_ref().map(|reading| reading.process.clone()).or_else(read)
    }

    pub(crate) fn record_migration(&mut self, pid: u32, pause_us: u64) {
        if let Some(entry) = self.processes.get_mut(&pid) {
            entry.last_pause_us = Some(pause_us);
            entry.moves += 1;
            // Defer the save for scanned processes: workers migrate in bursts, and each save waits for the disk.
            match std::mem::take(&mut entry.is_found_by_scan) {
                true => self.is_unsaved = true,
                false => self.save(),
            }
        }
    }

    /// Counts an adoption as a migration. The process is too short-lived to be saved for that.
    pub(crate) fn count_adoption(&mut self, pid: u32) {
        self.processes.entry(pid).and_modify(|entry| entry.moves += 1);
    }

    pub(crate) fn pin(&mut self, pid: u32, pinned: bool) {
        if let Some(entry) = self.processes.get_mut(&pid).filter(|entry| entry.pinned != pinned) {
            (entry.pinned, entry.pinned_ticks, entry.is_found_by_scan) = (pinned, procfs::now_ticks(), false);
            self.save();
        }
    }

    /// Polls all managed processes and drops those that have exited.
    pub(crate) fn poll(&mut self) {
        self.poll_count = self.poll_count.wrapping_add(1);
        let mut parents = Vec::new();
        self.processes.retain(|pid, entry| {
            let is_alive = entry.poll(*pid, self.poll_count.wrapping_add(*pid));
            if !is_alive {
                self.is_unsaved |= !entry.is_found_by_scan;
                parents.extend(entry.reading.as_ref().map(|reading| reading.process.parent));
            }
            is_alive
        });
        // The CPU time of an exited child is added to its parent's counters, so reread the parent now.
        for pid in parents {
            if let Some(parent) = self.processes.get_mut(&pid).filter(|entry| entry.is_idle()) {
                parent.poll(pid, 0);
            }
        }
        self.count_by_user.clear();
        self.processes.values().for_each(|entry| *self.count_by_user.entry(entry.uid).or_default() += 1);
        if self.is_unsaved {
            self.save();
        }
    }

    #[must_use]
    pub(crate) fn last_reading(&self, pid: u32) -> Option<&ProcReading> {
        self.processes.get(&pid)?.reading.as_ref()
    }

    #[must_use]
    pub(crate) fn get(&self, pid: u32) -> Option<&ManagedProcess> {
        self.processes.get(&pid)
    }

    #[must_use]
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.processes.keys().copied().collect()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &ManagedProcess)> {
        self.processes.iter().map(|(pid, entry)| (*pid, entry))
    }

    /// Returns whether another process of this user can be managed.
    pub(crate) fn has_capacity_for(&self, uid: u32) -> bool {
        self.reached_limit(uid).is_none()
    }

    /// Returns the limit that keeps another process of this user from being managed, if any.
    pub(crate) fn reached_limit(&self, uid: u32) -> Option<ManagementLimit> {
        if self.count_by_user.get(&uid).is_some_and(|count| *count >= PROCESSES_PER_USER_MAX) {
            return Some(ManagementLimit::ProcessesPerUser);
        }
        (self.processes.len() >= PROCESSES_PER_NODE_MAX).then_some(ManagementLimit::ProcessesPerNode)
    }

    /// Iterates over the users for whom no further process can be managed.
    pub(crate) fn users_at_limit(&self) -> impl Iterator<Item = u32> {
        self.count_by_user.keys().copied().filter(|uid| !self.has_capacity_for(*uid))
    }

    fn save(&mut self) {
        self.is_unsaved = false;
        let saved: BTreeMap<u32, &ManagedProcess> =
            self.iter().filter(|(_, entry)| !entry.is_found_by_scan).collect();
        if let Err(error) = config::write_json(&self.state_file, &saved) {
            tracing::warn!(
                "cannot save the list of managed processes, so it will be lost on restart: {error}"
            );
        }
    }
}

impl ManagedProcess {
    fn is_idle(&self) -> bool {
        self.reading.as_ref().is_some_and(|reading| !reading.has_changed())
    }

    /// Rereads the process's `/proc` entry, and returns false if it has exited. Idle processes are read less often and
    /// less thoroughly, because there may be hundreds of them.
    fn poll(&mut self, pid: u32, poll_number: u32) -> bool {
        if let Some(reading) = self.reading.as_mut().filter(|reading| {
            reading.idle_polls >= IDLE_POLLS_BEFORE_BACKOFF
                && !poll_number.is_multiple_of(POLLS_PER_IDLE_READ)
        }) {
            reading.idle_polls += 1;
            return true;
        }
        let (cpu_ns, read_at) = (clock::cpu_time_ns(pid).ok(), Instant::now());
        if let Some(reading) = self.reading.as_mut().filter(|reading| {
            reading.idle_polls >= IDLE_POLLS_BEFORE_BACKOFF
                && cpu_ns.is_some()
                && reading.cpu_ns == cpu_ns
                && !poll_number.is_multiple_of(FULL_POLL_PERIOD)
        }) {
            reading.record_idle(read_at);
            return true;
        }
        if exec_lock::may_be_held(pid) {
            // The load meter does not read the counters of an idle process.
            if let Some(reading) = &mut self.reading {
                reading.busy_polls = 0;
                reading.record_idle(read_at);
            }
            return true;
        }
        let Some(stat) = procfs::stat(pid) else { return false };
        self.forget_copies_after_exec(&stat);
        // A runnable process that is waiting for a CPU is not idle.
        let mut unchanged =
            self.reading.as_mut().filter(|reading| reading.stat == stat && !procfs::shows_runnable(&stat));
        if let Some(reading) = unchanged.as_mut().filter(|_| !poll_number.is_multiple_of(FULL_POLL_PERIOD)) {
            reading.cpu_ns = cpu_ns;
            reading.record_idle(read_at);
            return true;
        }
        let process = procfs::process_from_stat(pid, &stat)
            .filter(|process| process.has_live_thread() && process.start_ticks == self.start_ticks);
        let Some(process) = process else { return false };
        let (idle_polls, last_idle_at) = match unchanged.filter(|reading| reading.process == process) {
            Some(reading) => (reading.idle_polls + 1, Some(read_at)),
            None => (0, self.reading.as_ref().and_then(|reading| reading.last_idle_at)),
        };
        let before = self.reading.as_ref().map_or(0, |reading| reading.busy_polls);
        let busy_polls = if procfs::shows_runnable(&stat) { before.saturating_add(1) } else { 0 };
        self.reading =
            Some(ProcReading { stat, cpu_ns, process, read_at, idle_polls, busy_polls, last_idle_at });
        true
    }
}

/// Number of idle polls after which a process is polled at a reduced rate.
const IDLE_POLLS_BEFORE_BACKOFF: u32 = 10;

/// A long-idle process is read only once in this many polls.
const POLLS_PER_IDLE_READ: u32 = 4;

/// A process is read in full once in this many polls: it can change its user ID in less than a clock tick, which `stat`
/// does not show.
const FULL_POLL_PERIOD: u32 = 32;

/// Maximum number of managed processes per node.
const PROCESSES_PER_NODE_MAX: usize = 16_384;

/// Maximum number of managed processes of one user per node.
pub(crate) const PROCESSES_PER_USER_MAX: usize = 1024;

#[cfg(test)]
mod tests;
