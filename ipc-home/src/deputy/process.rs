//! Home's record of each process of a family.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use ipc_messages::control::HomeSharedUsage;
use machine::pid::LocalPid;
use machine::sys::kcmp;
use migration::leave::unused::DeferredUnmaps;
use migration::process::reserved_region::ReservedRegion;
use migration::travel::image::{ProcessImage, SignalAction};
use migration::travel::pages::PAGE;

use super::calls::in_warden::WardenExecutor;
use super::home_shared::HomeSharedRanges;
use super::policy::Policy;
use super::ptrace::DeputyMemory;
use super::signals::actions::SignalActions;

/// Home's state for one process of the family.
#[derive(Debug)]
pub(crate) struct Process {
    pub(super) pid: LocalPid,
    pub(super) memory: DeputyMemory,
    pub(super) home_shared: HomeSharedRanges,
    pub(super) actions: SignalActions,
    /// The body is a `vfork` child that has not called exec yet, so it cannot come home.
    pub(super) is_vfork_child: bool,
    /// As such a child, it has made a call that does not [prepare its exec](syscalls::at_home::prepares_exec), or polls for a file.
    pub(super) has_taken_input: bool,
    /// How many more paths it may look up before that counts as a poll.
    lookups_left: u16,
    pub(super) in_warden: WardenExecutor,
}

impl Process {
    /// Creates the record of a process that has just become a deputy with this many threads.
    pub(super) fn adopt(image: &ProcessImage, threads: usize, unused: DeferredUnmaps) -> io::Result<Process> {
        let pid = image.pid.to_local_at_home();
        Ok(Process {
            pid,
            memory: DeputyMemory::open(pid, u32::try_from(threads).unwrap_or(u32::MAX), unused)?,
            home_shared: HomeSharedRanges::from_layout(pid, &image.layout)?,
            actions: SignalActions::new(&image.actions),
            is_vfork_child: false,
            has_taken_input: false,
            lookups_left: SPAWN_LOOKUPS_MAX,
            in_warden: WardenExecutor::default(),
        })
    }

    /// Creates the record of the child `pid`, which the thread with this slot has forked.
    pub(super) fn after_fork(&self, pid: LocalPid, slot: u32, is_vfork_child: bool) -> io::Result<Process> {
        Ok(Process {
            pid,
            memory: self.memory.after_fork(pid, slot)?,
            home_shared: self.home_shared.after_fork(pid),
            actions: self.actions.clone(),
            is_vfork_child,
            has_taken_input: false,
            lookups_left: SPAWN_LOOKUPS_MAX,
            in_warden: WardenExecutor::default(),
        })
    }

    /// Records the result of a call. posix_spawn(3) and its kin give up after a failed `open` or `chdir`.
    pub(super) fn note_result(&mut self, nr: u32, result: i64) {
        let is_preparation = matches!(nr.into(), libc::SYS_open | libc::SYS_openat | libc::SYS_chdir);
        if self.is_vfork_child
            && (is_preparation || matches!(nr.into(), libc::SYS_execve | libc::SYS_execveat))
        {
            self.has_taken_input |= self.lookups_left == 0;
            // The kernel's codes for a restart are lower than any errno.
            let has_failed = is_preparation && (-i64::from(libc::EHWPOISON)..0).contains(&result);
            self.lookups_left = if has_failed { 0 } else { self.lookups_left.saturating_sub(1) };
        }
    }

    /// Returns whether the process can return home to make a call itself.
    pub(super) fn can_come_home(&self, policy: &Policy) -> bool {
        !policy.is_confined() && !self.is_vfork_child
    }

    /// Drops the records of a range. Returns false if the range must not be unmapped.
    pub(super) fn prepare_unmap(&mut self, reserved_region: ReservedRegion, range: &Range<u64>) -> bool {
        // The kernel rounds the length up, but that cannot create an overlap because the reserved region is page-aligned.
        if range.is_empty() || reserved_region.overlaps(range.clone()) {
            return false;
        }
        self.memory.forget_restart_buffer_pages(range);
        self.forget_mappings(range);
        true
    }

    /// Forgets what the deputy has mapped in a range that it is about to unmap or replace.
    pub(super) fn forget_mappings(&mut self, range: &Range<u64>) {
        let pages = range.start..range.end.checked_next_multiple_of(PAGE).unwrap_or(u64::MAX);
        self.memory.forget_list_head_pages(&pages);
        self.home_shared.remove(pages);
    }
}

/// The processes of a family, by PID.
#[derive(Debug, Default)]
pub struct Processes(BTreeMap<LocalPid, Process>);

impl Processes {
    pub(super) fn insert(&mut self, process: Process) {
        self.0.insert(process.pid, process);
    }

    pub(super) fn remove(&mut self, pid: LocalPid) -> Option<Process> {
        self.0.remove(&pid)
    }

    pub(super) fn get(&self, pid: LocalPid) -> Option<&Process> {
        self.0.get(&pid)
    }

    pub(super) fn get_mut(&mut self, pid: LocalPid) -> Option<&mut Process> {
        self.0.get_mut(&pid)
    }

    pub(super) fn contains(&self, pid: LocalPid) -> bool {
        self.0.contains_key(&pid)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Process> {
        self.0.values()
    }

    pub(super) fn pids(&self) -> impl Iterator<Item = LocalPid> {
        self.0.keys().copied()
    }

    /// Returns whether a process exists and can return home to make a call itself.
    pub(super) fn can_come_home(&self, pid: LocalPid, policy: &Policy) -> bool {
        self.get(pid).is_some_and(|process| process.can_come_home(policy))
    }

    /// Returns the program's action for a signal.
    pub(super) fn signal_action(&self, pid: LocalPid, signal: i32) -> SignalAction {
        self.get(pid).map(|process| process.actions.get(signal)).unwrap_or_default()
    }

    /// Returns whether this process's program ignores SIGTRAP. The deputy's action in the kernel does not reflect that.
    #[must_use]
    pub fn ignores_sigtrap(&self, pid: LocalPid) -> bool {
        self.signal_action(pid, libc::SIGTRAP).is_ignored()
    }

    /// Returns whether the process has mapped any shared memory that stays at home.
    #[must_use]
    pub fn has_home_shared(&self, pid: LocalPid) -> bool {
        self.get(pid).is_some_and(|process| process.home_shared.overlaps(&(0..u64::MAX)))
    }

    /// Returns a row for each process and each object that is home-shared in it now, with the totals since the process
    /// became a deputy or mapped the object. Beyond a limit, rows are dropped, first those without accesses.
    #[must_use]
    pub fn remote_access_counts(&self) -> Vec<HomeSharedUsage> {
        let mut rows: Vec<_> =
            self.iter().flat_map(|process| process.home_shared.counts(process.pid)).collect();
        if rows.len() > COUNT_ROWS_MAX {
            rows.sort_by_key(|row| row.accesses == 0);
            rows.truncate(COUNT_ROWS_MAX);
        }
        rows
    }

    /// Returns whether a `vfork` child does more than prepare its exec, so that it can learn what other processes have done.
    #[must_use]
    pub fn has_vfork_child_with_input(&self) -> bool {
        self.iter().any(|process| process.is_vfork_child && process.has_taken_input)
    }

    pub(super) fn is_vfork_child(&self, pid: LocalPid) -> bool {
        self.get(pid).is_some_and(|process| process.is_vfork_child)
    }

    pub(super) fn shares_descriptors_or_cwd(&self, pid: LocalPid) -> bool {
        self.pids().any(|other| other != pid && kcmp::share_files_or_cwd(pid, other))
    }
}

/// Maximum number of rows that a warden reports to its agent.
const COUNT_ROWS_MAX: usize = 1024;

/// More than the redirections of a spawn and the directories in a `PATH`.
const SPAWN_LOOKUPS_MAX: u16 = 256;
