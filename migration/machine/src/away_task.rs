//! Marks a task that must not run at its home, because its memory is reserved at a guest.
//!
//! The job's parent creates the mark, the home warden obeys it, and the agent removes it when the reservation is at home
//! or has ended. It is a directory, named by the task's first process, so that it holds while no agent runs:
//!
//! | entry | created by | meaning |
//! |---|---|---|
//! | `attempt` | the parent | a symbolic link whose text names the attempt |
//! | `gate` | the parent | the program must not start yet |
//! | `paused` | the warden, repeatedly | the family is frozen at its guest until it may come home; holds the reason |
//! | `low-memory` | the warden, repeatedly | the family is frozen because its guest is short of memory |
//! | `blocking` | the warden | another process waits until the family is home |
//! | `PID-TICKS` | the warden | this process is at home, and has been stopped |

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::procfs;
use crate::user_process::PinnedProcess;

/// The mark of one task, which need not exist.
#[derive(Clone, Debug)]
pub struct AwayMark(PathBuf);

impl AwayMark {
    /// Returns the mark of the task whose first process has this PID and start time.
    #[must_use]
    pub fn new(wardens_dir: &Path, (pid, start_ticks): (u32, u64)) -> AwayMark {
        AwayMark(wardens_dir.join(MARKS_DIR).join(format!("{pid}-{start_ticks}")))
    }

    /// Returns the PID and start time of the first process of each marked task.
    pub fn list(wardens_dir: &Path) -> impl Iterator<Item = (u32, u64)> + use<> {
        processes_in(&wardens_dir.join(MARKS_DIR))
    }

    /// Creates the mark atomically, with a closed gate.
    ///
    /// # Errors
    /// Fails if the run directory has no inodes left.
    pub fn create(&self, attempt: &str) -> io::Result<()> {
        let new = self.0.with_extension("new");
        let create = || {
            fs::create_dir_all(&new)?;
            symlink(attempt, new.join(ATTEMPT_LINK))?;
            File::create(new.join(GATE_FILE))?;
            fs::rename(&new, &self.0)
        };
        create().inspect_err(|_| drop(fs::remove_dir_all(&new)))
    }

    /// Returns whether the task must not run at home.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.0.exists()
    }

    /// Returns the text that the mark was created with, unless it is being removed.
    #[must_use]
    pub fn attempt(&self) -> Option<String> {
        fs::read_link(self.0.join(ATTEMPT_LINK)).ok()?.into_os_string().into_string().ok()
    }

    /// Returns whether the task's program must not start yet.
    #[must_use]
    pub fn is_gate_closed(&self) -> bool {
        self.0.join(GATE_FILE).exists()
    }

    /// Lets the task's program start.
    pub fn open_gate(&self) {
        // The file is missing if the gate is open already.
        let _ = fs::remove_file(self.0.join(GATE_FILE));
    }

    /// Records that the family is paused because it needs its home. This lapses unless it is repeated.
    pub fn record_pause(&self, reason: &str, is_for_memory: bool) {
        let path = self.0.join(PAUSED_FILE);
        // Writing the same reason again would hide it from readers for a moment. A full file system loses only the reason.
        let _ = if self.pause_reason().as_deref() == Some(reason) {
            File::open(path).and_then(|file| file.set_modified(SystemTime::now()))
        } else {
            fs::write(path, reason)
        };
        if is_for_memory {
            let _ = File::create(self.0.join(LOW_MEMORY_FILE))
                .and_then(|file| file.set_modified(SystemTime::now()));
        }
    }

    /// Returns whether the family is paused because its guest is short of memory.
    #[must_use]
    pub fn is_paused_for_memory(&self) -> bool {
        self.is_current(LOW_MEMORY_FILE)
    }

    /// Returns whether an entry that the warden repeats has not lapsed.
    fn is_current(&self, name: &str) -> bool {
        let written_at = fs::metadata(self.0.join(name)).and_then(|file| file.modified());
        written_at.is_ok_and(|at| at.elapsed().unwrap_or_else(|ahead| ahead.duration()) < PAUSE_LAPSES_AFTER)
    }

    /// Records that another process waits until the family is home. Does nothing without a mark.
    pub fn record_blocking(&self) {
        let _ = File::create(self.0.join(BLOCKING_FILE));
    }

    /// Returns whether another process waits until the family is home.
    #[must_use]
    pub fn is_blocking(&self) -> bool {
        self.0.join(BLOCKING_FILE).exists()
    }

    /// Returns the reason of the latest pause.
    #[must_use]
    pub fn pause_reason(&self) -> Option<String> {
        fs::read_to_string(self.0.join(PAUSED_FILE)).ok().filter(|reason| !reason.is_empty())
    }

    /// Stops a process of the task that has arrived at home, until the mark is removed. Does nothing without a mark.
    pub fn stop_process(&self, pid: u32) {
        // The entry follows the signal, so that the SIGCONT of a concurrent removal cannot come first.
        if self.exists()
            && let Ok(process) = PinnedProcess::open(pid)
            && let Ok(procfs::Process { start_ticks, .. }) = process.snapshot()
            && process.signal(libc::SIGSTOP).is_ok()
            && File::create(self.0.join(format!("{pid}-{start_ticks}"))).is_err()
        {
            let _ = process.signal(libc::SIGCONT);
        }
    }

    /// Stops the stopped processes again, because their user may have continued them.
    pub fn stop_again(&self) {
        for (pid, start_ticks) in processes_in(&self.0) {
            if let Ok(process) = PinnedProcess::open_recorded(pid, start_ticks) {
                let _ = process.signal(libc::SIGSTOP);
            }
        }
    }

    /// Returns whether the task is paused or stopped until it may run at home.
    #[must_use]
    pub fn needs_home(&self) -> bool {
        self.is_current(PAUSED_FILE)
            || processes_in(&self.0).any(|(pid, start_ticks)| procfs::is_alive(pid, start_ticks))
    }

    /// Lets the task run at home.
    ///
    /// # Errors
    /// Fails if the warden has added an entry meanwhile. The caller must then try again.
    pub fn remove(&self) -> io::Result<()> {
        let mut stopped: Vec<(u32, u64)> = processes_in(&self.0).collect();
        // Children continue first, so that no parent finds them stopped.
        stopped.sort_by_key(|(pid, start_ticks)| std::cmp::Reverse((*start_ticks, *pid)));
        for (pid, start_ticks) in stopped {
            if let Ok(process) = PinnedProcess::open_recorded(pid, start_ticks) {
                let _ = process.signal(libc::SIGCONT);
            }
            fs::remove_file(self.0.join(format!("{pid}-{start_ticks}")))?;
        }
        for name in [GATE_FILE, PAUSED_FILE, LOW_MEMORY_FILE, BLOCKING_FILE, ATTEMPT_LINK] {
            // An entry that remains makes the last step fail.
            let _ = fs::remove_file(self.0.join(name));
        }
        fs::remove_dir(&self.0)
    }
}

/// Returns the PID and start time of each entry of `dir` that is named by a process.
fn processes_in(dir: &Path) -> impl Iterator<Item = (u32, u64)> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| {
        let name = entry.file_name();
        let (pid, start_ticks) = name.to_str()?.split_once('-')?;
        Some((pid.parse().ok()?, start_ticks.parse().ok()?))
    })
}

const MARKS_DIR: &str = "away";
const ATTEMPT_LINK: &str = "attempt";
const GATE_FILE: &str = "gate";
const BLOCKING_FILE: &str = "blocking";
const PAUSED_FILE: &str = "paused";
const LOW_MEMORY_FILE: &str = "low-memory";

/// Several times the interval at which a warden repeats [`AwayMark::record_pause`].
const PAUSE_LAPSES_AFTER: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_for_memory_is_recognised_without_its_text() {
        let dir = tempfile::tempdir().unwrap();
        let mark = AwayMark::new(dir.path(), (1, 1));
        mark.create("1.0.1").unwrap();
        mark.record_pause("shmget", false);
        assert!(mark.needs_home() && !mark.is_paused_for_memory());
        mark.record_pause("", true);
        assert!(mark.needs_home() && mark.is_paused_for_memory());
        mark.remove().unwrap();
    }
}
