//! Decides whether an entry of a temporary directory is a tree's.
//!
//! The agent [records](EntryUse) that. A tree can also name an entry that it has yet to use. Only where the record has a gap is
//! the use inferred.

use std::time::Duration;

use machine::pid::LocalPid;
use machine::procfs;
use machine::runs::EntryUse;

use super::files::Activity;
use super::mentions::Mention;
use crate::START_UNCERTAINTY_MS;

/// Why an entry counts as the tree's. A later variant is stronger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Evidence {
    /// An unknown process may have opened it.
    Doubtful,
    /// An unknown process has changed it, and the tree names the directory.
    DirectoryNamed,
    /// A process that may have been a child has opened it, and a file in it that is older than the tree has been read.
    Read,
    /// An unknown process has changed a file in it that is no larger than what the tree has written.
    Written,
    /// The same, and the tree names the directory.
    WrittenToNamedDirectory,
    Recorded,
    /// The tree has its whole path, or it has changed and matches a pattern.
    Mentioned(Mention),
}

impl Evidence {
    /// `in_gap` is the activity in the gap of the record, and `in_life` that since the tree's start.
    pub(super) fn of(
        (mention, in_life): (Mention, Activity),
        (recorded, in_gap): (EntryUse, Activity),
        history: History,
        is_directory_named: bool,
    ) -> Option<Evidence> {
        let has_changed = in_life.smallest_change_bytes.is_some();
        let is_written = in_gap.smallest_change_bytes.is_some_and(|bytes| history.may_have_created(bytes));
        let may_know_name = is_directory_named || history.has_had_children;
        let candidates = [
            (
                mention == Mention::Path || mention > Mention::None && has_changed,
                Evidence::Mentioned(mention),
            ),
            (recorded.is_used, Evidence::Recorded),
            (is_written && is_directory_named, Evidence::WrittenToNamedDirectory),
            (is_written, Evidence::Written),
            (recorded.is_doubtful && in_life.is_read && history.has_had_children, Evidence::Read),
            (in_gap.smallest_change_bytes.is_some() && is_directory_named, Evidence::DirectoryNamed),
            ((recorded.is_doubtful || in_gap.is_read) && may_know_name, Evidence::Doubtful),
        ];
        candidates.into_iter().find_map(|(applies, evidence)| applies.then_some(evidence))
    }

    /// Returns whether a restore needs the entry even if it is too large to be saved.
    pub(super) fn must_fit(self) -> bool {
        self >= Evidence::Read
    }

    /// Returns whether a restore fails if another user has taken the entry's name.
    pub(super) fn must_keep_name(self) -> bool {
        self >= Evidence::WrittenToNamedDirectory
    }

    /// Returns whether the entry is more than a guess.
    pub(super) fn is_certain(self) -> bool {
        self >= Evidence::Recorded
    }

    /// Returns whether the tree may need files of the entry that it has not touched yet.
    pub(super) fn needs_all_files(self) -> bool {
        matches!(self, Evidence::Mentioned(_))
    }
}

/// The counters that show whether a tree can have created a file.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::save) struct History {
    /// The bytes that it has passed to write(2) and its kin, including its children that have ended, and a page for each fault
    /// of those children, which may have written through a mapping.
    pub(super) written_bytes: u64,
    pub(super) has_had_children: bool,
}

impl History {
    pub(in crate::save) fn of(pids: &[LocalPid], started_unix_ms: u64) -> History {
        let written = |pid: &LocalPid| {
            procfs::parse_status(&procfs::read_text(format!("/proc/{pid}/io")).ok()?, "wchar")?
                .parse::<u64>()
                .ok()
        };
        let age =
            pids.first().and_then(|program| procfs::process_age(procfs::start_ticks(program.get()).ok()?));
        // The counters of a restored tree have started again.
        let run_time = Duration::from_millis(machine::clock::unix_ms().saturating_sub(started_unix_ms));
        if age.is_none_or(|age| run_time > age + Duration::from_millis(START_UNCERTAINTY_MS)) {
            return History { written_bytes: u64::MAX, has_had_children: true };
        }
        let faults: u64 = pids.iter().flat_map(|pid| procfs::stat_field(*pid, CHILD_FAULTS_FIELD)).sum();
        let written = pids.iter().map(|pid| written(pid).unwrap_or(u64::MAX));
        History {
            written_bytes: written
                .fold(faults.saturating_mul(rustix::param::page_size() as u64), u64::saturating_add),
            has_had_children: faults > 0,
        }
    }

    /// An empty file needs no write, and a process that has created one itself still has its name.
    fn may_have_created(self, bytes: u64) -> bool {
        if bytes == 0 { self.has_had_children } else { bytes <= self.written_bytes }
    }
}

/// `cminflt` in `/proc/PID/stat`, which counts only the children that have been reaped.
const CHILD_FAULTS_FIELD: usize = 11;
