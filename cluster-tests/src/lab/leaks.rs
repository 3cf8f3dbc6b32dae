//! Finds resources that a node still holds for families. There must be none after all families have exited.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::{LabError, LabNode, process};

impl LabNode {
    /// Lists, one per line, the processes in namespaces nested below the node's, the descriptors that only wardens and
    /// bodies open, and the wardens' sockets.
    ///
    /// # Errors
    /// Returns [`LabError::Process`] if the node is no longer running.
    pub fn family_resources(&self) -> Result<Vec<String>, LabError> {
        let init = self.init_pid();
        let failed = |source| LabError::Process { pid: init, source };
        let namespaces =
            |pid: u32| NAMESPACES.map(|kind| fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok());
        let node_namespaces = namespaces(init);
        let mut held = Vec::new();
        for pid in process::processes_under(init)? {
            let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            let name = name.trim();
            // A process that has just exited has no namespaces.
            if namespaces(pid)
                .iter()
                .zip(&node_namespaces)
                .any(|(namespace, node_namespaces)| namespace.is_some() && namespace != node_namespaces)
            {
                held.push(format!("{}: {name} ({pid}) is in its own namespaces", self.name()));
            }
            let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            let targets = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok());
            let matching = targets.filter(|target| {
                let target = target.to_string_lossy();
                DESCRIPTORS.iter().any(|kind| target.contains(kind))
            });
            held.extend(
                matching
                    .map(|target| format!("{}: {} is open in {name} ({pid})", self.name(), target.display())),
            );
        }
        let entries = match fs::read_dir(self.host_path(super::agents::WARDENS_DIR)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(held),
            entries => entries.map_err(failed)?,
        };
        let sockets = entries.flatten().map(|entry| entry.path());
        let sockets = sockets.filter(|path| path.extension().is_some_and(|kind| kind == "sock"));
        held.extend(sockets.map(|path| format!("{}: {}", self.name(), path.display())));
        Ok(held)
    }

    /// Counts the node's mounts, except port directories, which are mounted once per user and stay mounted.
    ///
    /// # Errors
    /// Returns [`LabError::Process`] if the node is no longer running.
    pub fn mount_count(&self) -> Result<usize, LabError> {
        let pid = self.init_pid();
        let mounts = fs::read_to_string(format!("/proc/{pid}/mountinfo"));
        let count = |text: String| text.lines().filter(|line| !line.contains(" /run/homing/port/")).count();
        mounts.map(count).map_err(|source| LabError::Process { pid, source })
    }
}

/// Returns the cgroups on this machine that belong to homing or to a lab.
#[must_use]
pub fn control_groups() -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    let mut pending = vec![(PathBuf::from("/sys/fs/cgroup"), 0)];
    while let Some((directory, depth)) = pending.pop() {
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
            if entry.file_name().to_string_lossy().contains("homing") {
                found.insert(entry.path());
            }
            if depth < DEPTH_MAX {
                pending.push((entry.path(), depth + 1));
            }
        }
    }
    found
}

/// Returns whether a cgroup and all its descendants contain no process.
#[must_use]
pub fn is_cgroup_empty(group: &Path) -> bool {
    let children = fs::read_dir(group).into_iter().flatten().flatten();
    let mut children = children.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    fs::read_to_string(group.join("cgroup.procs")).is_ok_and(|processes| processes.is_empty())
        && children.all(|entry| is_cgroup_empty(&entry.path()))
}

const NAMESPACES: [&str; 6] = ["pid", "net", "mnt", "ipc", "uts", "user"];

/// Kinds of descriptor that only wardens and bodies open, as they appear in `/proc/PID/fd`.
const DESCRIPTORS: [&str; 3] = ["/memfd:", "anon_inode:[userfaultfd]", "anon_inode:seccomp notify"];

/// Maximum search depth below the cgroup root.
const DEPTH_MAX: usize = 4;
