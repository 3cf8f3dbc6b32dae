//! Per-family cgroups, which limit the resources that a family may use on its guest.
//!
//! ```text
//! the group that systemd delegates; without one, the nearest above the warden that may have limited subgroups
//! └── homing-all-guests-NODE         only with `--guest-memory`: counts the memory of all families together
//!     ├── homing-guest-NODE-WARDEN   one family: its memory limit, task limit and CPU weight
//!     └── homing-confined-HOME-UID-BYTES   one memory limit for all confined families, which have one user
//!         └── homing-guest-NODE-WARDEN
//! ```
//! A family's first process enters the cgroups before it starts any other. It is also the last to exit, and then leaves
//! and removes them, so they disappear with the family however its warden ended. Where no cgroup can be created, as in
//! most containers, only the per-process resource limits apply; `homing doctor` reports this.
//!
//! The cgroup v1 and v2 interfaces are just a few files, so no crate is used: `cgroups-rs` needs about ninety packages
//! including a D-Bus client, `libcgroups` needs the container formats, and `controlgroup` supports only v1.

mod delegation;
mod hierarchy;
mod memory;
mod task;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, unlinkat};
use rustix::io::Errno;
use transport::NodeId;

pub use delegation::{Delegation, GUESTS_UNIT, accept_delegation};
pub use hierarchy::CONTROLLERS;
use hierarchy::{Hierarchy, cgroups_of, hierarchies, hierarchies_with};
use machine::cgroup::{enter_with_retries, membership_file};
pub use memory::{MemoryAlarm, MemoryPools};
pub use task::{ChargedMemory, TaskCgroup, TaskCgroups};

/// The cgroups of one family: one in each hierarchy that has a relevant controller.
#[derive(Debug, Default)]
pub struct FamilyCgroups {
    hierarchies: Vec<Hierarchy>,
    /// Name of the cgroup, the same in every hierarchy.
    name: String,
    limits: Vec<(&'static str, String)>,
    nice: u8,
    /// Name of the cgroup that contains all families of the node, if there is one.
    total: Option<String>,
    /// Name of the cgroup below that one, whose memory limit the family shares with others of its user.
    user: Option<String>,
}

impl FamilyCgroups {
    /// Describes the cgroups for the family of this warden process, with the given memory limit and nice value (at most
    /// 19). Nothing is created yet.
    #[must_use]
    pub fn for_family(node: NodeId, memory_bytes: u64, nice: u8) -> FamilyCgroups {
        let nice = nice.min(19);
        let name = format!("{FAMILY_CGROUP_PREFIX}{node}-{}", std::process::id());
        let (memory, tasks) = (memory_bytes.to_string(), FAMILY_PIDS_MAX.to_string());
        let limits = vec![
            ("memory.max", memory.clone()),
            ("memory.swap.max", "0".to_owned()),
            ("memory.limit_in_bytes", memory.clone()),
            // Limit for memory plus swap.
            ("memory.memsw.limit_in_bytes", memory),
            ("pids.max", tasks),
            // CPU time is divided between cgroups by these weights, not by the nice values of their processes.
            ("cpu.weight.nice", nice.to_string()),
            ("cpu.shares", cpu_shares(nice).to_string()),
        ];
        FamilyCgroups { hierarchies: hierarchies(), name, limits, nice, total: None, user: None }
    }

    /// Puts the family into a cgroup that counts the memory of all families of the node.
    #[must_use]
    pub fn with_total(self, node: NodeId) -> FamilyCgroups {
        FamilyCgroups { total: Some(total_cgroup_name(node)), ..self }
    }

    /// Applies the family's limit of `memory_bytes` to all of this user's families for which this is called. It is for
    /// those that cannot be sent home. One limit for all users would kill a program for the growth of another user's.
    pub fn share_limit_with_user(&mut self, home: NodeId, uid: u32, memory_bytes: u64) {
        // The limit is part of the name, so that an agent with a lower one kills no running family.
        self.user = Some(format!("{USER_CGROUP_PREFIX}{}-{uid}-{memory_bytes}", home.to_hex()));
    }

    /// Returns whether the node has families with another [shared limit](Self::share_limit_with_user), so that the two
    /// limits together would exceed the total. Call it once the cgroups exist, so that one of two arrivals sees the other.
    #[must_use]
    pub fn has_rival_limit(&self) -> bool {
        let (Some(total), Some(user)) = (&self.total, &self.user) else { return false };
        let totals = self.hierarchies.iter().flat_map(|hierarchy| fs::read_dir(hierarchy.parent.join(total)));
        let mut groups = totals.flatten().flatten().map(|entry| entry.path());
        groups.any(|group| has_prefix(&group, USER_CGROUP_PREFIX) && !group.ends_with(user))
    }

    /// Returns the names of the cgroups that the family shares with others in this hierarchy, outermost first.
    fn shared_in(&self, hierarchy: &Hierarchy) -> impl Iterator<Item = &String> {
        self.total.iter().chain(&self.user).filter(|_| hierarchy.controllers.contains(&"memory"))
    }

    /// Returns the path of the family's cgroup, relative to the hierarchy's parent.
    fn path_in(&self, hierarchy: &Hierarchy) -> PathBuf {
        self.shared_in(hierarchy).chain([&self.name]).collect()
    }

    fn dir_in(&self, hierarchy: &Hierarchy) -> PathBuf {
        hierarchy.parent.join(self.path_in(hierarchy))
    }

    /// Returns the initial nice value of the family's processes.
    pub(crate) fn nice(&self) -> i32 {
        self.nice.into()
    }

    /// Gives the family the CPU weight of `count` families with its nice value.
    ///
    /// # Errors
    /// Fails if a cgroup file cannot be written.
    pub fn multiply_cpu_weight(&self, count: u64) -> io::Result<()> {
        let shares = cpu_shares(self.nice) * count;
        self.hierarchies.iter().map(|hierarchy| self.dir_in(hierarchy)).try_for_each(|dir| {
            // The default weight is 1024 in cgroup v1, and 100 in v2.
            write_if_exists(&dir.join("cpu.weight"), &((shares * 100 + 512) / 1024).to_string())?;
            write_if_exists(&dir.join("cpu.shares"), &shares.to_string())
        })
    }

    /// Returns how many of the family's processes the OOM killer has killed.
    #[must_use]
    pub fn oom_kills(&self) -> u64 {
        let dirs = self.hierarchies.iter().map(|hierarchy| self.dir_in(hierarchy));
        let files = dirs.flat_map(|dir| OOM_EVENT_FILES.map(|file| dir.join(file)));
        files.filter_map(|file| parse_oom_kills(&fs::read_to_string(file).ok()?)).sum()
    }

    /// Creates the cgroups and moves this process, and so all its future children, into them. Where that fails, the
    /// family runs without those limits.
    pub(crate) fn enter(&self) -> CgroupCleanup {
        remove_stale_cgroups();
        let handles = self.hierarchies.iter().filter_map(|hierarchy| {
            let handle = enter_with_retries(|| self.enter_hierarchy(hierarchy));
            let dir = hierarchy.parent.display();
            handle.inspect_err(|error| tracing::warn!(%dir, %error, "cannot create a cgroup for the family; its limits do not apply")).ok()
        });
        CgroupCleanup(handles.collect())
    }

    fn enter_hierarchy(&self, hierarchy: &Hierarchy) -> io::Result<CgroupRemovalFds> {
        let Hierarchy { parent, exit_cgroup, .. } = hierarchy;
        let dir = self.dir_in(hierarchy);
        fs::create_dir_all(&dir)?;
        enable_controllers(parent);
        let mut shared = parent.clone();
        for name in self.shared_in(hierarchy) {
            shared.push(name);
            enable_controllers(&shared);
            if self.user.as_ref() == Some(name) {
                let mut limits = self.limits.iter().filter(|(file, _)| file.starts_with("memory."));
                limits.try_for_each(|(file, value)| write_if_exists(&shared.join(file), value))?;
            }
        }
        for (file, value) in &self.limits {
            write_if_exists(&dir.join(file), value)?;
        }
        let handle = CgroupRemovalFds {
            parent_dir: File::open(parent)?,
            path: self.path_in(hierarchy),
            exit_cgroup_procs: File::options().write(true).open(membership_file(exit_cgroup))?,
        };
        fs::write(membership_file(&dir), "0")?;
        Ok(handle)
    }
}

/// Open handles with which a process can leave and remove a family's cgroups after it has lost access to their paths.
#[derive(Debug)]
pub(crate) struct CgroupCleanup(Vec<CgroupRemovalFds>);

/// Open files with which a process can leave and remove the family's cgroup in one hierarchy.
#[derive(Debug)]
struct CgroupRemovalFds {
    parent_dir: File,
    path: PathBuf,
    /// The membership file of the cgroup to which the process moves when it leaves the family's cgroup.
    exit_cgroup_procs: File,
}

impl CgroupCleanup {
    /// Returns the descriptors that must stay open so that the process can leave and remove the cgroups later.
    pub(crate) fn descriptors(&self) -> impl Iterator<Item = RawFd> {
        self.0.iter().flat_map(|handle| [handle.parent_dir.as_raw_fd(), handle.exit_cgroup_procs.as_raw_fd()])
    }

    /// Leaves the cgroups, and removes them as soon as the family's last process has exited.
    pub(crate) fn leave(self) {
        let deadline = Instant::now() + REMOVE_TIMEOUT;
        for CgroupRemovalFds { parent_dir: parent, path, exit_cgroup_procs: mut original } in self.0 {
            // If leaving fails, the cgroup remains until the next family cleans it up.
            let _ = original.write_all(b"0");
            while unlinkat(&parent, &path, AtFlags::REMOVEDIR) == Err(Errno::BUSY)
                && Instant::now() < deadline
            {
                thread::sleep(REMOVE_RETRY_INTERVAL);
            }
            // This fails unless the family was the last in a shared cgroup.
            let _ =
                path.ancestors().skip(1).try_for_each(|shared| unlinkat(&parent, shared, AtFlags::REMOVEDIR));
        }
    }
}

/// Removes stale cgroups of families and tasks that were killed together with the process responsible for removing them.
pub fn remove_stale_cgroups() {
    // Wardens of versions that ignore systemd create their groups as if there were none.
    let all =
        [Delegation::current(), Delegation::NoSystemd].into_iter().flat_map(|one| hierarchies_with(&one));
    let parents: BTreeSet<PathBuf> = all.map(|hierarchy| hierarchy.parent).collect();
    parents.iter().for_each(|parent| remove_empty_below(parent));
}

fn remove_empty_below(parent: &Path) {
    for group in fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let is_shared = has_prefix(&group, TOTAL_CGROUP_PREFIX) || has_prefix(&group, USER_CGROUP_PREFIX);
        if is_shared {
            remove_empty_below(&group);
        }
        if is_shared || is_family_cgroup(&group) || has_prefix(&group, task::TASK_CGROUP_PREFIX) {
            // The kernel refuses to remove a cgroup that still contains a process.
            let _ = fs::remove_dir(group);
        }
    }
}

/// Throttles the families of these bodies to almost no CPU time, or lifts the throttle. It takes effect immediately,
/// whichever cgroup their wardens were started in.
///
/// This uses a quota and not a weight. A weight counts only among sibling cgroups, and could make threads wait seconds
/// for the CPU time that they need to stop for a migration.
///
/// # Errors
/// Fails if a cgroup file cannot be written.
pub fn throttle_cpu(bodies: impl Iterator<Item = u32>, throttled: bool) -> io::Result<()> {
    let [quota_v2, quota_v1] = if throttled { THROTTLED_CPU_QUOTA } else { UNLIMITED_CPU_QUOTA };
    let families: BTreeSet<PathBuf> = bodies.flat_map(family_cgroups).collect();
    families.into_iter().try_for_each(|group| {
        write_if_exists(&group.join("cpu.max"), quota_v2)?;
        write_if_exists(&group.join("cpu.cfs_quota_us"), quota_v1)
    })
}

/// Returns the cgroups of the family that a body belongs to.
fn family_cgroups(body: u32) -> impl Iterator<Item = PathBuf> {
    let groups = cgroups_of(body).into_iter();
    groups.filter_map(|group| group.ancestors().find(|dir| is_family_cgroup(dir)).map(Path::to_owned))
}

/// Returns those of [`CONTROLLERS`] that are usable on this node.
#[must_use]
pub fn controllers() -> Vec<&'static str> {
    let found = hierarchies();
    let is_available = |name: &&str| found.iter().any(|hierarchy| hierarchy.controllers.contains(name));
    CONTROLLERS.into_iter().filter(is_available).collect()
}

/// Returns how many more bytes all guest processes together may use, if their systemd unit has a `MemoryMax=`.
#[must_use]
pub fn memory_left_bytes() -> Option<u64> {
    let delegation @ Delegation::SystemdUnit(_) = Delegation::current() else { return None };
    hierarchies_with(&delegation).iter().find_map(|hierarchy| memory_left_in(&hierarchy.parent))
}

fn memory_left_in(group: &Path) -> Option<u64> {
    let number = |file| memory::read_number(&group.join(file));
    let versions = [("memory.max", "memory.current"), ("memory.limit_in_bytes", "memory.usage_in_bytes")];
    versions.into_iter().find_map(|(limit, usage)| Some(number(limit)?.saturating_sub(number(usage)?)))
}

/// Returns whether a cgroup directory belongs to a family.
fn is_family_cgroup(group: &Path) -> bool {
    has_prefix(group, FAMILY_CGROUP_PREFIX)
}

fn has_prefix(group: &Path, prefix: &str) -> bool {
    group.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(prefix.as_bytes()))
}

fn total_cgroup_name(node: NodeId) -> String {
    format!("{TOTAL_CGROUP_PREFIX}{node}")
}

/// Converts a nice value to `cpu.shares`. Each step lowers the weight by a fifth, as in the kernel's own table.
fn cpu_shares(nice: u8) -> u64 {
    ((0..nice).fold(1_024_000, |thousandths, _| thousandths * 4 / 5) + 500) / 1000
}

/// Enables the controllers for the children of this cgroup (v2 only).
fn enable_controllers(dir: &Path) {
    for controller in CONTROLLERS {
        // If a controller is unavailable, the child cgroup just lacks its files.
        let _ = write_if_exists(&dir.join("cgroup.subtree_control"), &format!("+{controller}"));
    }
}

/// Writes a control file if it exists. A missing file belongs to the other cgroup version or to another hierarchy.
fn write_if_exists(file: &Path, value: &str) -> io::Result<()> {
    if file.exists() { fs::write(file, value) } else { Ok(()) }
}

/// Parses the OOM kill count from one of the [`OOM_EVENT_FILES`] files.
fn parse_oom_kills(events: &str) -> Option<u64> {
    events.lines().find_map(|line| line.strip_prefix("oom_kill ")?.trim().parse().ok())
}

/// CPU quota of 5 % of one core for cgroup v2 and v1, in microseconds per default period of 100 ms.
const THROTTLED_CPU_QUOTA: [&str; 2] = ["5000 100000", "5000"];
const UNLIMITED_CPU_QUOTA: [&str; 2] = ["max 100000", "-1"];

/// Maximum number of tasks in a family, the same as `RLIMIT_NPROC` of the family's user.
pub(crate) const FAMILY_PIDS_MAX: u64 = 4096 + 256;
const FAMILY_CGROUP_PREFIX: &str = "homing-guest-";
const USER_CGROUP_PREFIX: &str = "homing-confined-";
const TOTAL_CGROUP_PREFIX: &str = "homing-all-guests-";
/// The files that contain the OOM kill count, in cgroup v1 and v2.
const OOM_EVENT_FILES: [&str; 2] = ["memory.oom_control", "memory.events"];
/// How long to wait for the kernel to kill a family's last processes.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(10);
const REMOVE_RETRY_INTERVAL: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests;
