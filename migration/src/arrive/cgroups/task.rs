//! The cgroup in which the kernel counts the memory of a job's task at its home.
//!
//! Unlike the processes' page tables, it includes memory that no process maps, such as a memfd or a file in `/dev/shm`.
//! It has no limit: a migration turns shared pages into copies, which must not kill a task that fits.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use machine::cgroup::{enter_with_retries, membership_file};
use machine::clock::unix_ms;

use super::hierarchy::hierarchies_with;
use super::{Delegation, write_if_exists};

/// The place for the cgroups of tasks.
#[derive(Debug)]
pub struct TaskCgroups(PathBuf);

impl TaskCgroups {
    /// Finds a place near this process's own cgroup. Returns `None` without a writable memory controller.
    #[must_use]
    pub fn find() -> Option<TaskCgroups> {
        let mut hierarchies = hierarchies_with(&Delegation::NoSystemd).into_iter();
        let parent = hierarchies.find(|hierarchy| hierarchy.controllers.contains(&"memory"))?.parent;
        write_if_exists(&parent.join("cgroup.subtree_control"), "+memory").ok()?;
        super::remove_empty_below(&parent);
        Some(TaskCgroups(parent))
    }

    /// Names a cgroup for the tasks that this process supervises, one at a time. Nothing is created yet.
    #[must_use]
    pub fn for_this_process(&self) -> TaskCgroup {
        // Nodes in different PID namespaces can share the place.
        let node = machine::procfs::network_namespace(0).unwrap_or(0);
        TaskCgroup(self.0.join(format!("{TASK_CGROUP_PREFIX}{node}-{}-{}", std::process::id(), unix_ms())))
    }
}

/// The cgroup of a task. It is removed on drop.
#[derive(Debug)]
pub struct TaskCgroup(PathBuf);

impl TaskCgroup {
    /// Returns the cgroup's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.0
    }

    /// Creates the cgroup if necessary, and moves this process into it. The process must have a single thread.
    ///
    /// # Errors
    /// Fails if the cgroup cannot be created or entered.
    pub fn enter(&self) -> io::Result<()> {
        enter_with_retries(|| {
            fs::create_dir_all(&self.0).and_then(|()| fs::write(membership_file(&self.0), "0"))
        })
    }
}

impl Drop for TaskCgroup {
    fn drop(&mut self) {
        // If this fails, a later cleanup removes it.
        let _ = fs::remove_dir(&self.0);
    }
}

/// The memory that the kernel has charged to a cgroup and cannot reclaim without swapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChargedMemory {
    /// Anonymous and shared memory, in bytes.
    pub total_bytes: u64,
    /// The part of it that is shared memory or files on tmpfs, and so can outlive the processes.
    pub shared_bytes: u64,
}

impl ChargedMemory {
    /// Reads the figures of a cgroup of version 1 or 2.
    #[must_use]
    pub fn read(dir: &Path) -> Option<ChargedMemory> {
        ChargedMemory::parse(&fs::read_to_string(dir.join("memory.stat")).ok()?)
    }

    fn parse(statistics: &str) -> Option<ChargedMemory> {
        let field = |name: &str| {
            statistics
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<u64>().ok())
        };
        let shared_bytes = field("shmem")?;
        // The first sum includes pages that `MADV_FREE` has given back. The second includes locked pages of files, and
        // the unmapped rest of huge pages.
        let by_kind = field("anon").or_else(|| field("rss"))? + shared_bytes;
        let by_list = field("active_anon")? + field("inactive_anon")? + field("unevictable")?;
        Some(ChargedMemory { total_bytes: by_kind.min(by_list), shared_bytes })
    }
}

pub(super) const TASK_CGROUP_PREFIX: &str = "homing-task-";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_memory_that_cannot_be_reclaimed_is_charged() {
        let lists = "inactive_anon 30\nactive_anon 10\nunevictable 2\n";
        for (kinds, total_bytes) in
            [("anon_thp 9\nanon 160\nshmem 7\n", 42), ("rss_huge 9\nrss 20\nshmem 7\n", 27)]
        {
            let charged = ChargedMemory::parse(&format!("{kinds}{lists}"));
            assert_eq!(charged, Some(ChargedMemory { total_bytes, shared_bytes: 7 }));
        }
    }
}
