//! Finds, signals and terminates the process tree of an attempt.
//!
//! The job's parent is a subreaper, so the tree is everything below it, whatever its session or process group. A
//! process that has migrated is in the tree through its deputy. If the parent is dead, the tree is found by the run's
//! mark.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::CStr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use checkpoint::keeper::{COMMAND_NAME, CONTINUE_ONLY_COMMAND, KEEPER_NAME};
use machine::mark::RunMark;
use machine::procfs::{self, Process};
use machine::sys::Errno;
use machine::user_process::{PinnedProcess, signal_group_as};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::record::StartedProcess;

/// Returns whether any process of an attempt exists, or has yet to be reaped by its parent.
#[must_use]
pub fn has_processes(started: &StartedProcess) -> bool {
    !tree_pids(started, Instant::now()).is_empty()
}

/// Returns the live processes of an attempt, parents first, from a scan no older than `since`.
///
/// This reads a file for each thread of the tree, or for every process of the node, so the agent calls it on a blocking
/// thread.
#[must_use]
pub fn task_processes(started: &StartedProcess, since: Instant) -> Vec<Process> {
    tree_pids(started, since)
        .into_iter()
        .filter_map(procfs::process)
        .filter(Process::has_live_thread)
        .collect()
}

/// Sends SIGTERM and SIGCONT to the whole tree, and SIGKILL after [`SIGTERM_GRACE_PERIOD`]. Returns when no process is left.
pub async fn terminate(started: &StartedProcess) {
    ask_to_terminate(started).await;
    kill_after(started, SIGTERM_GRACE_PERIOD).await;
}

/// Sends SIGTERM and SIGCONT to the whole tree.
pub(crate) async fn ask_to_terminate(started: &StartedProcess) {
    signal_as_root(started, Signal::TERM).await;
    // A stopped process cannot run its handler.
    signal_as_root(started, Signal::CONT).await;
}

/// Waits until all processes of an attempt have exited, and kills any that remain after `grace`.
pub async fn kill_after(started: &StartedProcess, grace: Duration) {
    let (kill_at, mut pause) = (Instant::now() + grace, EXIT_POLL_INTERVAL_MIN);
    while run_blocking(started, has_processes).await {
        if Instant::now() >= kill_at {
            signal_as_root(started, Signal::KILL).await;
        }
        sleep(pause).await;
        pause = (pause * 2).min(EXIT_POLL_INTERVAL_MAX);
    }
}

/// Sends a signal once to each process of an attempt, with root's permissions.
pub async fn signal_as_root(started: &StartedProcess, signal: Signal) {
    let send = move |started: &StartedProcess| {
        if let Err(error) = signal_tree(started, &task_processes(started, Instant::now()), signal, 0) {
            tracing::warn!(%error, "cannot signal all descendants of process {}", started.pid);
        }
    };
    run_blocking(started, send).await;
}

/// Signals `all` processes of the attempt with the permissions of `sender_uid`, who is root or the owner.
///
/// Process groups are signalled with `killpg`, which misses no process that is being forked. That is always done as the
/// owner, because a group may have got other members since the scan.
pub(crate) fn signal_tree(
    started: &StartedProcess,
    all: &[Process],
    signal: Signal,
    sender_uid: u32,
) -> Result<(), Errno> {
    let owner = started.owner.unwrap_or(sender_uid);
    let is_running = all.iter().any(|process| started.is_same_process(process));
    let subreaper = live_subreaper(started);
    // Below the parent, every group but its own is in a session that the job has created. A process that was found by
    // its mark can be in any group.
    let is_job_group =
        |group: &u32| subreaper.map_or(is_running && *group == started.pid, |parent| *group != parent);
    let (all, forwarders) = split_off_forwarders(all.iter().collect(), signal);
    continue_forwarders(&forwarders, signal, sender_uid);
    let mut groups: HashSet<u32> = all.iter().map(|process| process.pgid).filter(is_job_group).collect();
    groups.retain(|group| forwarders.iter().all(|forwarder| forwarder.pgid != *group));
    groups.retain(|group| {
        let group = i32::try_from(*group).ok().and_then(Pid::from_raw).filter(|group| !group.is_init());
        group.is_some_and(|group| signal_group_as(owner, group, signal).is_ok())
    });
    let others = all.iter().filter(|process| !groups.contains(&process.pgid) || !may_signal(owner, process));
    others.map(|process| signal_process_as(sender_uid, process, signal)).fold(Ok(()), Result::and)
}

/// Splits the targets of a signal into those that must get it, and the `homing restore` commands that would pass it on to
/// one of them a second time. A process that takes one of these names only misses signals that it could ignore.
pub(crate) fn split_off_forwarders(targets: Vec<&Process>, signal: Signal) -> (Vec<&Process>, Vec<&Process>) {
    let is_named = |process: &Process, name: &CStr| process.comm.as_bytes() == name.to_bytes();
    let is_passed_on = ![Signal::KILL, Signal::STOP].contains(&signal)
        && targets.iter().any(|process| is_named(process, KEEPER_NAME));
    targets.into_iter().partition(|process| !is_passed_on || !is_named(process, COMMAND_NAME))
}

/// Sends SIGCONT, if that is the signal, in a form that the commands do not pass on. They may be stopped too.
pub(crate) fn continue_forwarders(forwarders: &[&Process], signal: Signal, sender_uid: u32) {
    for forwarder in forwarders.iter().filter(|_| signal == Signal::CONT) {
        // It may have exited, or be another user's.
        if let Ok(command) = PinnedProcess::open_recorded(forwarder.pid, forwarder.start_ticks) {
            let _ = command.queue_signal_as(sender_uid, signal.as_raw(), CONTINUE_ONLY_COMMAND);
        }
    }
}

/// Returns whether the user `uid` may signal a process: as its user, or as the creator of its user namespace.
pub(crate) fn may_signal(uid: u32, process: &Process) -> bool {
    let [real, _, saved] = process.uids;
    [0, real, saved].contains(&uid)
        || PinnedProcess::open_recorded(process.pid, process.start_ticks)
            .is_ok_and(|target| target.signal_as(uid, 0).is_ok())
}

/// Signals exactly this process with the permissions of the user `uid`, and never a later one with the same PID.
///
/// # Errors
/// Fails if the kernel refuses. A process that has exited is no error.
pub fn signal_process_as(uid: u32, process: &Process, signal: Signal) -> Result<(), Errno> {
    let sent = match PinnedProcess::open_recorded(process.pid, process.start_ticks) {
        Ok(target) => target.signal_as(uid, signal.as_raw()),
        Err(error) => Err(Errno(error.raw_os_error().unwrap_or(libc::ESRCH))),
    };
    match sent {
        Err(Errno(libc::ESRCH | libc::ENOENT)) => Ok(()),
        sent => sent,
    }
}

/// Signals the job's parent, if it is alive.
pub(crate) fn signal_parent(started: &StartedProcess, signal: Signal) -> Result<(), Errno> {
    let is_parent = |process: &Process| started.subreaper == Some((process.pid, process.start_ticks));
    let parent = started.subreaper.and_then(|(pid, _)| procfs::process(pid)).filter(is_parent);
    parent
        .filter(|_| procfs::boot_id() == started.boot_id)
        .map_or(Ok(()), |parent| signal_process_as(0, &parent, signal))
}

fn with_descendants(mut pids: Vec<u32>, children: impl Fn(u32) -> Vec<u32>) -> Vec<u32> {
    let mut visited: HashSet<u32> = pids.iter().copied().collect();
    let mut next = 0;
    while let Some(&pid) = pids.get(next) {
        pids.extend(children(pid).into_iter().filter(|child| visited.insert(*child)));
        next += 1;
    }
    pids
}

async fn run_blocking<T: Default + Send + 'static>(
    started: &StartedProcess,
    work: impl FnOnce(&StartedProcess) -> T + Send + 'static,
) -> T {
    let started = started.clone();
    spawn_blocking(move || work(&started)).await.unwrap_or_default()
}

fn live_subreaper(started: &StartedProcess) -> Option<u32> {
    started.subreaper.filter(|(pid, start_ticks)| procfs::is_alive(*pid, *start_ticks)).map(|(pid, _)| pid)
}

fn tree_pids(started: &StartedProcess, since: Instant) -> Vec<u32> {
    if procfs::boot_id() != started.boot_id {
        return Vec::new();
    }
    match live_subreaper(started) {
        // The file is missing without `CONFIG_PROC_CHILDREN`.
        Some(pid) if Path::new(&format!("/proc/{pid}/task/{pid}/children")).exists() => {
            with_descendants(procfs::children(pid), procfs::children)
        }
        subreaper => find_tree_among(started, subreaper, &all_processes(since)),
    }
}

/// Lists the node's live processes. Reuses the last scan of `/proc` unless it started before `since`, so that
/// signalling all tasks of an array scans only once.
fn all_processes(since: Instant) -> Arc<[Process]> {
    static LAST_PROC_SCAN: Mutex<Option<(Instant, Arc<[Process]>)>> = Mutex::new(None);
    let mut last = LAST_PROC_SCAN.lock();
    last.take_if(|(at, _)| *at < since);
    let scan =
        || (Instant::now(), procfs::processes().into_iter().filter(Process::has_live_thread).collect());
    Arc::clone(&last.get_or_insert_with(scan).1)
}

/// Finds the PIDs of an attempt's process tree in `all`, the list of the node's processes.
fn find_tree_among(started: &StartedProcess, subreaper: Option<u32>, all: &[Process]) -> Vec<u32> {
    let is_running = all.iter().any(|process| started.is_same_process(process));
    let belongs = |process: &&Process| {
        is_running && (process.pid == started.pid || process.pgid == started.pid)
            || subreaper == Some(process.parent)
            || subreaper.is_none()
                && started.owner == Some(process.uids[0])
                && RunMark::read(process.pid) == Some(started.run_mark())
    };
    let roots: BTreeSet<(u64, u32)> =
        all.iter().filter(belongs).map(|process| (process.start_ticks, process.pid)).collect();
    let mut children: HashMap<u32, Vec<u32>> = HashMap::new();
    all.iter().for_each(|process| children.entry(process.parent).or_default().push(process.pid));
    let roots = roots.into_iter().map(|(_, pid)| pid).collect();
    with_descendants(roots, |pid| children.get(&pid).cloned().unwrap_or_default())
}

/// Time between SIGTERM and SIGKILL.
pub const SIGTERM_GRACE_PERIOD: Duration = Duration::from_secs(10);

const EXIT_POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);

const EXIT_POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);
