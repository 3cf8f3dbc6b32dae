//! The files that record a process's cooldown after it came home by itself. They outlive wardens and agents.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use machine::config::home_warden_file;
use migration::procfs;

use crate::common::write_whole;
use crate::decide::stay::Stay;

/// Starts a cooldown for this process. It does not apply to any other process, not even its children.
pub(super) fn begin(wardens: &Path, pid: u32, what: &str) -> io::Result<()> {
    remove_those_of_ended_processes(wardens);
    // A process that has exited needs no cooldown.
    let Some(file) = file_of(wardens, pid) else { return Ok(()) };
    let stay = Stay::after(read(&file).map(|(stay, _)| stay), since_1970());
    write_whole(&file, format!("{} {} {what}", stay.until.as_secs(), stay.lasts.as_secs()))
}

/// Returns why this process cannot leave yet, if its cooldown is still running.
pub(super) fn reason(wardens: &Path, pid: u32) -> Option<String> {
    let (stay, what) = read(&file_of(wardens, pid)?)?;
    let rest = stay.rest(since_1970())?;
    let ago = (stay.lasts - rest).as_secs();
    let rest = rest.as_secs() + 1;
    Some(format!("it came home by itself {ago} s ago, for {what}; it can be moved again in {rest} s"))
}

fn file_of(wardens: &Path, pid: u32) -> Option<PathBuf> {
    let start_ticks = procfs::stat_field(pid, START_TIME_FIELD).ok()?;
    Some(home_warden_file(wardens, pid, start_ticks, STAY_FILE))
}

fn remove_those_of_ended_processes(wardens: &Path) {
    let files = fs::read_dir(wardens).into_iter().flatten().flatten().map(|entry| entry.path());
    for file in files.filter(|file| file.extension().is_some_and(|kind| kind == STAY_FILE)) {
        let pid = file.file_stem().and_then(|stem| stem.to_str()?.split('-').nth(1)?.parse().ok());
        if pid.is_some_and(|pid| file_of(wardens, pid).as_ref() != Some(&file)) {
            // Another warden may have removed it already.
            let _ = fs::remove_file(file);
        }
    }
}

/// Reads the last cooldown and its reason.
fn read(file: &Path) -> Option<(Stay, String)> {
    let text = fs::read_to_string(file).ok()?;
    let mut words = text.splitn(3, ' ');
    let mut seconds = || words.next()?.parse().ok().map(Duration::from_secs);
    let stay = Stay { until: seconds()?, lasts: seconds()? };
    Some((stay, words.next()?.to_owned()))
}

fn since_1970() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Extension of a cooldown file, which holds the end time and the duration in seconds, and the reason.
const STAY_FILE: &str = "stay";

/// `starttime` in proc(5)'s list for `stat`.
const START_TIME_FIELD: usize = 22;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stay_binds_one_process_and_its_file_is_removed_once_that_has_ended() {
        let wardens = tempfile::tempdir().unwrap();
        let (parent, child) = (std::os::unix::process::parent_id(), std::process::id());
        let of_ended_process = home_warden_file(wardens.path(), child, u64::MAX, STAY_FILE);
        fs::write(&of_ended_process, "1 60 mmap").unwrap();
        begin(wardens.path(), parent, "a fork").unwrap();
        assert!(reason(wardens.path(), parent).unwrap().contains("for a fork; it can be moved again in"));
        assert_eq!(reason(wardens.path(), child), None);
        assert!(!of_ended_process.exists());
    }
}
