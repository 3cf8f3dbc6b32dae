//! Reads the memory layout of a process, and finds the mappings that prevent it from migrating.

use std::fs::File;
use std::io;
use std::ops::Range;

use machine::pid::{KernelPid, LocalPid};
use machine::procfs::{self, MapLine};
use machine::reason::{Reason, ReasonCode};

use crate::addresses::{FIRST_RESERVED_REGION, RESERVED_REGION_STRIDE};
use crate::arrive::sharing::{self, SharedMemory};
use crate::leave::{obstacles, segments};
use crate::process::scratch;
use crate::travel::home_shared::{SharedMemoryPlan, split_mapping};
use crate::travel::image::{Advice, Backing, Layout, MadviseHints, SpecialVma, Vma};
use crate::travel::{protection_keys, shared};

/// Returns why a mapping prevents the process from migrating.
fn mapping_obstacle(map: &MapLine, code: ReasonCode, text: &str) -> Reason {
    let separator = if map.name.is_empty() { "" } else { " " };
    code.because(format!("{:x}-{:x}{separator}{}: {text}", map.start, map.end, map.name))
}

/// Names a System V segment by its ID, because `/proc/PID/maps` calls every segment "deleted".
fn segment_obstacle(pid: LocalPid, id: u64) -> Reason {
    let text = if segments::is_in_our_ipc_namespace(pid) {
        format!(
            "other processes can attach it; the process can move once the segment is marked for removal, with \
             IPC_RMID or `ipcrm -m {id}`"
        )
    } else {
        "it belongs to another IPC namespace".to_owned()
    };
    ReasonCode::SharedMemory.because(format!("System V shared memory segment {id}: {text}"))
}

/// Where a process is being inspected. File mappings are real at home; on a guest they are anonymous memory registered
/// with a userfaultfd.
#[derive(Clone, Debug)]
pub enum InspectedAt {
    /// An unmodified process at home. All its shared memory is [`Backing::Shared`].
    Home,
    /// A process that is leaving home with this plan, and whose writes homing may be tracking.
    HomeWriteTracked(SharedMemoryPlan),
    /// A body on a guest. The mappings that homing has added are omitted.
    Guest {
        /// The address range of the body's reserved region.
        reserved: Range<u64>,
        /// The kernel's special mappings at home, which replace whatever is mapped at those addresses here.
        special: Vec<SpecialVma>,
        /// Memory that the body shares with other processes of its family.
        shared: SharedMemory,
        /// The sorted ranges of the shared memory that stays at home.
        home_shared: Vec<Range<u64>>,
    },
}

/// Reads the layout of a process and lists the mappings that prevent migration.
///
/// # Errors
/// Fails if `/proc/PID` cannot be read.
pub fn read(pid: impl KernelPid, site: &InspectedAt) -> io::Result<(Layout, Vec<Reason>)> {
    let pid = pid.local();
    from_mappings(pid, procfs::maps_with_flags(pid)?, site)
}

/// Like [`read`], for mappings and their flags that the caller has read.
///
/// # Errors
/// Fails if `/proc/PID` cannot be read.
pub fn from_mappings(
    pid: LocalPid,
    mappings: Vec<(MapLine, Vec<String>)>,
    site: &InspectedAt,
) -> io::Result<(Layout, Vec<Reason>)> {
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    let mut layout = Layout::default();
    let mut obstacles = Vec::new();
    for (map, flags) in mappings {
        let belongs_to_homing = match site {
            InspectedAt::Home | InspectedAt::HomeWriteTracked(_) => {
                scratch::is_leftover_scratch(&map, &memory)
            }
            InspectedAt::Guest { reserved, special, .. } => {
                reserved.contains(&map.start)
                    || special.iter().any(|vma| (vma.start..vma.end).contains(&map.start))
            }
        };
        if belongs_to_homing || map.name == "[vsyscall]" {
            continue;
        }
        if map.is_vdso_related() {
            layout.special_vmas.push(SpecialVma { name: map.name, start: map.start, end: map.end });
            continue;
        }
        if let Some(id) = map.sysv_segment_id()
            && !segments::may_migrate_shm(pid, &map, &memory)
        {
            obstacles.push(segment_obstacle(pid, id));
        }
        let vma = classify_mapping(pid, &map, &flags, site, &mut obstacles);
        if let Some(key) = procfs::protection_key(&flags) {
            layout.keys.push((vma.start, key));
            if !matches!(site, InspectedAt::Guest { .. }) && !protection_keys::may_leave(&vma) {
                obstacles.push(mapping_obstacle(
                    &map,
                    KEYED_DATA,
                    "data with a protection key (pkey_mprotect)",
                ));
            }
        }
        match site {
            InspectedAt::Guest { home_shared, .. } => split_mapping(vma, home_shared, &mut layout.vmas),
            InspectedAt::Home | InspectedAt::HomeWriteTracked(_) => layout.vmas.push(vma),
        }
    }
    if let InspectedAt::HomeWriteTracked(plan) = site {
        plan.apply(&mut layout);
    }
    if obstacles.iter().any(|obstacle| obstacle.code == ReasonCode::Userfaultfd)
        && !obstacles::has_userfaultfd(pid)
    {
        obstacles.retain(|obstacle| obstacle.code != ReasonCode::Userfaultfd);
        obstacles.push(ReasonCode::Userfaultfd.because(
            "its memory: watched by another process's userfaultfd, as during another move; try again after that",
        ));
    }
    if let InspectedAt::Guest { special, .. } = site {
        layout.special_vmas.clone_from(special);
    } else if layout.vmas.len() > MAPPINGS_MAX {
        let text = format!("{} mappings: at most 30,000 mappings can be moved", layout.vmas.len());
        obstacles.push(ReasonCode::Mapping.because(text));
    }
    Ok((layout, obstacles))
}

fn classify_mapping(
    pid: LocalPid,
    map: &MapLine,
    flags: &[String],
    site: &InspectedAt,
    obstacles: &mut Vec<Reason>,
) -> Vma {
    let has = |flag: &str| flags.iter().any(|found| found == flag);
    let mut add_obstacle = |code, text| obstacles.push(mapping_obstacle(map, code, text));
    let at_guest = matches!(site, InspectedAt::Guest { .. });
    let memory = match site {
        InspectedAt::Home | InspectedAt::HomeWriteTracked(_) => {
            shared::id_of_mapping(pid, map).map(|memory| (memory, map.offset))
        }
        InspectedAt::Guest { shared, .. } if map.name == sharing::SHM_PROC_MAPS_NAME => {
            shared.object_at(map.offset)
        }
        InspectedAt::Guest { .. } => None,
    };
    if has("ht") {
        add_obstacle(ReasonCode::Mapping, "huge pages from a hugetlb pool");
    } else if has("sh") && memory.is_none() && !is_jvm_perf_data(&map.name) {
        add_obstacle(ReasonCode::SharedFile, "writable memory shared with a file");
    } else if has("io") || has("pf") {
        add_obstacle(ReasonCode::Mapping, "device memory");
    } else if has("ss") {
        add_obstacle(ReasonCode::Mapping, "a shadow stack");
    } else if has("sl") {
        add_obstacle(ReasonCode::Mapping, "sealed with mseal, so it could not be restored at home");
    } else if has("um") && !at_guest || has("uw") && matches!(site, InspectedAt::Home) {
        add_obstacle(ReasonCode::Userfaultfd, "watched by the program's own userfaultfd");
    }
    let from_home = if at_guest { has("um") } else { map.inode != 0 };
    let backing = if let Some((memory, offset)) = memory {
        Backing::Shared { memory, offset, writes: has("sh") }
    } else if from_home {
        Backing::HomeFile
    } else if has("gd") {
        Backing::Stack
    } else {
        Backing::Anonymous
    };
    let advice = Advice {
        dont_fork: has("dc"),
        wipe_on_fork: has("wf"),
        dont_dump: has("dd"),
        huge: has("hg"),
        no_huge: has("nh"),
        no_reserve: has("nr"),
        locked: has("lo"),
        hints: MadviseHints { sequential: has("sr"), random: has("rr"), mergeable: has("mg") },
    };
    Vma { start: map.start, end: map.end, protection: map.protection, backing, advice }
}

/// Returns whether `name` is the performance counter file of a Java VM, a writable mapping that exists only for outside
/// observers (`jps`, `jstat`). It migrates like any file mapping; observers see the counters from when the process was
/// last at home.
#[must_use]
pub fn is_jvm_perf_data(name: &str) -> bool {
    let mut parts = name.trim_end_matches(" (deleted)").rsplit('/');
    parts.next().is_some_and(|pid| pid.parse::<u32>().is_ok())
        && parts.next().is_some_and(|directory| directory.starts_with("hsperfdata_"))
}

/// Returns the shared mappings of a process at home that are not writable. A process that is gone has none.
#[must_use]
pub fn read_only_ranges(pid: LocalPid) -> Vec<Range<u64>> {
    let is_read_only = |map: &MapLine| map.shared && !map.is_writable();
    let maps = procfs::maps(pid).unwrap_or_default();
    maps.into_iter().filter(is_read_only).map(|map| map.start..map.end).collect()
}

/// Finds an address at which `bytes` are free in the layout and likely to stay free, so that every node can use the
/// same address. It also avoids `taken`, a range that is not part of the layout.
#[must_use]
pub(crate) fn free_range_excluding(layout: &Layout, taken: &Range<u64>, bytes: u64) -> Option<u64> {
    (0..FREE_RANGE_TRIES_MAX).map(|n| FIRST_RESERVED_REGION + n * RESERVED_REGION_STRIDE).find(|start| {
        let end = start + bytes;
        let is_free = |from: u64, to: u64| to <= *start || end <= from;
        is_free(taken.start, taken.end)
            && layout.vmas.iter().all(|vma| is_free(vma.start, vma.end))
            && layout.special_vmas.iter().all(|vma| is_free(vma.start, vma.end))
    })
}

/// The code that tells data with a protection key, which a checkpoint can save, from the other obstacles of a layout.
pub const KEYED_DATA: ReasonCode = ReasonCode::ProcessState;

/// Maximum number of mappings of a process that leaves home.
const MAPPINGS_MAX: usize = 30_000;

const FREE_RANGE_TRIES_MAX: u64 = 256;

#[cfg(test)]
mod tests {
    use super::*;

    fn blockers_for(name: &str) -> Vec<Reason> {
        let map = MapLine {
            start: 0x1000,
            end: 0x2000,
            protection: 3,
            shared: true,
            offset: 0,
            device: [0, 1],
            inode: 7,
            name: name.to_owned(),
        };
        let flags = ["sh".to_owned()];
        let mut obstacles = Vec::new();
        let vma = classify_mapping(LocalPid::new(0), &map, &flags, &InspectedAt::Home, &mut obstacles);
        assert!(matches!(vma.backing, Backing::HomeFile | Backing::Shared { .. }));
        obstacles
    }

    #[test]
    fn a_segment_is_named_by_its_id_with_the_command_that_removes_it() {
        let text = segment_obstacle(LocalPid::own(), 17).to_string();
        assert!(
            text.starts_with("System V shared memory segment 17: ") && text.ends_with("`ipcrm -m 17`"),
            "{text}"
        );
    }

    #[test]
    fn writable_shared_file_mappings_block_migration_except_jvm_counters() {
        assert_eq!(blockers_for("/dev/zero (deleted)"), []);
        assert_eq!(blockers_for("/tmp/data").len(), 1);
        assert_eq!(blockers_for("/tmp/hsperfdata_root/data").len(), 1);
        assert_eq!(blockers_for("/tmp/hsperfdata_root/13935"), []);
    }
}
