//! Inspects the processes of lab nodes through the host's `/proc`. All PIDs are host PIDs unless stated otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::iter::Sum;
use std::ops::Add;
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use machine::procfs;
use rustix::process::{Pid, Signal, kill_process};

use super::LabError;

/// Resource usage of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// Resident memory in KiB.
    pub resident_kib: u64,
    /// CPU time of all threads.
    pub own: Ticks,
    /// CPU time of the process's reaped children and their reaped descendants.
    pub reaped: Ticks,
}

/// CPU time in clock ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ticks {
    /// Time in user mode.
    pub user: u64,
    /// Time in the kernel.
    pub system: u64,
}

impl Ticks {
    /// Returns the sum of user and system time.
    #[must_use]
    pub fn total(self) -> u64 {
        self.user + self.system
    }

    /// Returns the increase since `before`, saturating at zero if a counted process has disappeared.
    #[must_use]
    pub fn since(self, before: Ticks) -> Ticks {
        Ticks {
            user: self.user.saturating_sub(before.user),
            system: self.system.saturating_sub(before.system),
        }
    }
}

impl Add for Ticks {
    type Output = Ticks;

    fn add(self, other: Ticks) -> Ticks {
        Ticks { user: self.user + other.user, system: self.system + other.system }
    }
}

impl Sum for Ticks {
    fn sum<I: Iterator<Item = Ticks>>(all: I) -> Ticks {
        all.fold(Ticks::default(), Add::add)
    }
}

/// Reads the resource usage of a process by its host PID.
///
/// # Errors
/// Returns [`LabError::Process`] if the process no longer exists.
pub fn usage(pid: u32) -> Result<Usage, LabError> {
    let failed = |source| LabError::Process { pid, source };
    let stat = Stat::read(pid).map_err(failed)?;
    let ticks = |field| {
        let ticks = stat.field(field).and_then(|ticks| ticks.parse().ok());
        ticks.ok_or_else(|| failed(io::ErrorKind::InvalidData.into()))
    };
    let own = Ticks { user: ticks(USER_TICKS)?, system: ticks(SYSTEM_TICKS)? };
    let reaped = Ticks { user: ticks(REAPED_USER_TICKS)?, system: ticks(REAPED_SYSTEM_TICKS)? };
    let resident_kib = status_field(pid, "VmRSS:").map_err(failed)?;
    // A zombie has no memory, and so no `VmRSS` line.
    let resident_kib = resident_kib.first().and_then(|kib| kib.parse().ok()).unwrap_or(0);
    Ok(Usage { resident_kib, own, reaped })
}

/// Returns the CPU time of process `leader` and all its descendants.
pub(super) fn descendants_ticks(leader: u32) -> Ticks {
    let mut family = vec![leader];
    let mut next = 0;
    while let Some(&parent) = family.get(next) {
        family.extend(procfs::children(parent));
        next += 1;
    }
    family.into_iter().filter_map(|pid| usage(pid).ok()).map(|usage| usage.own + usage.reaped).sum()
}

/// Returns the CPU time of all processes that have ever run in the PID namespace of process `body`.
///
/// Exited orphans are included, because the namespace's PID 1 reaps them.
pub(super) fn namespace_ticks(body: u32) -> Ticks {
    let Ok(namespace) = pid_namespace(body) else { return Ticks::default() };
    let members = processes_in(|other| other == namespace).into_iter();
    members.filter_map(|pid| usage(pid).ok()).map(|usage| usage.own + usage.reaped).sum()
}

/// Returns the child of process `parent` that runs a program of this name.
pub(super) fn child(parent: u32, program: &str) -> Option<u32> {
    let runs_program = |pid: &u32| Stat::read(*pid).is_ok_and(|stat| stat.program() == Some(program));
    procfs::children(parent).into_iter().find(runs_program)
}

/// Returns whether a process has exited, even if it has not been reaped yet.
pub(super) fn has_exited(pid: u32) -> bool {
    Stat::read(pid).map_or(true, |stat| stat.field(STATE) == Some("Z"))
}

/// Returns the host PID of the process that is `pid` in the PID namespace of process `init`.
pub(super) fn outer_pid(init: u32, pid: u32) -> Option<u32> {
    let namespace = pid_namespace(init).ok()?;
    let inner_pid_text = pid.to_string();
    let mut members = processes_in(|other| other == namespace).into_iter();
    members.find(|&candidate| namespace_pids(candidate).last() == Some(&inner_pid_text))
}

/// Returns the PID of process `pid` in its innermost PID namespace.
pub(super) fn inner_pid(pid: u32) -> Option<u32> {
    namespace_pids(pid).last()?.parse().ok()
}

/// Returns the processes in the PID namespace of process `init` and in all namespaces nested below it.
pub(super) fn processes_under(init: u32) -> Result<Vec<u32>, LabError> {
    let init_namespace = pid_namespace(init).map_err(|source| LabError::Process { pid: init, source })?;
    // The node's own `/proc` shows exactly its processes and those of nested namespaces.
    let visible = PathBuf::from(format!("/proc/{init}/root/proc"));
    let mut namespaces: BTreeSet<PathBuf> = list_namespaces(&visible).into_values().collect();
    namespaces.insert(init_namespace);
    Ok(processes_in(|namespace| namespaces.contains(namespace)))
}

/// Returns the processes in PID namespaces nested below that of `init`. Excludes each namespace's PID 1 and the body of
/// the agent's trial migration, which on a busy machine may appear long after the agent has started.
pub(super) fn inner_processes(init: u32) -> Result<Vec<u32>, LabError> {
    let init_namespace = pid_namespace(init).map_err(|source| LabError::Process { pid: init, source })?;
    let is_inner = |&pid: &u32| {
        // A process that is reaped meanwhile has no ancestors, so the last check must fail for it.
        pid_namespace(pid).is_ok_and(|namespace| namespace != init_namespace)
            && !belongs_to_trial(pid)
            && inner_pid(pid).is_some_and(|number| number != 1)
    };
    Ok(processes_under(init)?.into_iter().filter(is_inner).collect())
}

fn belongs_to_trial(pid: u32) -> bool {
    let mut ancestors = std::iter::successors(Some(pid), |pid| Stat::read(*pid).ok()?.parent());
    ancestors.any(|pid| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split('\0').nth(1) == Some(agent::self_test::SELF_TEST_VERB)
    })
}

/// Returns whether a process is stopped by SIGSTOP.
#[must_use]
pub fn is_suspended(pid: u32) -> bool {
    Stat::read(pid).is_ok_and(|stat| stat.field(STATE) == Some("T"))
}

/// Sends SIGKILL to a host PID, if the process still exists.
pub fn kill(pid: u32) {
    signal(pid, Signal::KILL);
}

/// Sends SIGSTOP to a host PID, if the process still exists; [`resume`] continues it.
pub fn suspend(pid: u32) {
    signal(pid, Signal::STOP);
}

/// Sends SIGCONT to a host PID, if the process still exists.
pub fn resume(pid: u32) {
    signal(pid, Signal::CONT);
}

fn signal(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        // The process may have exited in the meantime.
        let _ = kill_process(pid, signal);
    }
}

/// Returns the target of the process's `/proc/PID/ns/pid` link, which identifies its PID namespace.
pub(super) fn pid_namespace(pid: u32) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/{pid}/ns/pid"))
}

/// Returns the host PIDs of the processes in the chosen PID namespaces.
pub(super) fn processes_in(is_chosen: impl Fn(&Path) -> bool) -> Vec<u32> {
    let all = list_namespaces(Path::new("/proc")).into_iter();
    all.filter(|(_, namespace)| is_chosen(namespace)).map(|((pid, _), _)| pid).collect()
}

/// The PID namespace of each process in one `/proc`, by its PID and its inode number there. A reused PID gets another one.
type Namespaces = BTreeMap<(u32, u64), PathBuf>;

fn list_namespaces(proc: &Path) -> Namespaces {
    // Tests poll this, and most processes stay.
    static KNOWN: Mutex<BTreeMap<PathBuf, Namespaces>> = Mutex::new(BTreeMap::new());
    let mut all = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    let known = all.entry(proc.to_owned()).or_default();
    let with_namespace = |entry: fs::DirEntry| {
        let key = (entry.file_name().to_str()?.parse().ok()?, entry.ino());
        Some((key, known.remove(&key).or_else(|| fs::read_link(entry.path().join("ns/pid")).ok())?))
    };
    *known = fs::read_dir(proc).into_iter().flatten().flatten().filter_map(with_namespace).collect();
    known.clone()
}

/// Returns the PIDs of all processes that are visible on the host.
pub(super) fn all_processes() -> Vec<u32> {
    list_pids(Path::new("/proc"))
}

fn list_pids(proc: &Path) -> Vec<u32> {
    let entries = fs::read_dir(proc).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// The contents of `/proc/PID/stat`.
struct Stat(String);

impl Stat {
    fn read(pid: u32) -> io::Result<Stat> {
        fs::read_to_string(format!("/proc/{pid}/stat")).map(Stat)
    }

    /// Returns a field by its number in proc(5), which must be at least [`STATE`].
    fn field(&self, number: usize) -> Option<&str> {
        // The command name may contain spaces and parentheses, so split after the last `)`.
        self.0.rsplit_once(')')?.1.split_whitespace().nth(number - STATE)
    }

    fn parent(&self) -> Option<u32> {
        self.field(PARENT)?.parse().ok()
    }

    fn program(&self) -> Option<&str> {
        Some(self.0.rsplit_once(')')?.0.split_once('(')?.1)
    }
}

/// Returns the PIDs of a process in each of its namespaces, from the host's inwards.
fn namespace_pids(pid: u32) -> Vec<String> {
    status_field(pid, "NSpid:").unwrap_or_default()
}

fn status_field(pid: u32, name: &str) -> io::Result<Vec<String>> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    Ok(line.unwrap_or_default().split_whitespace().map(str::to_owned).collect())
}

const STATE: usize = 3;
const PARENT: usize = 4;
const USER_TICKS: usize = 14;
const SYSTEM_TICKS: usize = 15;
const REAPED_USER_TICKS: usize = 16;
const REAPED_SYSTEM_TICKS: usize = 17;
