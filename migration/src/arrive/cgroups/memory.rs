//! Measures how far a family is from an OOM kill, and has the kernel report its growth.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use machine::procfs;
use rustix::event::{EventfdFlags, eventfd};
use transport::NodeId;

use super::FamilyCgroups;
use super::hierarchy::{cgroups_of, hierarchies};

/// The memory that a process competes for with others: that of the machine, and of the cgroups above the process.
#[derive(Debug)]
pub struct MemoryPools {
    groups: Vec<PathBuf>,
    /// The cgroups that count the memory of all guest families, and what those may use together. The kernel does not
    /// enforce that, because it would kill one user's program for the growth of another's.
    guests: Option<(Vec<PathBuf>, u64)>,
}

impl MemoryPools {
    /// Returns the pools of this node's guest families, which may use `total_bytes` together.
    #[must_use]
    pub fn of_guests(node: NodeId, total_bytes: Option<u64>) -> MemoryPools {
        let groups: Vec<PathBuf> = hierarchies().into_iter().map(|hierarchy| hierarchy.parent).collect();
        if groups.is_empty() {
            return MemoryPools::of_process(std::process::id());
        }
        let totals = groups.iter().map(|parent| parent.join(super::total_cgroup_name(node))).collect();
        MemoryPools { groups, guests: total_bytes.map(|bytes| (totals, bytes)) }
    }

    /// Returns the pools of a local process.
    #[must_use]
    pub fn of_process(pid: u32) -> MemoryPools {
        MemoryPools { groups: cgroups_of(pid), guests: None }
    }

    /// Returns how many more bytes may be used until one of the pools has only its reserve left.
    #[must_use]
    pub fn spare_bytes(&self) -> u64 {
        let total = procfs::memory_bytes();
        let of_machine = procfs::available_memory_bytes().unwrap_or(total).saturating_sub(reserve(total));
        let of_guests = self.guests.as_ref().and_then(|(groups, limit)| {
            Some(limit.saturating_sub(groups.iter().find_map(|group| used_bytes_in(group))?))
        });
        let groups = self.groups.iter().flat_map(|group| group.ancestors());
        groups.filter_map(|group| spare_bytes_in(group, total)).chain(of_guests).fold(of_machine, u64::min)
    }
}

/// Returns the spare memory of a cgroup, if its limit is below the machine's memory.
fn spare_bytes_in(group: &Path, machine_bytes: u64) -> Option<u64> {
    let limit =
        ["memory.max", "memory.limit_in_bytes"].into_iter().find_map(|file| read_number(&group.join(file)));
    let limit = limit.filter(|limit| *limit < machine_bytes)?;
    Some(limit.saturating_sub(used_bytes_in(group)? + reserve(limit)))
}

/// Returns the memory of a cgroup that the kernel cannot simply drop.
fn used_bytes_in(group: &Path) -> Option<u64> {
    [(USAGE_V2, ""), (USAGE_V1, "total_")].into_iter().find_map(|(usage, prefix)| {
        let used = read_number(&group.join(usage))?;
        let statistics = fs::read_to_string(group.join("memory.stat")).ok()?;
        let fields = statistics.lines().filter_map(|line| line.strip_prefix(prefix)?.split_once(' '));
        let reclaimable = fields.filter(|(name, _)| RECLAIMABLE_FIELDS.contains(name));
        Some(used.saturating_sub(reclaimable.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum()))
    })
}

/// Returns the part of a pool that is kept for the time until a family has stopped. On a large machine it is less than the
/// 3 % at which the load balancer acts, because that can choose among all nodes.
fn reserve(pool_bytes: u64) -> u64 {
    (pool_bytes / 50).max(SMALL_POOL_RESERVE_BYTES.min(pool_bytes / 5))
}

/// Wakes the pollers of a descriptor when a family's memory passes a level, so that an idle family needs no polling.
#[derive(Debug)]
pub struct MemoryAlarm {
    group: PathBuf,
    /// An eventfd with cgroup v1, and `memory.events` with v2.
    descriptor: Arc<OwnedFd>,
    /// With cgroup v1, the registered levels. They last as long as the eventfd.
    thresholds: Option<BTreeSet<u64>>,
}

impl MemoryAlarm {
    /// Returns `None` if the family has no memory cgroup.
    #[must_use]
    pub fn new(cgroups: &FamilyCgroups) -> Option<MemoryAlarm> {
        cgroups.hierarchies.iter().find_map(|hierarchy| {
            let group = cgroups.dir_in(hierarchy);
            let (descriptor, thresholds) = if group.join(USAGE_V1).exists() {
                (eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).ok()?, Some(BTreeSet::new()))
            } else {
                (File::open(group.join("memory.events")).ok()?.into(), None)
            };
            Some(MemoryAlarm { group, descriptor: Arc::new(descriptor), thresholds })
        })
    }

    /// Returns the descriptor. It stays readable, so it needs edge-triggered polling.
    #[must_use]
    pub fn descriptor(&self) -> &OwnedFd {
        &self.descriptor
    }

    /// Returns the memory that is charged to the family.
    #[must_use]
    pub fn used_bytes(&self) -> Option<u64> {
        read_number(&self.group.join(if self.thresholds.is_some() { USAGE_V1 } else { USAGE_V2 }))
    }

    /// Requests a wakeup before the family has grown from `used` bytes to more than `level`. With cgroup v2 the kernel
    /// also slows the family down beyond that level.
    ///
    /// # Errors
    /// Fails if the cgroup is gone, or no thread can be started.
    pub fn set(&mut self, used: u64, level: u64) -> io::Result<()> {
        let level = level.max(used + 1).next_multiple_of(LEVEL_STEP_BYTES);
        let Some(thresholds) = &mut self.thresholds else {
            return fs::write(self.group.join("memory.high"), level.to_string());
        };
        if thresholds.range(used + 1..=level).next().is_some() {
            return Ok(());
        }
        let (usage, eventfd) = (File::open(self.group.join(USAGE_V1))?, Arc::clone(&self.descriptor));
        let control = self.group.join("cgroup.event_control");
        // The write waits for an RCU grace period, which would delay the family's calls.
        thread::Builder::new().spawn(move || {
            match fs::write(control, format!("{} {} {level}", eventfd.as_raw_fd(), usage.as_raw_fd())) {
                // The kernel does not report a level that the family has passed in the meantime.
                Ok(()) => _ = rustix::io::write(&eventfd, &1u64.to_ne_bytes()),
                Err(error) => tracing::debug!(%error, "cannot register a memory threshold"),
            }
        })?;
        thresholds.insert(level);
        Ok(())
    }

    /// Stops slowing the family down, because a thread that the kernel delays cannot be frozen.
    ///
    /// # Errors
    /// Fails if the cgroup's file cannot be written.
    pub fn clear(&self) -> io::Result<()> {
        super::write_if_exists(&self.group.join("memory.high"), "max")
    }
}

pub(super) fn read_number(file: &Path) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

const USAGE_V1: &str = "memory.usage_in_bytes";
const USAGE_V2: &str = "memory.current";
const RECLAIMABLE_FIELDS: [&str; 3] = ["active_file", "inactive_file", "slab_reclaimable"];
const SMALL_POOL_RESERVE_BYTES: u64 = 64 << 20;
/// Levels are multiples of this, which limits the number of thresholds.
const LEVEL_STEP_BYTES: u64 = 1 << 20;
