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
use crate::description::Guess;

/// Why an entry counts as the tree's. A later variant is stronger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Evidence {
    Guessed(Guess),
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
        let may_know_name = is_directory_named || history.has_had_children;
        let is_likely_change = in_gap
            .smallest_change_bytes
            .is_some_and(|bytes| is_directory_named || (1..=history.written_bytes).contains(&bytes));
        let is_likely_read = in_gap.has_access_time && is_directory_named;
        // Any tree can reach a file through a link, and allocate, clone or move it without a write.
        let is_possible = in_gap.smallest_change_bytes.is_some()
            || (recorded.has_unknown_reader || in_gap.is_read) && may_know_name;
        let candidates = [
            (
                mention == Mention::Path || mention > Mention::None && has_changed,
                Evidence::Mentioned(mention),
            ),
            (recorded.is_used, Evidence::Recorded),
            (is_likely_change || is_likely_read, Evidence::Guessed(Guess::Likely)),
            (is_possible, Evidence::Guessed(Guess::Possible)),
            (recorded.is_watched_late && may_know_name, Evidence::Guessed(Guess::Unlikely)),
        ];
        candidates.into_iter().find_map(|(applies, evidence)| applies.then_some(evidence))
    }

    /// Returns `None` if the entry is more than a guess.
    pub(super) fn guess(self) -> Option<Guess> {
        match self {
            Evidence::Guessed(guess) => Some(guess),
            Evidence::Recorded | Evidence::Mentioned(_) => None,
        }
    }

    /// Returns whether the tree may need files of the entry that it has not touched yet.
    pub(super) fn needs_all_files(self) -> bool {
        matches!(self, Evidence::Mentioned(_))
    }
}

/// The counters that show whether a tree can have created a file.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::save) struct History {
    /// The bytes that it has passed to write(2) and its kin.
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
        let written = pids.iter().map(|pid| written(pid).unwrap_or(u64::MAX));
        let has_reaped =
            |pid: &LocalPid| procfs::stat_field(*pid, CHILD_FAULTS_FIELD).is_ok_and(|faults| faults > 0);
        History {
            written_bytes: written.fold(0, u64::saturating_add),
            has_had_children: pids.iter().any(has_reaped),
        }
    }
}

/// `cminflt` in `/proc/PID/stat`, which counts only the children that have been reaped.
const CHILD_FAULTS_FIELD: usize = 11;
