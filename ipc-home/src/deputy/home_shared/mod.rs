//! Home's record of the home-shared mappings of each process, which are the only memory that a remote access may touch.
//!
//! Every range comes from the deputy's own `/proc/PID/maps`, and is removed before the deputy starts a call that unmaps
//! or replaces it. A deputy never shares its address space with another, even if their bodies do after `vfork`.

mod futex;
pub(super) mod remote_access;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use ipc_messages::control::HomeSharedUsage;
use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use migration::travel::image::{Backing, Layout};
use migration::travel::shared;
use rangemap::RangeMap;

use super::policy::Policy;

/// The home-shared mappings of one deputy.
#[derive(Debug, Default)]
pub(crate) struct HomeSharedRanges {
    /// The ID of the object that each range maps.
    objects: RangeMap<u64, u64>,
    /// The accesses and bytes of each object, for as long as it is mapped.
    counts: BTreeMap<u64, (u64, u64)>,
}

impl HomeSharedRanges {
    /// Reads the ranges of a process that has just become a deputy.
    pub(super) fn from_layout(pid: LocalPid, layout: &Layout) -> io::Result<HomeSharedRanges> {
        let mut ranges = HomeSharedRanges::default();
        let mut vmas = layout.vmas.iter().filter(|vma| vma.backing == Backing::HomeShared).peekable();
        let maps = if vmas.peek().is_some() { procfs::maps(pid)? } else { Vec::new() };
        for map in vmas.filter_map(|vma| map_at(&maps, vma.start)) {
            ranges.insert(pid, map);
        }
        Ok(ranges)
    }

    /// Returns the ranges that a forked child has inherited, which excludes those with `MADV_DONTFORK`.
    pub(super) fn after_fork(&self, child: LocalPid) -> HomeSharedRanges {
        let mut ranges = HomeSharedRanges::default();
        if !self.objects.is_empty() {
            // A child that has died needs none.
            let maps = procfs::maps(child).unwrap_or_default();
            for map in maps.iter().filter(|map| self.contains(&(map.start..map.end))) {
                ranges.insert(child, map);
            }
        }
        ranges
    }

    fn insert(&mut self, pid: LocalPid, map: &MapLine) {
        if let Some(memory) = shared::id_of_mapping(pid, map) {
            self.objects.insert(map.start..map.end, memory);
        }
    }

    pub(super) fn remove(&mut self, range: Range<u64>) {
        if self.overlaps(&range) {
            self.objects.remove(range);
            let mapped = self.mapped_objects();
            self.counts.retain(|memory, _| mapped.contains(memory));
        }
    }

    pub(super) fn mapped_objects(&self) -> BTreeSet<u64> {
        self.objects.iter().map(|(_, memory)| *memory).collect()
    }

    fn contains(&self, range: &Range<u64>) -> bool {
        !range.is_empty() && self.objects.gaps(range).next().is_none()
    }

    pub(super) fn overlaps(&self, range: &Range<u64>) -> bool {
        !range.is_empty() && self.objects.overlaps(range)
    }

    /// Counts one trip to the memory at `address`, whose messages have about this size.
    pub(super) fn count(&mut self, address: u64, message_bytes: u64) {
        if let Some(memory) = self.objects.get(&address) {
            let (accesses, bytes) = self.counts.entry(*memory).or_default();
            (*accesses, *bytes) = (*accesses + 1, *bytes + message_bytes);
        }
    }

    /// Records that the mapping which the deputy has just made at `address` is home-shared.
    pub(super) fn record(&mut self, pid: LocalPid, address: u64) {
        // Without the record, the first access brings the family home.
        if let Ok(maps) = procfs::maps(pid)
            && let Some(map) = map_at(&maps, address)
        {
            self.insert(pid, map);
        }
    }

    /// Returns whether a body may access all of `range`.
    pub(super) fn admits(&self, policy: &Policy, range: &Range<u64>) -> bool {
        policy.allows_remote_access(range) && self.contains(range)
    }

    /// Returns a row for each object that is mapped.
    pub(super) fn counts(&self, pid: LocalPid) -> impl Iterator<Item = HomeSharedUsage> {
        self.mapped_objects().into_iter().map(move |memory| {
            let (accesses, bytes) = self.counts.get(&memory).copied().unwrap_or_default();
            HomeSharedUsage { pid: pid.get(), memory, accesses, bytes }
        })
    }
}

fn map_at(maps: &[MapLine], address: u64) -> Option<&MapLine> {
    maps.get(maps.partition_point(|map| map.end <= address)).filter(|map| map.start <= address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_home_shared_only_if_it_has_no_gap() {
        let mut ranges = HomeSharedRanges::default();
        ranges.objects.extend([(0x1000..0x4000, 7), (0x4000..0x5000, 8)]);
        assert!(ranges.contains(&(0x3ffc..0x4004)));
        assert!(!ranges.contains(&(0x4ffc..0x5004)) && !ranges.contains(&(0x2000..0x2000)));
        ranges.remove(0x2000..0x3000);
        assert!(ranges.contains(&(0x1ff8..0x2000)) && !ranges.contains(&(0x1ffc..0x2004)));
    }

    #[test]
    fn an_object_is_counted_while_any_part_is_mapped() {
        let mut ranges = HomeSharedRanges::default();
        ranges.objects.insert(0x1000..0x3000, 7);
        [0x1000, 0x2000, 0x3000].into_iter().for_each(|address| ranges.count(address, 10));
        ranges.remove(0x1000..0x2000);
        assert_eq!(ranges.counts, BTreeMap::from([(7, (2, 20))]));
        ranges.remove(0..u64::MAX);
        assert!(ranges.counts.is_empty());
    }
}
