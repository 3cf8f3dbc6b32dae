//! The files that record a process's cooldown after it came home by itself. They outlive wardens and agents.

mod backoff;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use machine::config::home_warden_file;
use machine::pid::LocalPid;
use machine::procfs;

use self::backoff::Cooldown;
use crate::files::write_atomically;

/// Starts a cooldown, during which this process may not migrate again. It does not apply to any other process, not even
/// its children.
pub(super) fn start(wardens_dir: &Path, pid: LocalPid, what: &str) -> io::Result<()> {
    remove_stale_files(wardens_dir);
    // A process that has exited needs no cooldown.
    let Some(file) = cooldown_file(wardens_dir, pid) else { return Ok(()) };
    let cooldown = Cooldown::next_after(read_cooldown(&file).map(|(cooldown, _)| cooldown), unix_time());
    write_atomically(&file, format!("{} {} {what}", cooldown.until.as_secs(), cooldown.duration.as_secs()))
}

/// Returns why this process cannot leave yet, if its cooldown is still running.
pub(super) fn describe_remaining(wardens_dir: &Path, pid: LocalPid) -> Option<String> {
    let (cooldown, what) = read_cooldown(&cooldown_file(wardens_dir, pid)?)?;
    let remaining = cooldown.remaining(unix_time())?;
    let ago = (cooldown.duration - remaining).as_secs();
    let remaining = remaining.as_secs() + 1;
    Some(format!("it came home by itself {ago} s ago, for {what}; it can be moved again in {remaining} s"))
}

fn cooldown_file(wardens_dir: &Path, pid: LocalPid) -> Option<PathBuf> {
    let start_ticks = procfs::stat_field(pid, START_TIME_FIELD).ok()?;
    Some(home_warden_file(wardens_dir, pid.get(), start_ticks, COOLDOWN_EXTENSION))
}

fn remove_stale_files(wardens_dir: &Path) {
    let files = fs::read_dir(wardens_dir).into_iter().flatten().flatten().map(|entry| entry.path());
    for file in files.filter(|file| file.extension().is_some_and(|kind| kind == COOLDOWN_EXTENSION)) {
        let pid = file.file_stem().and_then(|stem| stem.to_str()?.split('-').nth(1)?.parse().ok());
        if pid.is_some_and(|pid| cooldown_file(wardens_dir, pid).as_ref() != Some(&file)) {
            // Another warden may have removed it already.
            let _ = fs::remove_file(file);
        }
    }
}

/// Reads a process's latest migration cooldown and its reason from the cooldown file.
fn read_cooldown(file: &Path) -> Option<(Cooldown, String)> {
    let text = fs::read_to_string(file).ok()?;
    let mut fields = text.splitn(3, ' ');
    let mut seconds = || fields.next()?.parse().ok().map(Duration::from_secs);
    let cooldown = Cooldown { until: seconds()?, duration: seconds()? };
    Some((cooldown, fields.next()?.to_owned()))
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Extension of a cooldown file, which holds the end time and the duration in seconds, and the reason.
const COOLDOWN_EXTENSION: &str = "stay";

/// Number of the `starttime` field in `/proc/PID/stat`, as in proc(5).
const START_TIME_FIELD: usize = 22;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cooldown_applies_to_one_process_and_stale_files_are_removed() {
        let wardens_dir = tempfile::tempdir().unwrap();
        let (parent, child) = (std::os::unix::process::parent_id(), std::process::id());
        let stale_file = home_warden_file(wardens_dir.path(), child, u64::MAX, COOLDOWN_EXTENSION);
        fs::write(&stale_file, "1 60 mmap").unwrap();
        start(wardens_dir.path(), LocalPid::new(parent), "a fork").unwrap();
        assert!(
            describe_remaining(wardens_dir.path(), LocalPid::new(parent))
                .unwrap()
                .contains("for a fork; it can be moved again in")
        );
        assert_eq!(describe_remaining(wardens_dir.path(), LocalPid::new(child)), None);
        assert!(!stale_file.exists());
    }
}
