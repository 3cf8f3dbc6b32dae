//! Finds the runs of a process, and what they want done about a loss. It reads the files in which the agent saves its
//! runs, so it works in a warden while no agent is running.

use std::iter;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use serde::{Deserialize, Serialize};

use crate::config;
use crate::mark::RunMark;
use crate::procfs::{self, Process};

/// A run's reaction to the loss of one of its processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LossPolicy {
    /// Whether all other processes of the run are terminated.
    pub fails_fast: bool,
    /// The stderr with which the run was started. The reason is written there.
    pub stderr: Option<FileId>,
}

/// Identifies a file, pipe, socket or terminal without keeping it open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileId {
    device: (u32, u32),
    inode: u64,
    /// Distinguishes the file from a later one with the same inode number.
    created: Option<(i64, u32)>,
}

impl FileId {
    /// Identifies the file behind a link in `/proc/PID/fd`, without waiting for a FUSE or NFS server.
    #[must_use]
    pub fn of_link(link: impl AsRef<Path>) -> Option<FileId> {
        let wanted = StatxFlags::INO | StatxFlags::BTIME;
        let status = statx(CWD, link.as_ref(), AtFlags::STATX_DONT_SYNC, wanted).ok()?;
        let has_birth_time = status.stx_mask & StatxFlags::BTIME.bits() != 0;
        Some(FileId {
            device: (status.stx_dev_major, status.stx_dev_minor),
            inode: status.stx_ino,
            created: has_birth_time.then_some((status.stx_btime.tv_sec, status.stx_btime.tv_nsec)),
        })
    }
}

/// The agent's record of a process tree's use of an entry in a temporary directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryUse {
    /// Whether the tree has opened, changed, created or removed a file at or below it.
    pub is_used: bool,
    /// Whether some of the files that have been opened below a used entry are not listed.
    pub lacks_opened_files: bool,
    /// The first and the last instant, in milliseconds since 1970, at which the tree may have used it without a record.
    pub gap: Option<(u64, u64)>,
    /// Whether an unknown process has opened it.
    pub has_unknown_reader: bool,
    /// Whether another program has filled one of its directories before that was watched.
    pub is_watched_late: bool,
    /// Whether it is another user's. If it is not used, the tree has only listed it, or may have used it unseen. For the temporary
    /// directory itself, the gap is that in the record of all such entries.
    #[serde(default)]
    pub is_foreign: bool,
}

impl EntryUse {
    /// The use of an entry that has no record.
    pub const UNKNOWN: EntryUse = EntryUse {
        is_used: false,
        lacks_opened_files: false,
        gap: Some((0, u64::MAX)),
        has_unknown_reader: false,
        is_watched_late: false,
        is_foreign: false,
    };
}

/// The use of a user's entries in the temporary directories. That of any other entry is unknown.
pub type TemporaryUse = Vec<(FileId, EntryUse)>;

/// The fields of a run's file that wardens read.
#[derive(Deserialize)]
struct SavedRun {
    uid: u32,
    since_ticks: u64,
    outer: Option<RunMark>,
    #[serde(default)]
    on_loss: LossPolicy,
}

/// Returns the path of a run's file in the [directory of runs](RUNS_DIR_NAME).
#[must_use]
pub fn run_file(dir: &Path, mark: RunMark) -> PathBuf {
    dir.join(format!("{mark}.json"))
}

/// Returns the run of a process and those that enclose it, innermost first. Any process can set any mark, so only runs
/// of its own user count. `wardens` is the wardens' directory.
#[must_use]
pub fn runs_of(wardens: &Path, process: &Process) -> Vec<(RunMark, LossPolicy)> {
    let dir = wardens.with_file_name(RUNS_DIR_NAME);
    let load = |mark| {
        let saved: Option<(RunMark, SavedRun)> = config::read_json(&run_file(&dir, mark)).ok()?;
        saved.filter(|(_, run)| run.uid == process.uids[0])
    };
    let runs = iter::successors(innermost_run(process, load), |(_, run)| load(run.outer?));
    runs.take(RUN_NESTING_MAX).map(|(mark, run)| (mark, run.on_loss)).collect()
}

/// Finds a run by the mark of the process or, where a hard limit prevents marks, by its ancestors.
fn innermost_run(
    process: &Process,
    load: impl Fn(RunMark) -> Option<(RunMark, SavedRun)>,
) -> Option<(RunMark, SavedRun)> {
    let mut child_start_ticks = u64::MAX;
    for ancestor in lineage(process) {
        let mark = RunMark::read(ancestor.pid);
        let run = load(mark.unwrap_or(RunMark::new(ancestor.pid, ancestor.start_ticks)));
        if mark.is_some() || run.is_some() {
            // A shell may have started children before it executed `homing run`.
            return run.filter(|(_, run)| {
                child_start_ticks > run.since_ticks || mark.is_none() && child_start_ticks == run.since_ticks
            });
        }
        child_start_ticks = ancestor.start_ticks;
    }
    None
}

/// Iterates over a process and its ancestors.
pub fn lineage(process: &Process) -> impl Iterator<Item = Process> + use<> {
    iter::successors(Some(process.clone()), |child| procfs::process(child.parent)).take(ANCESTORS_MAX)
}

/// Name of the directory of runs, which is beside the wardens' directory.
pub const RUNS_DIR_NAME: &str = "runs";

/// Maximum nesting depth of runs. Any process can claim to belong to any run of its user, so the chain of enclosing
/// runs could be a cycle.
pub const RUN_NESTING_MAX: usize = 16;

/// Maximum number of ancestors that are searched.
const ANCESTORS_MAX: usize = 64;
