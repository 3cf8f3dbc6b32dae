//! Finds the cgroup hierarchies in which this process can create cgroups.

use std::fs;
use std::path::{Path, PathBuf};

use machine::cgroup::CgroupMount;
use rustix::fs::{Access, access};

use super::delegation::{Delegation, GUESTS_UNIT, IDLE_SUBGROUP};

/// A mounted cgroup hierarchy that has at least one of the memory, pids and cpu controllers.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Hierarchy {
    /// The cgroup under which family cgroups are created.
    pub(super) parent: PathBuf,
    /// The cgroup that a family's last process moves to, so that it can remove the family's cgroup.
    pub(super) exit_cgroup: PathBuf,
    /// Those of [`CONTROLLERS`] that this hierarchy has.
    pub(super) controllers: Vec<&'static str>,
}

/// Returns all hierarchies in which this process may create cgroups.
pub(super) fn hierarchies() -> Vec<Hierarchy> {
    hierarchies_with(&Delegation::current())
}

/// Returns the cgroup hierarchies that this process could use, given what systemd has delegated.
pub(super) fn hierarchies_with(delegation: &Delegation) -> Vec<Hierarchy> {
    let (mounts, own) = (read_or_empty("/proc/self/mountinfo"), read_or_empty("/proc/self/cgroup"));
    let usable = |hierarchy: &Hierarchy| access(&hierarchy.parent, Access::WRITE_OK).is_ok();
    mounts.lines().filter_map(|line| choose_hierarchy(line, &own, delegation)).filter(usable).collect()
}

/// Chooses the parent of the family cgroups in the hierarchy of the `mountinfo` line `mount`. `own` is the text of this
/// process's `/proc/PID/cgroup`.
fn choose_hierarchy(mount: &str, own: &str, delegation: &Delegation) -> Option<Hierarchy> {
    match delegation {
        Delegation::SystemdUnit(groups) => delegated_hierarchy(mount, groups),
        Delegation::NotDelegated | Delegation::NoSystemd => undelegated_hierarchy(mount, own),
    }
}

/// Returns the cgroup subtree that systemd has delegated for guest processes. `groups` is the text of
/// `/proc/PID/cgroup` with which the unit's process was started.
pub(super) fn delegated_hierarchy(mount: &str, groups: &str) -> Option<Hierarchy> {
    let MountedCgroup { path: parent, controllers, .. } = find_own_cgroup(mount, groups)?;
    let controllers = controllers.unwrap_or_else(|| v2_controllers(&parent));
    let exit_cgroup = parent.join(IDLE_SUBGROUP);
    // In a tree of version 1 whose controller is not delegated, the process is in one of systemd's own groups.
    parent.ends_with(GUESTS_UNIT).then_some(Hierarchy { exit_cgroup, parent, controllers })
}

/// Returns the cgroups of a process in all hierarchies that have a relevant controller.
pub(super) fn cgroups_of(pid: u32) -> Vec<PathBuf> {
    let (mounts, own) = (read_or_empty("/proc/self/mountinfo"), read_or_empty(format!("/proc/{pid}/cgroup")));
    mounts.lines().filter_map(|line| find_own_cgroup(line, &own)).map(|group| group.path).collect()
}

/// The cgroup of a process in one hierarchy.
struct MountedCgroup<'a> {
    path: PathBuf,
    /// Mount point of the hierarchy.
    mount_point: &'a Path,
    /// The controllers in cgroup v1, where they belong to the whole hierarchy. `None` in v2.
    controllers: Option<Vec<&'static str>>,
}

/// Finds a process's cgroup from a line of `/proc/self/mountinfo` (proc_pid_mountinfo(5)) and the text of its
/// `/proc/PID/cgroup`.
fn find_own_cgroup<'a>(mount: &'a str, groups: &str) -> Option<MountedCgroup<'a>> {
    let tree = CgroupMount::parse(mount)?;
    let v1_controllers = relevant_controllers(tree.options);
    let inside = tree.relative_path(groups, |controller_list| match tree.is_version_2 {
        true => controller_list.is_empty(),
        false => v1_controllers.iter().any(|name| relevant_controllers(controller_list).contains(name)),
    })?;
    let path = tree.mount_point.join(inside).components().collect();
    let controllers = (!tree.is_version_2).then_some(v1_controllers);
    Some(MountedCgroup { path, mount_point: tree.mount_point, controllers })
}

fn undelegated_hierarchy(mount: &str, groups: &str) -> Option<Hierarchy> {
    let MountedCgroup { path: own, mount_point, controllers } = find_own_cgroup(mount, groups)?;
    if let Some(controllers) = controllers {
        return Some(Hierarchy { parent: own.clone(), exit_cgroup: own, controllers });
    }
    let mut ancestors = own.ancestors().take_while(|dir| dir.starts_with(mount_point));
    let parent = ancestors.find(|dir| can_limit_children(dir))?.to_owned();
    Some(Hierarchy { controllers: v2_controllers(&parent), parent, exit_cgroup: own })
}

/// Returns whether a v2 cgroup can limit its children. Except for the root, a cgroup that contains processes cannot.
fn can_limit_children(dir: &Path) -> bool {
    let is_root = !dir.join("cgroup.type").exists();
    !v2_controllers(dir).is_empty() && (is_root || read_or_empty(dir.join("cgroup.procs")).is_empty())
}

/// Returns those of [`CONTROLLERS`] that are available in a v2 cgroup.
fn v2_controllers(dir: &Path) -> Vec<&'static str> {
    relevant_controllers(&read_or_empty(dir.join("cgroup.controllers")))
}

/// Returns those of [`CONTROLLERS`] that occur in a list.
fn relevant_controllers(list: &str) -> Vec<&'static str> {
    let has = |wanted: &&str| list.split([',', ' ', '\n']).any(|one| one == *wanted);
    CONTROLLERS.into_iter().filter(has).collect()
}

fn read_or_empty(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// The cgroup controllers that homing uses.
pub const CONTROLLERS: [&str; 3] = ["memory", "pids", "cpu"];

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "9:name=systemd:/\n8:pids:/\n5:cpu,cpuacct:/\n4:memory:/job/7\n0::/service/agent\n";

    #[test]
    fn hierarchies_of_version_1_are_found_by_their_controllers() {
        let found = |line| undelegated_hierarchy(line, OWN).map(|found| (found.parent, found.controllers));
        for (line, parent, controller) in [
            (
                "30 20 0:27 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory",
                "/sys/fs/cgroup/memory/job/7",
                "memory",
            ),
            ("30 20 0:27 /job /mnt rw,relatime shared:5 - cgroup cgroup rw,memory", "/mnt/7", "memory"),
            ("31 20 0:28 / /sys/fs/cgroup/pids rw - cgroup none rw,pids", "/sys/fs/cgroup/pids", "pids"),
            ("32 20 0:29 / /cpu rw - cgroup none rw,cpu,cpuacct", "/cpu", "cpu"),
        ] {
            assert_eq!(found(line), Some((parent.into(), vec![controller])), "{line}");
        }
        for other in [
            "33 20 0:30 / /sys/fs/cgroup/systemd rw - cgroup none rw,xattr,name=systemd",
            "34 20 0:31 / /proc rw - proc proc rw",
            "35 20 0:27 /elsewhere /mnt rw - cgroup cgroup rw,memory",
            "",
        ] {
            assert_eq!(found(other), None, "{other}");
        }
    }

    #[test]
    fn only_the_delegated_subtree_is_used_if_there_is_one() {
        let root = tempfile::tempdir().unwrap();
        let unit = root.path().join(GUESTS_UNIT);
        for group in [root.path().join("system.slice"), unit.clone()] {
            fs::create_dir(&group).unwrap();
            fs::write(group.join("cgroup.controllers"), "io memory pids\n").unwrap();
        }
        let mount = format!("36 20 0:32 / {} rw - cgroup2 cgroup2 rw,nsdelegate", root.path().display());
        let found = |delegation| choose_hierarchy(&mount, "0::/system.slice/homing.service\n", &delegation);
        assert_eq!(found(Delegation::NoSystemd).unwrap().parent, root.path().join("system.slice"));
        assert_eq!(found(Delegation::NotDelegated), found(Delegation::NoSystemd));
        let expected =
            Hierarchy { exit_cgroup: unit.join("idle"), parent: unit, controllers: vec!["memory", "pids"] };
        assert_eq!(found(Delegation::SystemdUnit("0::/homing-guests.service\n".into())), Some(expected));
    }

    #[test]
    fn in_version_1_only_delegated_controllers_are_used() {
        let unit = Delegation::SystemdUnit("8:pids:/homing-guests.service\n4:memory:/system.slice\n".into());
        let found = |mount| choose_hierarchy(mount, OWN, &unit).map(|found| found.parent);
        let pids = found("31 20 0:28 / /pids rw - cgroup none rw,pids");
        assert_eq!(pids, Some("/pids/homing-guests.service".into()));
        assert_eq!(found("30 20 0:27 / /memory rw - cgroup none rw,memory"), None);
    }

    /// The layout under a container manager: its own cgroup has no process, and contains the agent's cgroup.
    #[test]
    fn in_version_2_the_nearest_group_without_processes_is_used() {
        let root = tempfile::tempdir().unwrap();
        let put = |dir: &str, file: &str, text: &str| {
            let dir = root.path().join(dir);
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join(file), text).unwrap();
        };
        let line = format!("36 20 0:32 / {} rw - cgroup2 cgroup2 rw,nsdelegate", root.path().display());
        let found = || undelegated_hierarchy(&line, OWN).map(|found| (found.parent, found.controllers));
        for dir in ["service", "service/agent"] {
            put(dir, "cgroup.controllers", "cpuset cpu memory pids\n");
            put(dir, "cgroup.type", "domain\n");
            put(dir, "cgroup.procs", "");
        }
        put("service/agent", "cgroup.procs", "12\n");
        assert_eq!(found(), Some((root.path().join("service"), vec!["memory", "pids", "cpu"])));
        put("service", "cgroup.procs", "13\n");
        assert_eq!(found(), None);
        put(".", "cgroup.controllers", "memory\n");
        assert_eq!(found(), Some((root.path().to_owned(), vec!["memory"])));
    }
}
