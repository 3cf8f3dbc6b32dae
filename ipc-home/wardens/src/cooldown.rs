//! The files that record a process's cooldown after it came home by itself. They outlive wardens and agents.

mod backoff;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use machine::config::{files_with_extension, home_warden_file};
use machine::pid::LocalPid;
use machine::procfs;
use machine::reason::{Reason, ReasonCode, released};

use self::backoff::Cooldown;
use crate::files::write_atomically;

/// The measured cost of the remote accesses for which a process came home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TripCost {
    /// Remote accesses per second.
    pub accesses_per_s: u32,
    /// Percentage of its time that the process spent on them.
    pub percent: u8,
}

/// A cooldown that is still running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActiveCooldown {
    /// Seconds until it ends, rounded up.
    pub remaining_s: u64,
    /// Set if the process came home only because it was slow. Such a cooldown applies to load balancing alone.
    pub trip_cost: Option<TripCost>,
    elapsed_s: u64,
    what: Reason,
}

impl ActiveCooldown {
    /// Reads the cooldown of a process, if one is running.
    #[must_use]
    pub fn read(wardens_dir: &Path, pid: u32, start_ticks: u64) -> Option<ActiveCooldown> {
        Self::from_file(&home_warden_file(wardens_dir, pid, start_ticks, COOLDOWN_EXTENSION))
    }

    pub(crate) fn of_process(wardens_dir: &Path, pid: LocalPid) -> Option<ActiveCooldown> {
        Self::from_file(&cooldown_file(wardens_dir, pid)?)
    }

    fn from_file(file: &Path) -> Option<ActiveCooldown> {
        let (cooldown, trip_cost, what) = read_cooldown(file)?;
        let remaining = cooldown.remaining(unix_time())?;
        let elapsed_s = (cooldown.duration - remaining).as_secs();
        Some(ActiveCooldown { remaining_s: remaining.as_secs() + 1, trip_cost, elapsed_s, what })
    }
}

/// Starts a cooldown, during which this process may not migrate again. It does not apply to any other process, not even
/// its children.
pub(crate) fn start(
    wardens_dir: &Path,
    pid: LocalPid,
    (what, is_for_home_shared): (&str, bool),
    trip_cost: Option<TripCost>,
) -> io::Result<()> {
    remove_stale_files(wardens_dir);
    // A process that has exited needs no cooldown.
    let Some(file) = cooldown_file(wardens_dir, pid) else { return Ok(()) };
    let cooldown = Cooldown::next_after(read_cooldown(&file).map(|(cooldown, ..)| cooldown), unix_time());
    let cost = trip_cost.map(|cost| format!("{TRIP_COST_PREFIX}{} {} ", cost.accesses_per_s, cost.percent));
    let (until, duration) = (cooldown.until.as_secs(), cooldown.duration.as_secs());
    write_atomically(
        &file,
        format!("{}{until} {duration} {what}\n{is_for_home_shared}", cost.unwrap_or_default()),
    )
}

/// Returns why not even a manual migration may send this process away yet.
pub(crate) fn describe_remaining(wardens_dir: &Path, pid: LocalPid) -> Option<Reason> {
    let ActiveCooldown { remaining_s, elapsed_s, what, .. } =
        ActiveCooldown::of_process(wardens_dir, pid).filter(|cooldown| cooldown.trip_cost.is_none())?;
    Some(what.map(|what| {
        format!(
            "it came home by itself {elapsed_s} s ago, for {what}; it can be moved again in {remaining_s} s"
        )
    }))
}

fn cooldown_file(wardens_dir: &Path, pid: LocalPid) -> Option<PathBuf> {
    let start_ticks = procfs::start_ticks(pid).ok()?;
    Some(home_warden_file(wardens_dir, pid.get(), start_ticks, COOLDOWN_EXTENSION))
}

fn remove_stale_files(wardens_dir: &Path) {
    for file in files_with_extension(wardens_dir, COOLDOWN_EXTENSION) {
        let pid = file.file_stem().and_then(|stem| stem.to_str()?.split('-').nth(1)?.parse().ok());
        if pid.is_some_and(|pid| cooldown_file(wardens_dir, pid).as_ref() != Some(&file)) {
            // Another warden may have removed it already.
            let _ = fs::remove_file(file);
        }
    }
}

/// Reads a process's latest migration cooldown and its reason from the cooldown file.
fn read_cooldown(file: &Path) -> Option<(Cooldown, Option<TripCost>, Reason)> {
    let text = fs::read_to_string(file).ok()?;
    let (trip_cost, text) = match text.strip_prefix(TRIP_COST_PREFIX) {
        Some(text) => {
            let mut fields = text.splitn(3, ' ');
            let cost = TripCost {
                accesses_per_s: fields.next()?.parse().ok()?,
                percent: fields.next()?.parse().ok()?,
            };
            (Some(cost), fields.next()?)
        }
        None => (None, text.as_str()),
    };
    let mut fields = text.splitn(3, ' ');
    let mut seconds = || fields.next()?.parse().ok().map(Duration::from_secs);
    let cooldown = Cooldown { until: seconds()?, duration: seconds()? };
    let rest = fields.next()?;
    let what = match rest.rsplit_once('\n') {
        Some((what, "true")) => ReasonCode::HomeSharedCooldown.because(what),
        Some((what, "false")) => ReasonCode::Cooldown.because(what),
        _ => released::cooldown_code(rest).because(rest),
    };
    Some((cooldown, trip_cost, what))
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Extension of a cooldown file, which holds the end time and the duration in seconds, and the reason. A second line,
/// which releases up to 0.3.0 lack, says whether that was shared memory that had stayed at home.
const COOLDOWN_EXTENSION: &str = "stay";

/// Start of a cooldown file that has the two figures of a [`TripCost`] before its other fields.
const TRIP_COST_PREFIX: &str = "trips ";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cooldown_applies_to_one_process_and_stale_files_are_removed() {
        let wardens_dir = tempfile::tempdir().unwrap();
        let (parent, child) = (std::os::unix::process::parent_id(), std::process::id());
        let stale_file = home_warden_file(wardens_dir.path(), child, u64::MAX, COOLDOWN_EXTENSION);
        fs::write(&stale_file, "1 60 mmap").unwrap();
        start(wardens_dir.path(), LocalPid::new(parent), ("a fork", false), None).unwrap();
        assert!(
            describe_remaining(wardens_dir.path(), LocalPid::new(parent))
                .unwrap()
                .to_string()
                .contains("for a fork; it can be moved again in")
        );
        assert_eq!(describe_remaining(wardens_dir.path(), LocalPid::new(child)), None);
        assert!(!stale_file.exists());
    }

    #[test]
    fn costly_trips_refuse_no_manual_migration() {
        let (dir, pid) = (tempfile::tempdir().unwrap(), LocalPid::own());
        let cost = Some(TripCost { accesses_per_s: 583, percent: 82 });
        start(dir.path(), pid, ("583 accesses/s", false), cost).unwrap();
        assert_eq!(ActiveCooldown::of_process(dir.path(), pid).unwrap().trip_cost, cost);
        assert_eq!(describe_remaining(dir.path(), pid), None);

        start(dir.path(), pid, ("trips 1 2", false), None).unwrap();
        assert!(ActiveCooldown::of_process(dir.path(), pid).unwrap().remaining_s > 60);
        assert!(describe_remaining(dir.path(), pid).is_some());
    }

    #[test]
    fn only_returns_for_memory_that_stays_at_home_advise_moving_together() {
        let (dir, pid) = (tempfile::tempdir().unwrap(), LocalPid::own());
        let code = || describe_remaining(dir.path(), pid).unwrap().code;
        for (is_for_home_shared, expected) in
            [(true, ReasonCode::HomeSharedCooldown), (false, ReasonCode::Cooldown)]
        {
            start(dir.path(), pid, ("`rep movsb` on shared memory", is_for_home_shared), None).unwrap();
            assert_eq!(code(), expected);
        }
        let released = format!("{} 60 `rep movsb` on shared memory", unix_time().as_secs() + 60);
        fs::write(cooldown_file(dir.path(), pid).unwrap(), released).unwrap();
        assert_eq!(code(), ReasonCode::HomeSharedCooldown);
    }
}
