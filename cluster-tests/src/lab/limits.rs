//! Limits the resources of a node's processes with cgroups (v1 or v2).

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::LabError;

/// A resource limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// Memory, in bytes.
    Memory(u64),
    /// CPU time, in thousandths of one core.
    Cpu(u32),
    /// Number of processes and threads.
    Pids(u32),
}

/// A cgroup with one limit. Dropping it moves its processes to the parent cgroup and removes it.
#[derive(Debug)]
pub struct Group {
    path: PathBuf,
    parent: PathBuf,
}

impl Group {
    /// Creates an empty cgroup with the given limit.
    ///
    /// # Errors
    /// Returns [`LabError::Group`] if the controller is missing or may not be used.
    pub fn new(limit: Limit) -> Result<Group, LabError> {
        static NEXT_NUMBER: AtomicU32 = AtomicU32::new(0);
        let (parent, files) = limit_files(limit);
        let failed = |path: &Path| {
            let path = path.to_owned();
            move |source| LabError::Group { path, source }
        };
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("homing-lab-{}-{number}", std::process::id()));
        fs::create_dir(&path).map_err(failed(&path))?;
        let group = Group { path, parent };
        for (file, text) in files {
            let file = group.path.join(file);
            fs::write(&file, text).map_err(failed(&file))?;
        }
        Ok(group)
    }

    /// Limits a process that only spins to a tenth of a core, which leaves the rest to other tests.
    ///
    /// # Errors
    /// See [`Group::new`] and [`Group::add_process`].
    pub fn throttle(pid: u32) -> Result<Group, LabError> {
        let group = Group::new(Limit::Cpu(100))?;
        group.add_process(pid).map(|()| group)
    }

    /// Adds a process by its host PID; children that it starts afterwards are in the cgroup too.
    ///
    /// # Errors
    /// Returns [`LabError::Group`] if the process no longer exists.
    pub fn add_process(&self, pid: u32) -> Result<(), LabError> {
        let file = self.procs_file();
        fs::write(&file, pid.to_string()).map_err(|source| LabError::Group { path: file, source })
    }

    /// Returns the file to which a process can write its PID to join the cgroup.
    #[must_use]
    pub fn procs_file(&self) -> PathBuf {
        self.path.join(PROCS_FILE)
    }

    /// Returns the cgroup's memory usage in bytes.
    ///
    /// # Errors
    /// Returns [`LabError::Group`] if the cgroup has no memory controller.
    pub fn memory_bytes(&self) -> Result<u64, LabError> {
        let files = ["memory.usage_in_bytes", "memory.current"].map(|file| self.path.join(file));
        let file = files.into_iter().find(|file| file.exists()).unwrap_or_else(|| self.path.clone());
        let text = fs::read_to_string(&file).map_err(|source| LabError::Group { path: file, source })?;
        Ok(text.trim().parse().unwrap_or(0))
    }

    /// Returns the host PIDs of the processes in the cgroup.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        let text = fs::read_to_string(self.procs_file()).unwrap_or_default();
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let deadline = Instant::now() + REMOVE_TIMEOUT;
        while let Err(error) = fs::remove_dir(&self.path) {
            // Moving fails harmlessly for a process that has exited in the meantime.
            self.pids().iter().for_each(|pid| drop(fs::write(self.parent.join(PROCS_FILE), pid.to_string())));
            if error.kind() == io::ErrorKind::NotFound || Instant::now() > deadline {
                tracing::warn!(%error, path = %self.path.display(), "could not remove the cgroup");
                return;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Lowers a limit of the cgroup in which homing or Docker has placed process `pid`.
///
/// # Errors
/// Returns [`LabError::Group`] if the process is in no such cgroup.
pub fn tighten(pid: u32, limit: Limit) -> Result<(), LabError> {
    let (root, files) = limit_files(limit);
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    // Lines look like `8:pids:/path`, or `0::/path` for cgroup v2.
    let mut paths = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let has_controller = |controllers: &str| controllers.split(',').any(|name| root.ends_with(name));
    let path = paths
        .find(|(controllers, path)| *path != "/" && (controllers.is_empty() || has_controller(controllers)));
    let group = root.join(path.map_or(NO_GROUP, |(_, path)| path.trim_start_matches('/')));
    files.into_iter().try_for_each(|(file, text)| {
        let file = group.join(file);
        fs::write(&file, text).map_err(|source| LabError::Group { path: file, source })
    })
}

/// Returns the parent directory for a cgroup with this limit, and the files and values that set the limit.
fn limit_files(limit: Limit) -> (PathBuf, Vec<(&'static str, String)>) {
    let root = Path::new(ROOT);
    let (controller, v1_files, v2_file) = match limit {
        Limit::Memory(bytes) => {
            ("memory", vec![("memory.limit_in_bytes", bytes.to_string())], ("memory.max", bytes.to_string()))
        }
        Limit::Cpu(thousandths) => {
            let quota_us = u64::from(thousandths) * PERIOD_US / 1000;
            let v1_files = vec![
                ("cpu.cfs_period_us", PERIOD_US.to_string()),
                ("cpu.cfs_quota_us", quota_us.to_string()),
            ];
            ("cpu", v1_files, ("cpu.max", format!("{quota_us} {PERIOD_US}")))
        }
        Limit::Pids(count) => {
            ("pids", vec![("pids.max", count.to_string())], ("pids.max", count.to_string()))
        }
    };
    if root.join("cgroup.controllers").exists() {
        // This has no effect if the controller is already enabled. If it fails, the new cgroup lacks the limit file.
        let _ = fs::write(root.join("cgroup.subtree_control"), format!("+{controller}"));
        return (root.to_owned(), vec![v2_file]);
    }
    (root.join(controller), v1_files)
}

const ROOT: &str = "/sys/fs/cgroup";
const NO_GROUP: &str = "a group of its own";
const PROCS_FILE: &str = "cgroup.procs";
const PERIOD_US: u64 = 100_000;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const REMOVE_TIMEOUT: Duration = Duration::from_secs(5);
