//! The control groups of families: what each may take of its guest.
//!
//! ```text
//! the group that systemd delegates; without one, the nearest above the warden that may have limited subgroups
//! └── homing-guest-NODE-WARDEN   one family: its memory, its threads, its weight for the processors
//! ```
//! The first process of a family enters them before it starts any other, and as the last one it leaves and removes them:
//! so they vanish with the family, whatever has ended its warden. Where no group can be made, as in most containers,
//! there are the limits of processes alone; `homing doctor` says so.
//!
//! Versions 1 and 2 of control groups are a few files in a directory. No crate is worth it for those: `cgroups-rs` needs
//! some ninety packages, a client of D-Bus among them, `libcgroups` the formats of containers, and `controlgroup` knows
//! version 1 only.

mod delegation;
mod hierarchy;
mod tree;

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

pub use delegation::{Delegation, GUESTS_UNIT, accept_delegation, is_systemd_booted};
pub use hierarchy::CONTROLLERS;
use hierarchy::{Hierarchy, groups_of, hierarchies, hierarchies_with};
pub use tree::{Tree, entrance};

/// The groups of one family, one in each hierarchy that limits something here.
#[derive(Debug, Default)]
pub struct Groups {
    hierarchies: Vec<Hierarchy>,
    /// What it is called in each of them.
    name: String,
    limits: Vec<(&'static str, String)>,
    nice: u8,
}

impl Groups {
    /// Those of the family that this process is the warden of, which may have so much memory, and gives way to others as
    /// nice(1) says, by up to 19. None is made yet.
    #[must_use]
    pub fn of_family(node: NodeId, memory_bytes: u64, nice: u8) -> Groups {
        let nice = nice.min(19);
        let name = format!("{PREFIX}{node}-{}", std::process::id());
        let (memory, tasks) = (memory_bytes.to_string(), TASKS_MAX.to_string());
        let limits = vec![
            ("memory.max", memory.clone()),
            ("memory.swap.max", "0".to_owned()),
            ("memory.limit_in_bytes", memory.clone()),
            // With the swap.
            ("memory.memsw.limit_in_bytes", memory),
            ("pids.max", tasks),
            // Between groups these count, and the priorities of processes do not.
            ("cpu.weight.nice", nice.to_string()),
            ("cpu.shares", shares(nice).to_string()),
        ];
        Groups { hierarchies: hierarchies(), name, limits, nice }
    }

    /// What a family's processes begin with.
    pub(crate) fn nice(&self) -> i32 {
        self.nice.into()
    }

    /// How many processes of the family the kernel has killed for want of memory.
    #[must_use]
    pub fn memory_kills(&self) -> u64 {
        let dirs = self.hierarchies.iter().map(|hierarchy| hierarchy.roof.join(&self.name));
        let files = dirs.flat_map(|dir| MEMORY_EVENTS.map(|file| dir.join(file)));
        files.filter_map(|file| count(&fs::read_to_string(file).ok()?)).sum()
    }

    /// Enters the groups, with all that this process starts from now on. Where that fails, the family has no such limits.
    pub(crate) fn enter(&self) -> WayOut {
        sweep();
        let doors = self.hierarchies.iter().filter_map(|hierarchy| {
            // Whoever sweeps just now may take a new group for one that is left.
            let tried = (1..ATTEMPTS_MAX).map(|_| self.enter_one(hierarchy)).find(Result::is_ok);
            let door = tried.unwrap_or_else(|| self.enter_one(hierarchy));
            let dir = hierarchy.roof.display();
            door.inspect_err(|error| tracing::warn!(%dir, %error, "a family has no control group here")).ok()
        });
        WayOut(doors.collect())
    }

    fn enter_one(&self, Hierarchy { roof, own, .. }: &Hierarchy) -> io::Result<Door> {
        let dir = roof.join(&self.name);
        fs::create_dir_all(&dir)?;
        hand_down(roof);
        for (file, value) in &self.limits {
            write_if_there(&dir.join(file), value)?;
        }
        let door = Door {
            roof: File::open(roof)?,
            name: self.name.clone(),
            own: File::options().write(true).open(entrance(own))?,
        };
        fs::write(entrance(&dir), "0")?;
        Ok(door)
    }
}

/// The way out of a family's groups for a process that does not see them any more.
#[derive(Debug)]
pub(crate) struct WayOut(Vec<Door>);

#[derive(Debug)]
struct Door {
    roof: File,
    name: String,
    /// Takes processes out of the family's group.
    own: File,
}

impl WayOut {
    /// Must stay open.
    pub(crate) fn descriptors(&self) -> impl Iterator<Item = RawFd> {
        self.0.iter().flat_map(|door| [door.roof.as_raw_fd(), door.own.as_raw_fd()])
    }

    /// Leaves the groups, and removes them as soon as the last process of the family is gone.
    pub(crate) fn leave(self) {
        let deadline = Instant::now() + END_LIMIT;
        for Door { roof, name, mut own } in self.0 {
            // What cannot be left stays for the next family to sweep.
            let _ = own.write_all(b"0");
            while unlinkat(&roof, &name, AtFlags::REMOVEDIR) == Err(Errno::BUSY) && Instant::now() < deadline
            {
                thread::sleep(END_PAUSE);
            }
        }
    }
}

/// Removes the groups of families that have ended at one blow, with the process that was to do it.
pub fn sweep() {
    // Wardens of versions that ignore systemd create their groups as if there were none.
    let all =
        [Delegation::current(), Delegation::Unmanaged].into_iter().flat_map(|one| hierarchies_with(&one));
    let roofs: BTreeSet<PathBuf> = all.map(|hierarchy| hierarchy.roof).collect();
    let groups = roofs.into_iter().flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
    // The kernel keeps those that have a process.
    groups.filter(|group| is_family(group)).for_each(|group| drop(fs::remove_dir(group)));
}

/// Lets the families of these bodies have next to no processor time, or what they get again. It holds at once, wherever their
/// wardens were started from.
///
/// By a quota and not by a weight, which counts only among groups of the same parent, and would let threads wait for
/// seconds for the moment that they need to stop for a move.
///
/// # Errors
/// The kernel's.
pub fn yield_processors(bodies: impl Iterator<Item = u32>, yields: bool) -> io::Result<()> {
    let [of_version_2, of_version_1] = if yields { YIELDING } else { UNLIMITED };
    let families: BTreeSet<PathBuf> = bodies.flat_map(family_groups).collect();
    families.into_iter().try_for_each(|group| {
        write_if_there(&group.join("cpu.max"), of_version_2)?;
        write_if_there(&group.join("cpu.cfs_quota_us"), of_version_1)
    })
}

/// The groups of the family that a body belongs to.
fn family_groups(body: u32) -> impl Iterator<Item = PathBuf> {
    let groups = groups_of(body).into_iter();
    groups.filter_map(|group| group.ancestors().find(|dir| is_family(dir)).map(Path::to_owned))
}

/// What control groups can limit here, of [`CONTROLLERS`].
#[must_use]
pub fn controllers() -> Vec<&'static str> {
    let found = hierarchies();
    let is_there = |name: &&str| found.iter().any(|hierarchy| hierarchy.controllers.contains(name));
    CONTROLLERS.into_iter().filter(is_there).collect()
}

/// Returns how many more bytes all guests together may use, if their unit has a `MemoryMax=`.
#[must_use]
pub fn memory_left_bytes() -> Option<u64> {
    let delegation @ Delegation::Unit(_) = Delegation::current() else { return None };
    hierarchies_with(&delegation).iter().find_map(|hierarchy| memory_left_in(&hierarchy.roof))
}

fn memory_left_in(group: &Path) -> Option<u64> {
    let number = |file| fs::read_to_string(group.join(file)).ok()?.trim().parse::<u64>().ok();
    let versions = [("memory.max", "memory.current"), ("memory.limit_in_bytes", "memory.usage_in_bytes")];
    versions.into_iter().find_map(|(limit, usage)| Some(number(limit)?.saturating_sub(number(usage)?)))
}

/// Whether a group belongs to one family.
fn is_family(group: &Path) -> bool {
    group.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(PREFIX.as_bytes()))
}

/// The weight of a group that is as nice as a process: each step takes a fifth of it, as the kernel's own table does.
fn shares(nice: u8) -> u64 {
    ((0..nice).fold(1_024_000, |thousandths, _| thousandths * 4 / 5) + 500) / 1000
}

/// Lets the groups below have the controllers of this one, in version 2.
fn hand_down(dir: &Path) {
    for controller in CONTROLLERS {
        // One that is not there leaves the group without its files.
        let _ = write_if_there(&dir.join("cgroup.subtree_control"), &format!("+{controller}"));
    }
}

/// A file that is not there belongs to another version, or to a controller of another hierarchy.
fn write_if_there(file: &Path, value: &str) -> io::Result<()> {
    if file.exists() { fs::write(file, value) } else { Ok(()) }
}

/// From the text of one of [`MEMORY_EVENTS`].
fn count(events: &str) -> Option<u64> {
    events.lines().find_map(|line| line.strip_prefix("oom_kill ")?.trim().parse().ok())
}

/// A twentieth of a processor: microseconds of the kernel's usual period of a tenth of a second.
const YIELDING: [&str; 2] = ["5000 100000", "5000"];
const UNLIMITED: [&str; 2] = ["max 100000", "-1"];

/// As many as `RLIMIT_NPROC` allows the family's user.
pub(crate) const TASKS_MAX: u64 = 4096 + 256;
const PREFIX: &str = "homing-guest-";
/// Of version 1 and 2.
const MEMORY_EVENTS: [&str; 2] = ["memory.oom_control", "memory.events"];
const ATTEMPTS_MAX: u32 = 5;
/// For the last processes of a family, which the kernel ends.
const END_LIMIT: Duration = Duration::from_secs(10);
const END_PAUSE: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests;
