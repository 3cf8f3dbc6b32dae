//! Emulates a systemd service: its processes are tracked in a cgroup and killed through it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::{LabError, process};

/// Which processes are killed when the service stops, as in systemd.kill(5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KillMode {
    /// All processes in the service's cgroup, which is systemd's default.
    ControlGroup,
    /// Only the main process.
    Process,
}

/// The cgroups of one service, one in each hierarchy that systemd tracks processes in. Dropping the unit removes them
/// and their slices.
#[derive(Debug)]
pub struct Unit {
    slices: Vec<PathBuf>,
    mode: KillMode,
}

impl Unit {
    /// Creates a service without processes.
    ///
    /// # Errors
    /// Returns [`LabError::Group`] if a cgroup cannot be created.
    pub fn new(mode: KillMode) -> Result<Unit, LabError> {
        static NEXT_NUMBER: AtomicU32 = AtomicU32::new(0);
        let name = format!(
            "homing-lab-{}-{}.slice",
            std::process::id(),
            NEXT_NUMBER.fetch_add(1, Ordering::Relaxed)
        );
        let trees = HIERARCHIES.iter().map(Path::new).filter(|tree| tree.join(PROCS_FILE).exists());
        let unit = Unit { slices: trees.map(|tree| tree.join(&name)).collect(), mode };
        for group in unit.groups() {
            fs::create_dir_all(&group).map_err(|source| LabError::Group { path: group, source })?;
        }
        Ok(unit)
    }

    /// Adds a process by its host PID; children that it starts afterwards belong to the service too.
    ///
    /// # Errors
    /// Returns [`LabError::Group`] if the process no longer exists.
    pub fn add_process(&self, pid: u32) -> Result<(), LabError> {
        self.groups().try_for_each(|group| {
            let file = group.join(PROCS_FILE);
            fs::write(&file, pid.to_string()).map_err(|source| LabError::Group { path: file, source })
        })
    }

    /// Stops the service as systemd does: SIGTERM first, then SIGKILL for the processes that remain.
    ///
    /// # Errors
    /// Returns [`LabError::Timeout`] if processes survive even SIGKILL.
    pub fn stop(&self, main: u32) -> Result<(), LabError> {
        let targets = || match self.mode {
            KillMode::ControlGroup => self.pids(),
            KillMode::Process => vec![main],
        };
        for signal in [Signal::TERM, Signal::KILL] {
            let deadline = Instant::now() + STOP_TIMEOUT;
            for target in targets() {
                let target = i32::try_from(target).ok().and_then(Pid::from_raw);
                // A process that has exited in the meantime needs no signal.
                let _ = target.map(|target| kill_process(target, signal));
            }
            while Instant::now() < deadline {
                if targets().into_iter().all(process::has_exited) {
                    return Ok(());
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        Err(LabError::Timeout {
            program: "a service".into(),
            expected_event: "exited",
            timeout: 2 * STOP_TIMEOUT,
        })
    }

    /// Returns the host PIDs of the service's processes.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        let texts = self.groups().map(|group| fs::read_to_string(group.join(PROCS_FILE)).unwrap_or_default());
        let mut pids: Vec<u32> = texts
            .flat_map(|text| text.lines().filter_map(|line| line.parse().ok()).collect::<Vec<_>>())
            .collect();
        pids.sort_unstable();
        pids.dedup();
        pids
    }

    fn groups(&self) -> impl Iterator<Item = PathBuf> {
        self.slices.iter().map(|slice| slice.join("homing.service"))
    }
}

impl Drop for Unit {
    fn drop(&mut self) {
        let deadline = Instant::now() + STOP_TIMEOUT;
        for slice in &self.slices {
            let inner = || fs::read_dir(slice).into_iter().flatten().flatten().map(|entry| entry.path());
            while slice.exists() && Instant::now() < deadline {
                for group in inner().filter(|path| path.is_dir()) {
                    let left = fs::read_to_string(group.join(PROCS_FILE)).unwrap_or_default();
                    let root = slice.parent().unwrap_or(slice).join(PROCS_FILE);
                    // Moving fails harmlessly for a process that has exited in the meantime.
                    left.lines().for_each(|pid| drop(fs::write(&root, pid)));
                    let _ = fs::remove_dir(group);
                }
                let _ = fs::remove_dir(slice);
                thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

/// Roots of systemd's cgroup hierarchies: v1, the v2 part of hybrid mode, and pure v2.
const HIERARCHIES: [&str; 3] = ["/sys/fs/cgroup/systemd", "/sys/fs/cgroup/unified", "/sys/fs/cgroup"];
const PROCS_FILE: &str = "cgroup.procs";
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
