//! Parsing of cgroup mounts.

use std::path::{Path, PathBuf};

use crate::procfs::MountLine;

/// A mounted cgroup hierarchy, parsed from a line of `/proc/self/mountinfo` (see proc_pid_mountinfo(5)).
#[derive(Clone, Copy, Debug)]
pub struct CgroupMount<'a> {
    /// The cgroup that is visible at the mount point.
    root: &'a Path,
    /// Directory on which the hierarchy is mounted.
    pub mount_point: &'a Path,
    /// Superblock options. In cgroup v1 they list the controllers; in v2 they are irrelevant.
    pub options: &'a str,
    /// Whether this is cgroup v2.
    pub is_version_2: bool,
}

impl<'a> CgroupMount<'a> {
    /// Parses a mountinfo line. Returns `None` if it is not a cgroup mount.
    #[must_use]
    pub fn parse(line: &'a str) -> Option<CgroupMount<'a>> {
        let mount = MountLine::parse(line.as_bytes())?;
        let text = |field| str::from_utf8(field).ok();
        let (root, mount_point) = (Path::new(text(mount.root)?), Path::new(text(mount.mount_point)?));
        let (options, is_version_2) = (text(mount.superblock_options)?, mount.type_name == b"cgroup2");
        let is_cgroup = is_version_2 || mount.type_name == b"cgroup";
        is_cgroup.then_some(CgroupMount { root, mount_point, options, is_version_2 })
    }

    /// Returns a process's cgroup path relative to the mount point, given the text of its `/proc/PID/cgroup`.
    /// `is_this_hierarchy` selects the line by its controller list: `pids` in `8:pids:/path`, or the empty string in
    /// `0::/path` for cgroup v2.
    #[must_use]
    pub fn relative_path<'b>(
        &self,
        groups: &'b str,
        is_this_hierarchy: impl Fn(&str) -> bool,
    ) -> Option<&'b Path> {
        let mut paths = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let (_, path) = paths.find(|(controller_list, _)| is_this_hierarchy(controller_list))?;
        Path::new(path).strip_prefix(self.root).ok()
    }
}

/// Returns the file to which a process writes 0 to enter the cgroup. In cgroup v1 this is `tasks`, which moves one
/// thread and is much faster than `cgroup.procs`, since that waits for all forks and exits on the machine. The caller
/// must therefore still be single-threaded.
#[must_use]
pub fn membership_file(group: &Path) -> PathBuf {
    let tasks_file = group.join("tasks");
    if tasks_file.exists() { tasks_file } else { group.join("cgroup.procs") }
}
