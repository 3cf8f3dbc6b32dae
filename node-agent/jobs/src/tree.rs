//! The process tree of an attempt: finds it, signals it and ends it.
//!
//! The job's parent is a subreaper, so the tree is everything below it, whatever its session or process group. A process
//! that has migrated is in the tree through its deputy. If the parent is dead, the tree is found by the run's mark.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

use machine::mark::Mark;
use machine::proc::{self, Process};
use migration::procfs;
use migration::sys::{Errno, pidfd};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::time::{Instant, sleep};

use crate::record::Started;

/// Returns the PIDs of an attempt's processes, parents before their children. Empty only if none is left.
#[must_use]
pub fn pids(started: &Started) -> Vec<u32> {
    if proc::boot_id() != started.boot_id {
        return Vec::new();
    }
    let subreaper = started.subreaper.filter(|(pid, start_ticks)| proc::lives(*pid, *start_ticks));
    match subreaper.map(|(pid, _)| pid) {
        // The file is missing without `CONFIG_PROC_CHILDREN`.
        Some(pid) if Path::new(&format!("/proc/{pid}/task/{pid}/children")).exists() => {
            with_descendants(procfs::children(pid), procfs::children)
        }
        subreaper => search(started, subreaper),
    }
}

/// Returns the living processes of an attempt.
#[must_use]
pub fn processes(started: &Started) -> Vec<Process> {
    pids(started).into_iter().filter_map(proc::process).filter(is_alive).collect()
}

/// Sends SIGTERM to the whole tree, SIGKILL after [`GRACE`], and returns when nothing is left.
pub async fn end(started: &Started) {
    signal(started, Signal::TERM);
    kill_after(started, GRACE).await;
}

/// Waits until nothing is left of the tree, and kills what is still there after `grace`.
pub async fn kill_after(started: &Started, grace: Duration) {
    let (kill_at, mut pause) = (Instant::now() + grace, POLL_MIN);
    while !pids(started).is_empty() {
        if Instant::now() >= kill_at {
            signal(started, Signal::KILL);
        }
        sleep(pause).await;
        pause = (pause * 2).min(POLL_MAX);
    }
}

/// Sends a signal once to each process of the tree, with the rights of root.
pub fn signal(started: &Started, signal: Signal) {
    if let Err(error) = signal_all(started, &processes(started), signal) {
        tracing::warn!(%error, "cannot signal all descendants of process {}", started.pid);
    }
}

/// Signals `all`, which must be the whole tree. The program's own group gets one `killpg`, which misses no process that is
/// being forked.
pub(crate) fn signal_all(started: &Started, all: &[Process], signal: Signal) -> Result<(), Errno> {
    let group = i32::try_from(started.pid).ok().and_then(Pid::from_raw);
    // The number can belong to an unrelated group once the program has been reaped.
    let is_ours =
        all.iter().any(|process| (process.pid, process.start_ticks) == (started.pid, started.start_ticks));
    let has_group = is_ours && group.is_some_and(|group| kill_process_group(group, signal).is_ok());
    let others = all.iter().filter(|process| !has_group || process.group != started.pid);
    others.map(|process| signal_one(process, signal)).fold(Ok(()), Result::and)
}

/// Signals exactly this process, never a later one with the same PID.
pub(crate) fn signal_one(process: &Process, signal: Signal) -> Result<(), Errno> {
    let sent = pidfd::open(process.pid).and_then(|target| {
        let is_same = proc::process(process.pid).is_some_and(|now| now.start_ticks == process.start_ticks);
        if is_same { pidfd::send_signal(target.as_fd(), signal.as_raw()) } else { Ok(()) }
    });
    match sent {
        Err(Errno(libc::ESRCH)) => Ok(()),
        sent => sent,
    }
}

/// A process whose first thread has exited looks like a zombie while its other threads run.
fn is_alive(process: &Process) -> bool {
    !process.zombie || process.threads > 1
}

fn with_descendants(mut pids: Vec<u32>, children: impl Fn(u32) -> Vec<u32>) -> Vec<u32> {
    let mut known: HashSet<u32> = pids.iter().copied().collect();
    let mut next = 0;
    while let Some(&pid) = pids.get(next) {
        pids.extend(children(pid).into_iter().filter(|child| known.insert(*child)));
        next += 1;
    }
    pids
}

/// Finds the tree among all processes of the node.
fn search(started: &Started, subreaper: Option<u32>) -> Vec<u32> {
    let all: Vec<Process> = proc::processes().into_iter().filter(is_alive).collect();
    let runs =
        all.iter().any(|process| (process.pid, process.start_ticks) == (started.pid, started.start_ticks));
    let belongs = |process: &&Process| {
        runs && (process.pid == started.pid || process.group == started.pid)
            || subreaper == Some(process.parent)
            || started.owner == Some(process.uids[0]) && Mark::of(process.pid) == Some(started.mark())
    };
    let first: BTreeSet<(u64, u32)> =
        all.iter().filter(belongs).map(|process| (process.start_ticks, process.pid)).collect();
    let mut children: HashMap<u32, Vec<u32>> = HashMap::new();
    all.iter().for_each(|process| children.entry(process.parent).or_default().push(process.pid));
    let first = first.into_iter().map(|(_, pid)| pid).collect();
    with_descendants(first, |pid| children.get(&pid).cloned().unwrap_or_default())
}

/// Time between SIGTERM and SIGKILL.
pub const GRACE: Duration = Duration::from_secs(10);

const POLL_MIN: Duration = Duration::from_millis(5);

const POLL_MAX: Duration = Duration::from_millis(200);
