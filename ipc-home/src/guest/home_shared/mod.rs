//! Shared memory that stays at home: a body's exact record of such mappings, and the calls and instructions that use them.
//!
//! Such a mapping is anonymous memory under the userfaultfd that never gets a page. Instructions reach the real memory
//! through [`remote_access`].

pub(super) mod calls;
pub(super) mod filter;
pub(super) mod remote_access;
pub(super) mod robust_list;
pub(super) mod trip_time;

use std::ops::Range;

use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use migration::travel::image::{Backing, Vma};
use rangemap::RangeSet;

use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::process::HomeMappings;

/// Returns the home-shared ranges of an arriving process.
pub(crate) fn ranges_in(vmas: &[Vma]) -> RangeSet<u64> {
    vmas.iter().filter(|vma| vma.backing == Backing::HomeShared).map(|vma| vma.start..vma.end).collect()
}

/// Returns the home-shared ranges of a child that has just been forked. They can differ from the parent's, because of
/// `MADV_DONTFORK` or because another thread has changed the mappings meanwhile.
pub(crate) fn inherited_ranges(parent: &HomeMappings, child: LocalPid) -> RangeSet<u64> {
    let candidates = &parent.home_shared | &parent.home_shared_removed_in_fork;
    if candidates.is_empty() {
        return candidates;
    }
    // This fails only if the child is dead.
    let maps = procfs::maps_with_flags(child).unwrap_or_default();
    let registered = maps.iter().filter(|(_, flags)| flags.iter().any(|flag| flag == "um"));
    &candidates & &registered.map(|(map, _)| map.start..map.end).collect()
}

/// Records that another mapping, or none, has replaced whatever this thread's process had in `range`.
pub(crate) fn remove_range(bodies: &mut Bodies, tid: HomePid, range: &Range<u64>) {
    let is_forking = bodies.is_forking(tid);
    let Some(process) = bodies.process_of_mut(tid).filter(|_| !range.is_empty()) else { return };
    let HomeMappings { home_shared, home_shared_removed_in_fork: removed, .. } = &mut process.home_mappings;
    if is_forking {
        let parts = home_shared.overlapping(range);
        removed.extend(parts.map(|part| part.start.max(range.start)..part.end.min(range.end)));
    }
    home_shared.remove(range.clone());
}

/// Returns whether a page that a call lacks is home-shared, so that it can never be fetched.
pub(crate) fn is_home_shared_page(bodies: &Bodies, pid: HomePid, page: RemoteAddr) -> bool {
    bodies.processes.get(&pid).is_some_and(|process| process.home_mappings.home_shared.contains(&page.get()))
}
