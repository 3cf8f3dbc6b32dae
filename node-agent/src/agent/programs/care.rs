//! The managed processes of this node: those of [runs](super::runs), and those that were moved or pinned.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::time::Instant;

use machine::config::{self, ConfigError};
use machine::mark::Mark;
use machine::proc::{self, Process};
use serde::{Deserialize, Serialize};

/// The managed processes of a node. They are saved in the run directory, so that a restarted agent knows them.
#[derive(Debug)]
pub(in crate::agent) struct Care {
    file: PathBuf,
    processes: BTreeMap<u32, Cared>,
    /// Number of processes by user.
    counts: HashMap<u32, usize>,
    looks: u32,
    is_unsaved: bool,
}

/// A limit that keeps a process from being managed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::agent) enum Limit {
    #[error("its user has reached the limit of {PER_USER_MAX} managed processes")]
    User,
    #[error("the node has reached the limit of {CARED_MAX} managed processes")]
    Node,
    #[error("its user has too many runs, including those that ended in the last few seconds")]
    Runs,
}

/// One managed process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::agent) struct Cared {
    /// Start time, which distinguishes the process from a later one with the same PID.
    pub(in crate::agent) start_ticks: u64,
    /// User ID of the owner.
    pub(in crate::agent) uid: u32,
    /// Full command line. It is never saved, because arguments can contain secrets.
    #[serde(skip)]
    pub(in crate::agent) command_line: String,
    /// Downtime of the last migration, in microseconds.
    pub(in crate::agent) last_pause_us: Option<u64>,
    /// Number of completed migrations.
    pub(in crate::agent) moves: u32,
    /// Whether the process is pinned, that is, excluded from automatic migration.
    #[serde(default)]
    pub(in crate::agent) pinned: bool,
    /// When the process was pinned, in clock ticks. Children started after that are pinned with it.
    #[serde(default)]
    pub(in crate::agent) pinned_ticks: u64,
    #[serde(default)]
    pub(in crate::agent) run: Option<Mark>,
    /// Memory that the process shared with others until a migration made it a private copy.
    #[serde(default)]
    pub(in crate::agent) copied_bytes: u64,
    /// Whether the process was found by a scan. The next agent would find it again, so it is not saved.
    #[serde(skip)]
    is_transient: bool,
    #[serde(skip)]
    seen: Option<Reading>,
}

/// The result of the last read of a process's `/proc` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::agent) struct Reading {
    /// Contents of `/proc/PID/stat`. While they are unchanged, the rest is assumed to be unchanged too.
    stat: String,
    pub(in crate::agent) process: Process,
    pub(in crate::agent) read_at: Instant,
    /// Number of polls since the process last changed.
    rests: u32,
    /// Number of consecutive polls in which the process was running or runnable.
    pub(in crate::agent) busy_looks: u32,
    /// The latest time at which the process was known to be idle.
    pub(in crate::agent) rested_until: Option<Instant>,
}

impl Reading {
    /// Returns whether the process changed in the last poll.
    pub(in crate::agent) fn is_news(&self) -> bool {
        self.rests == 0
    }
}

impl Care {
    /// Loads the processes that a previous agent saved during this boot, dropping those that have exited.
    ///
    /// # Errors
    /// If the file exists but cannot be read or parsed.
    pub(in crate::agent) fn load(file: PathBuf) -> Result<Care, ConfigError> {
        let processes: BTreeMap<u32, Cared> = config::read_json(&file)?.unwrap_or_default();
        let mut care = Care { file, processes, counts: HashMap::new(), looks: 0, is_unsaved: false };
        care.look();
        for (pid, known) in &mut care.processes {
            known.command_line =
                proc::process(*pid).map_or_else(String::new, |process| proc::command_line(&process));
        }
        Ok(care)
    }

    /// Starts managing a process, or refreshes one that is already managed: `homing run` registers before it executes
    /// the program.
    pub(in crate::agent) fn take(&mut self, process: &Process) {
        self.take_into(process, None);
    }

    /// Like [`ManagedProcesses::manage`], and adds the process to `run` if one is given.
    pub(in crate::agent) fn take_into(&mut self, process: &Process, run: Option<Mark>) {
        if let Some(known) = self.entry(process) {
            (known.run, known.is_transient) = (run.or(known.run), false);
            if let Some(seen) = known.seen.as_mut() {
                // The process may be about to exec, so poll it at the full rate even if it has been idle.
                seen.rests = 0;
            }
            self.save();
        }
    }

    /// Manages the first process of a job even if its user is at the limit, since the job's own limits depend on it. The
    /// queue bounds their number.
    pub(in crate::agent) fn take_job(&mut self, process: &Process, run: Mark) {
        let known = self.processes.entry(process.pid).or_default();
        if known.start_ticks != process.start_ticks {
            *known = Cared { start_ticks: process.start_ticks, ..Cared::default() };
        }
        self.take_into(process, Some(run));
    }

    /// Manages a descendant of a run. Returns false if the limit on managed processes has been reached.
    pub(in crate::agent) fn take_descendant(&mut self, process: &Process, run: Mark) -> bool {
        let Some(known) = self.entry(process) else { return false };
        known.run = Some(run);
        known.look(process.pid, 0);
        true
    }

    fn entry(&mut self, process: &Process) -> Option<&mut Cared> {
        let (start_ticks, uid) = (process.start_ticks, process.uids[0]);
        if self.get(process.pid).is_none_or(|known| known.start_ticks != start_ticks) {
            if !self.has_room_for(uid) {
                return None;
            }
            *self.counts.entry(uid).or_default() += 1;
            self.processes.insert(process.pid, Cared { start_ticks, is_transient: true, ..Cared::default() });
        }
        let known = self.processes.get_mut(&process.pid)?;
        (known.uid, known.command_line) = (uid, proc::command_line(process));
        Some(known)
    }

    /// Rereads the command line of a process that is at home, since it may have executed another program.
    pub(in crate::agent) fn refresh(&mut self, process: &Process) {
        let Some(known) = self.processes.get_mut(&process.pid) else { return };
        let command_line = proc::command_line(process);
        if known.command_line != command_line || known.uid != process.uids[0] {
            (known.command_line, known.uid) = (command_line, process.uids[0]);
            self.is_unsaved |= !known.is_transient;
        }
    }

    /// Records a completed migration.
    pub(in crate::agent) fn moved(&mut self, pid: u32, pause_us: u64) {
        if let Some(known) = self.processes.get_mut(&pid) {
            known.last_pause_us = Some(pause_us);
            known.moves += 1;
            // Defer the save for scanned processes: workers migrate in bursts, and each save waits for the disk.
            match std::mem::take(&mut known.is_transient) {
                true => self.is_unsaved = true,
                false => self.save(),
            }
        }
    }

    /// Records how much memory a process shared with others when it left home.
    pub(in crate::agent) fn note_copied(&mut self, pid: u32, bytes: u64) {
        if let Some(known) = self.processes.get_mut(&pid).filter(|known| known.copied_bytes < bytes) {
            (known.copied_bytes, known.is_transient, self.is_unsaved) = (bytes, false, true);
        }
    }

    /// Pins or unpins a process.
    pub(in crate::agent) fn pin(&mut self, pid: u32, pinned: bool) {
        if let Some(known) = self.processes.get_mut(&pid).filter(|known| known.pinned != pinned) {
            (known.pinned, known.pinned_ticks, known.is_transient) = (pinned, proc::now_ticks(), false);
            self.save();
        }
    }

    /// Polls all managed processes and drops those that have exited.
    pub(in crate::agent) fn look(&mut self) {
        self.looks = self.looks.wrapping_add(1);
        let mut parents = Vec::new();
        self.processes.retain(|pid, known| {
            let lives = known.look(*pid, self.looks.wrapping_add(*pid));
            if !lives {
                self.is_unsaved |= !known.is_transient;
                parents.extend(known.seen.as_ref().map(|seen| seen.process.parent));
            }
            lives
        });
        // The CPU time of an exited child is added to its parent's counters, so reread the parent now.
        for pid in parents {
            if let Some(parent) = self.processes.get_mut(&pid).filter(|known| known.is_at_rest()) {
                parent.look(pid, 0);
            }
        }
        self.counts.clear();
        self.processes.values().for_each(|known| *self.counts.entry(known.uid).or_default() += 1);
        if self.is_unsaved {
            self.save();
        }
    }

    /// Returns the last reading of a process.
    #[must_use]
    pub(in crate::agent) fn seen(&self, pid: u32) -> Option<&Reading> {
        self.processes.get(&pid)?.seen.as_ref()
    }

    /// Returns the managed process with this PID.
    #[must_use]
    pub(in crate::agent) fn get(&self, pid: u32) -> Option<&Cared> {
        self.processes.get(&pid)
    }

    /// Returns the PIDs of all managed processes.
    #[must_use]
    pub(in crate::agent) fn pids(&self) -> Vec<u32> {
        self.processes.keys().copied().collect()
    }

    /// Iterates over all managed processes.
    pub(in crate::agent) fn iter(&self) -> impl Iterator<Item = (u32, &Cared)> {
        self.processes.iter().map(|(pid, known)| (*pid, known))
    }

    /// Returns whether another process of this user can be managed.
    pub(in crate::agent) fn has_room_for(&self, uid: u32) -> bool {
        self.reached_limit(uid).is_none()
    }

    /// Returns the limit that keeps another process of this user from being managed, if any.
    pub(in crate::agent) fn reached_limit(&self, uid: u32) -> Option<Limit> {
        if self.counts.get(&uid).is_some_and(|count| *count >= PER_USER_MAX) {
            return Some(Limit::User);
        }
        (self.processes.len() >= CARED_MAX).then_some(Limit::Node)
    }

    /// Iterates over the users for whom no further process can be managed.
    pub(in crate::agent) fn full_users(&self) -> impl Iterator<Item = u32> {
        self.counts.keys().copied().filter(|uid| !self.has_room_for(*uid))
    }

    fn save(&mut self) {
        self.is_unsaved = false;
        let saved: BTreeMap<u32, &Cared> = self.iter().filter(|(_, known)| !known.is_transient).collect();
        if let Err(error) = config::write_json(&self.file, &saved) {
            tracing::warn!("cannot save the list of managed processes, so it will be lost on restart: {error}");
        }
    }
}

impl Cared {
    fn is_at_rest(&self) -> bool {
        self.seen.as_ref().is_some_and(|seen| !seen.is_news())
    }

    /// Updates the reading of the process, and returns false if it has exited. Idle processes are read less often and
    /// less thoroughly, because there may be hundreds of them.
    fn look(&mut self, pid: u32, turn: u32) -> bool {
        if let Some(seen) =
            self.seen.as_mut().filter(|seen| seen.rests >= LONG_REST && !turn.is_multiple_of(LOOKS_AT_REST))
        {
            seen.rests += 1;
            return true;
        }
        let Some(stat) = proc::stat(pid) else { return false };
        let read_at = Instant::now();
        // A runnable process that is waiting for a CPU is not idle.
        let mut rested = self.seen.as_mut().filter(|seen| seen.stat == stat && !wants_to_run(&stat));
        if let Some(seen) = rested.as_mut().filter(|_| !turn.is_multiple_of(LOOKS_IN_FULL)) {
            (seen.rests, seen.read_at, seen.rested_until) = (seen.rests + 1, read_at, Some(read_at));
            return true;
        }
        let process = proc::process_of(pid, &stat)
            .filter(|process| !process.zombie && process.start_ticks == self.start_ticks);
        let Some(process) = process else { return false };
        let (rests, rested_until) = match rested.filter(|seen| seen.process == process) {
            Some(seen) => (seen.rests + 1, Some(read_at)),
            None => (0, self.seen.as_ref().and_then(|seen| seen.rested_until)),
        };
        if self.seen.as_ref().is_some_and(|seen| seen.process.comm != process.comm) {
            // The process has executed another program, possibly while away, where `refresh` is not called.
            self.command_line = proc::command_line(&process);
        }
        let before = self.seen.as_ref().map_or(0, |seen| seen.busy_looks);
        let busy_looks = if wants_to_run(&stat) { before.saturating_add(1) } else { 0 };
        self.seen = Some(Reading { stat, process, read_at, rests, busy_looks, rested_until });
        true
    }
}

fn wants_to_run(stat: &str) -> bool {
    stat.rsplit(") ").next().is_some_and(|fields| fields.starts_with('R'))
}

/// Number of idle polls after which a process is polled at a reduced rate.
const LONG_REST: u32 = 10;

/// A long-idle process is read only once in this many polls.
const LOOKS_AT_REST: u32 = 4;

/// A process is read in full once in this many polls: it can change its user ID in less than a clock tick, which `stat`
/// does not show.
const LOOKS_IN_FULL: u32 = 32;

/// Maximum number of managed processes per node.
const CARED_MAX: usize = 16_384;

/// Maximum number of managed processes of one user per node.
pub(in crate::agent) const PER_USER_MAX: usize = 1024;

#[cfg(test)]
mod tests;
