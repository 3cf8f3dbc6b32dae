//! Reads the memory layout of a process, and finds the mappings that prevent it from migrating.

use std::fs::File;
use std::io;
use std::ops::Range;

use crate::addresses::{FOOTHOLD_STEP, FOOTHOLDS};
use crate::arrive::sharing::{self, SharedMemory};
use crate::leave::{obstacles, segments};
use crate::process::scratch;
use crate::procfs::{self, MapLine};
use crate::travel::image::{Advice, Backing, Hints, Layout, SpecialVma, Vma};
use crate::travel::shared;

/// A mapping that prevents the process from migrating, with a reason for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tie {
    /// The mapping, as `/proc/PID/maps` names it.
    pub mapping: String,
    /// The reason why the mapping cannot migrate.
    pub reason: &'static str,
}

impl Tie {
    fn of(map: &MapLine, reason: &'static str) -> Tie {
        let range = format!("{:x}-{:x}", map.start, map.end);
        Tie { mapping: if map.name.is_empty() { range } else { format!("{range} {}", map.name) }, reason }
    }
}

impl std::fmt::Display for Tie {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.mapping, self.reason)
    }
}

/// Where a process is being inspected. File mappings are real at home; on a guest they are anonymous memory registered
/// with a userfaultfd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Side {
    /// An unmodified process at home.
    Home,
    /// A process at home whose writes homing is tracking.
    HomeTracked,
    /// A body on a guest. The mappings that homing has added are omitted.
    Guest {
        /// The reserved region.
        own: Range<u64>,
        /// The kernel's special mappings at home, which replace whatever is mapped at those addresses here.
        special: Vec<SpecialVma>,
        /// Memory that the body shares with other processes of its family.
        shared: SharedMemory,
    },
}

/// Reads the layout of a process and lists the mappings that prevent migration.
///
/// # Errors
/// Fails if `/proc/PID` cannot be read.
pub fn read(pid: u32, side: &Side) -> io::Result<(Layout, Vec<Tie>)> {
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    let mut layout = Layout::default();
    let mut ties = Vec::new();
    for (map, flags) in procfs::maps_with_flags(pid)? {
        let homings_own = match side {
            Side::Home | Side::HomeTracked => scratch::is_left_behind(&map, &memory),
            Side::Guest { own, special, .. } => {
                own.contains(&map.start)
                    || special.iter().any(|vma| (vma.start..vma.end).contains(&map.start))
            }
        };
        if homings_own || map.name == "[vsyscall]" {
            continue;
        }
        if map.is_special() {
            layout.special.push(SpecialVma { name: map.name, start: map.start, end: map.end });
            continue;
        }
        if map.segment().is_some() && !segments::may_leave(pid, &map, &memory) {
            ties.push(Tie::of(
                &map,
                "System V shared memory (shmget) that other processes can attach; it can move once it \
                 is removed (IPC_RMID)",
            ));
        }
        let vma = classify(pid, &map, &flags, side, &mut ties);
        layout.vmas.push(vma);
    }
    if ties.iter().any(|tie| tie.reason == WATCHED) && !obstacles::has_userfaultfd(pid) {
        ties.retain(|tie| tie.reason != WATCHED);
        ties.push(Tie { mapping: "its memory".to_owned(), reason: WATCHED_FROM_OUTSIDE });
    }
    if let Side::Guest { special, .. } = side {
        layout.special.clone_from(special);
    } else if layout.vmas.len() > MAPPINGS_MAX {
        ties.push(Tie {
            mapping: format!("{} mappings", layout.vmas.len()),
            reason: "at most 30,000 mappings can be moved",
        });
    }
    Ok((layout, ties))
}

fn classify(pid: u32, map: &MapLine, flags: &[String], side: &Side, ties: &mut Vec<Tie>) -> Vma {
    let has = |flag: &str| flags.iter().any(|found| found == flag);
    let mut tie = |reason| ties.push(Tie::of(map, reason));
    let memory = match side {
        Side::Home | Side::HomeTracked => shared::at_home(pid, map).map(|memory| (memory, map.offset)),
        Side::Guest { shared, .. } if map.name == sharing::MAPPED_NAME => shared.at(map.offset),
        Side::Guest { .. } => None,
    };
    if has("ht") {
        tie("huge pages from a hugetlb pool");
    } else if has("sh") && memory.is_none() && !is_published_only(&map.name) {
        tie("writable memory shared with a file");
    } else if has("io") || has("pf") {
        tie("device memory");
    } else if has("ss") {
        tie("a shadow stack");
    } else if has("sl") {
        tie("sealed with mseal, so it could not be restored at home");
    } else if (has("um") || has("uw") && *side == Side::Home) && !matches!(side, Side::Guest { .. }) {
        tie(WATCHED);
    }
    let from_home = match side {
        Side::Home | Side::HomeTracked => map.inode != 0,
        Side::Guest { .. } => has("um"),
    };
    let backing = if let Some((memory, offset)) = memory {
        Backing::Shared { memory, offset, writes: has("sh") }
    } else if from_home {
        Backing::Home
    } else if has("gd") {
        Backing::Stack
    } else {
        Backing::Zero
    };
    Vma {
        start: map.start,
        end: map.end,
        protection: map.protection,
        backing,
        advice: Advice {
            dont_fork: has("dc"),
            wipe_on_fork: has("wf"),
            dont_dump: has("dd"),
            huge: has("hg"),
            no_huge: has("nh"),
            no_reserve: has("nr"),
            locked: has("lo"),
            hints: Hints { sequential: has("sr"), random: has("rr"), mergeable: has("mg") },
        },
    }
}

/// Returns whether `name` is the performance counter file of a Java VM, a writable mapping that exists only for outside
/// observers (`jps`, `jstat`). It migrates like any file mapping; observers see the counters from when the process was
/// last at home.
#[must_use]
pub fn is_published_only(name: &str) -> bool {
    let mut parts = name.trim_end_matches(" (deleted)").rsplit('/');
    parts.next().is_some_and(|pid| pid.parse::<u32>().is_ok())
        && parts.next().is_some_and(|directory| directory.starts_with("hsperfdata_"))
}

/// Returns the shared mappings of a process at home that are not writable. A process that is gone has none.
#[must_use]
pub fn read_only_ranges(pid: u32) -> Vec<Range<u64>> {
    let is_read_only = |map: &MapLine| map.shared && map.protection & libc::PROT_WRITE.unsigned_abs() == 0;
    procfs::maps(pid)
        .unwrap_or_default()
        .into_iter()
        .filter(is_read_only)
        .map(|map| map.start..map.end)
        .collect()
}

/// Finds an address at which `bytes` are free in the layout and likely to stay free, so that every node can use the
/// same address.
#[must_use]
pub fn free_range(layout: &Layout, bytes: u64) -> Option<u64> {
    free_range_beside(layout, &(0..0), bytes)
}

/// Like [`free_range`], but also avoids `taken`, a range that is not part of the layout.
#[must_use]
pub(crate) fn free_range_beside(layout: &Layout, taken: &Range<u64>, bytes: u64) -> Option<u64> {
    (0..CANDIDATES).map(|n| FOOTHOLDS + n * FOOTHOLD_STEP).find(|start| {
        let end = start + bytes;
        let is_free = |from: u64, to: u64| to <= *start || end <= from;
        is_free(taken.start, taken.end)
            && layout.vmas.iter().all(|vma| is_free(vma.start, vma.end))
            && layout.special.iter().all(|vma| is_free(vma.start, vma.end))
    })
}

const WATCHED: &str = "watched by the program's own userfaultfd";
const WATCHED_FROM_OUTSIDE: &str =
    "watched by another process's userfaultfd, as during another move; try again after that";

/// Maximum number of mappings that fit into one message together with the rest of a process image.
const MAPPINGS_MAX: usize = 30_000;

const CANDIDATES: u64 = 256;

#[cfg(test)]
mod tests {
    use super::*;

    fn ties_of(name: &str) -> Vec<Tie> {
        let map = MapLine {
            start: 0x1000,
            end: 0x2000,
            protection: 3,
            shared: true,
            offset: 0,
            device: "00:01".to_owned(),
            inode: 7,
            name: name.to_owned(),
        };
        let flags = ["sh".to_owned()];
        let mut ties = Vec::new();
        let vma = classify(0, &map, &flags, &Side::Home, &mut ties);
        assert!(matches!(vma.backing, Backing::Home | Backing::Shared { .. }));
        ties
    }

    #[test]
    fn a_file_that_is_written_through_memory_holds_a_process_and_a_java_machines_counters_do_not() {
        assert_eq!(ties_of("/dev/zero (deleted)"), []);
        assert_eq!(ties_of("/tmp/data").len(), 1);
        assert_eq!(ties_of("/tmp/hsperfdata_root/data").len(), 1);
        assert_eq!(ties_of("/tmp/hsperfdata_root/13935"), []);
    }
}
