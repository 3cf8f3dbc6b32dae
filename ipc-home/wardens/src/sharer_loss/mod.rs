//! Terminates the processes that share memory with a lost family. A process pool whose worker vanishes would otherwise
//! wait for its result, or for a lock that it held, forever. All processes of a run with `--fail-fast` are terminated in
//! the same way.
//!
//! All sharers are held before the first one exits, so that none sees another's exit and reports an error of its own. A
//! sharer at home is held with ptrace, and one that is away by its home warden. The lost family's warden does this
//! before its deputies exit. If that warden was killed, the agent does it from the warden's record.
//!
//! Only the holder of the user's `LossLock` terminates sharers, because two tracers would exclude each other. A warden
//! that holds its family for another waits for that lock too, and thereby until all sharers are held.

mod away;
mod group;
pub(crate) mod record;
mod seized;

use std::collections::HashSet;
use std::fs::{File, TryLockError};
use std::os::unix::fs::OpenOptionsExt;
use std::panic::resume_unwind;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use machine::exit::JOB_LOST_STATUS;
use machine::losses;
use machine::procfs::{self, Process};
use tokio::time::sleep;

pub(crate) use self::group::SharingGroup;
pub use self::record::{RECORD_EXTENSION, terminate_recorded_sharers};
use self::seized::SeizedProcess;
use crate::LossRecord;

/// The exclusive right to terminate the sharers of one user's lost families. It ends on drop.
#[derive(Debug)]
pub(crate) struct LossLock {
    _file: File,
}

impl LossLock {
    /// Takes the lock, or returns `None` if it is taken.
    pub(crate) fn try_take(wardens: &Path, uid: u32) -> io::Result<Option<LossLock>> {
        let path = wardens.join(format!("user-{uid}.loss-lock"));
        let file = File::options().append(true).create(true).mode(0o600).open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(LossLock { _file: file })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Waits for the lock. Returns `None` if it cannot be had in time, since sharers must not be left hanging for that.
    pub(crate) async fn wait(wardens: &Path, uid: u32) -> Option<LossLock> {
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match LossLock::try_take(wardens, uid) {
                Ok(None) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                Ok(lock) => return lock,
                Err(error) => {
                    tracing::warn!(%error, "cannot lock the user's file in {}", wardens.display());
                    return None;
                }
            }
        }
    }
}

/// A process that is to be terminated.
struct Sharer {
    process: Process,
    threads: SeizedProcess,
    hold: Hold,
}

/// The means that keeps a sharer from seeing the exit of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hold {
    /// Nothing so far. If this remains so, and no thread is traced, the process is killed.
    Pending,
    /// All its threads are in ptrace stops, or it has exited.
    Stopped,
    /// The sharer is a deputy, and its home warden executes none of its calls and will terminate it.
    ByWarden,
}

/// Makes all other members of `group` exit with [`JOB_LOST_STATUS`]. `loss` describes how its family was lost. Unless
/// that `is_printed` already, it is printed for the run.
///
/// The future must stay on one thread, and nothing else in this process may wait for arbitrary tracees meanwhile.
pub(crate) async fn terminate_sharers(
    wardens: &Path,
    mut group: SharingGroup,
    loss: &str,
    mut is_printed: bool,
) {
    let reason = match group.fails_fast() {
        true => describe_fail_fast(group.lost_pid, loss),
        false => format!("it shares memory with process {}, which is gone: {loss}", group.lost_pid),
    };
    let mut seen = HashSet::new();
    // A sharer that could not be held may fork until it is killed.
    for _ in 0..PASSES_MAX {
        let mut sharers = hold_all(wardens, &mut group, &mut seen, &reason).await;
        if !std::mem::replace(&mut is_printed, true) {
            let processes: Vec<Process> = sharers.iter().map(|sharer| sharer.process.clone()).collect();
            group.runs.print_loss(&processes, &format!("process {} is lost: {loss}", group.lost_pid));
        }
        if sharers.is_empty() {
            return;
        }
        report(wardens, &sharers, &reason);
        sharers.retain(|sharer| sharer.hold != Hold::ByWarden);
        exit_all(&group, sharers).await;
    }
}

/// Returns why a process must end whose run fails fast, and has lost process `lost_pid`.
pub(crate) fn describe_fail_fast(lost_pid: impl fmt::Display, loss: &str) -> String {
    format!("its run fails fast, and process {lost_pid} is gone: {loss}")
}

/// Like [`terminate_sharers`] for a loss that is printed already, but takes the lock and blocks the calling thread.
pub(crate) fn terminate_sharers_blocking(wardens: &Path, group: SharingGroup, loss: &str) -> io::Result<()> {
    let work = || {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            let _lock = LossLock::wait(wardens, group.uid).await;
            terminate_sharers(wardens, group, loss, true).await;
            Ok(())
        })
    };
    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, work)?.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Holds the members that are not in `seen`, until a search finds no new one although all known ones were held.
async fn hold_all(
    wardens: &Path,
    group: &mut SharingGroup,
    seen: &mut HashSet<(u32, u64)>,
    reason: &str,
) -> Vec<Sharer> {
    let (mut sharers, deadline) = (Vec::new(), Instant::now() + HOLD_TIMEOUT);
    while Instant::now() < deadline {
        let known_count = sharers.len();
        let found = group.find_members(wardens).into_iter();
        sharers
            .extend(found.filter(|process| seen.insert((process.pid, process.start_ticks))).map(Sharer::new));
        if sharers.len() == known_count {
            break;
        }
        loop {
            for sharer in sharers.iter_mut().filter(|sharer| sharer.hold == Hold::Pending) {
                sharer.try_hold(wardens, reason).await;
            }
            if sharers.iter().all(|sharer| sharer.hold != Hold::Pending) || Instant::now() >= deadline {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    sharers
}

impl Sharer {
    fn new(process: Process) -> Sharer {
        Sharer { threads: SeizedProcess::new(process.pid), process, hold: Hold::Pending }
    }

    fn describe_outcome(&self, reason: &str) -> String {
        match self.hold {
            Hold::Pending if self.threads.is_empty() => format!("was killed because {reason}"),
            _ => describe_exit(reason),
        }
    }

    /// Takes the next step towards holding the process, which may be migrating and so change its tracer.
    async fn try_hold(&mut self, wardens: &Path, reason: &str) {
        let current = procfs::process(self.process.pid);
        let Some(current) = current.filter(|current| current.start_ticks == self.process.start_ticks) else {
            self.hold = Hold::Stopped;
            return;
        };
        if self.threads.is_empty() && current.tracer != 0 {
            if away::ask_warden_to_hold(wardens, current.tracer, reason).await {
                self.hold = Hold::ByWarden;
            }
        } else if self.threads.try_stop() {
            self.hold = Hold::Stopped;
        }
    }
}

/// Describes the exit of a sharer, to follow its PID and name.
pub(crate) fn describe_exit(reason: &str) -> String {
    format!("ended with status {JOB_LOST_STATUS} because {reason}")
}

/// Records the reason for the agent for each sharer, and for the sharers' jobs once for each tree of sharers.
fn report(wardens: &Path, sharers: &[Sharer], reason: &str) {
    let pids: HashSet<u32> = sharers.iter().map(|sharer| sharer.process.pid).collect();
    for sharer in sharers {
        let (process, text) = (&sharer.process, sharer.describe_outcome(reason));
        if !pids.contains(&process.parent) {
            losses::report_to_ancestors(wardens, process, &format!("process {} {text}", process.pid));
        }
        // A warden writes this file for its own family.
        if sharer.hold != Hold::ByWarden {
            LossRecord::write_for(wardens, process, &text);
        }
    }
}

/// Makes the held processes exit, and kills those that cannot be traced or do not exit in time.
async fn exit_all(group: &SharingGroup, mut sharers: Vec<Sharer>) {
    for untraced in sharers.extract_if(.., |sharer| sharer.threads.is_empty()) {
        group.kill_member(&untraced.process);
    }
    let deadline = Instant::now() + EXIT_TIMEOUT;
    loop {
        for Sharer { process, threads, .. } in &mut sharers {
            threads.exit_stopped_threads(JOB_LOST_STATUS, || group.contains(process));
        }
        sharers.retain(|sharer| !sharer.threads.is_empty());
        if sharers.is_empty() || Instant::now() >= deadline {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    sharers.iter().for_each(|sharer| group.kill_member(&sharer.process));
}

/// Maximum number of times that sharers are searched for, held and terminated.
const PASSES_MAX: usize = 3;

/// How long to try to hold the sharers. One that is migrating must first finish or roll back its migration.
const HOLD_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a sharer may take to exit before it is killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for a [`LossLock`]: longer than all passes of its holder.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// Threads are polled, because the agent cannot receive SIGCHLD through a descriptor.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests;
