//! Parsing of cgroup mounts.

use std::path::{Path, PathBuf};

/// A mounted cgroup hierarchy, parsed from a line of `/proc/self/mountinfo` (see proc_pid_mountinfo(5)).
#[derive(Clone, Copy, Debug)]
pub struct Tree<'a> {
    /// The cgroup that is visible at the mount point.
    root: &'a Path,
    /// Directory on which the hierarchy is mounted.
    pub at: &'a Path,
    /// Superblock options. In cgroup v1 they list the controllers; in v2 they are irrelevant.
    pub options: &'a str,
    /// Whether this is cgroup v2.
    pub is_version_2: bool,
}

impl<'a> Tree<'a> {
    /// Parses a mountinfo line. Returns `None` if it is not a cgroup mount.
    #[must_use]
    pub fn mounted(line: &'a str) -> Option<Tree<'a>> {
        let (place, kind) = line.split_once(" - ")?;
        let [root, at] = place.split(' ').skip(3).take(2).collect::<Vec<_>>()[..] else { return None };
        let [kind, _, options] = kind.split(' ').collect::<Vec<_>>()[..] else { return None };
        let is_version_2 = kind == "cgroup2";
        let is_one = is_version_2 || kind == "cgroup";
        is_one.then_some(Tree { root: Path::new(root), at: Path::new(at), options, is_version_2 })
    }

    /// Returns a process's cgroup path relative to the mount point, given the text of its `/proc/PID/cgroup`.
    /// `is_this_hierarchy` selects the line by its controller list: `pids` in `8:pids:/path`, or the empty string in
    /// `0::/path` for cgroup v2.
    #[must_use]
    pub fn inside<'b>(&self, groups: &'b str, is_it: impl Fn(&str) -> bool) -> Option<&'b Path> {
        let mut paths = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let (_, path) = paths.find(|(purpose, _)| is_it(purpose))?;
        Path::new(path).strip_prefix(self.root).ok()
    }
}

/// Returns the file to which a process writes 0 to enter the cgroup. In cgroup v1 this is `tasks`, which moves one
/// thread and is much faster than `cgroup.procs`, since that waits for all forks and exits on the machine. The caller
/// must therefore still be single-threaded.
#[must_use]
pub fn entrance(group: &Path) -> PathBuf {
    let of_threads = group.join("tasks");
    if of_threads.exists() { of_threads } else { group.join("cgroup.procs") }
}
