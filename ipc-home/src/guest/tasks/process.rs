//! The guest's per-process data.

use std::cell::OnceCell;
use std::fs::File;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use std::sync::Arc;

use machine::pid::{HomePid, LocalPid};
use machine::sys::pagemap::guard_category;
use migration::arrive::sharing::SharedMemory;
use migration::process::reserved_region::ReservedRegion;
use migration::travel::image::{Backing, SignalAction, SpecialVma, Vma};
use migration::travel::layout::InspectedAt;
use migration::travel::pages::PAGE;
use migration::travel::tracking::SharedWriteHistory;
use migration::travel::uffd_events::UffdEvents;
use migration::travel::usage::PastUsage;
use migration::vdso::Vdso;
use rangemap::RangeSet;

use crate::guest::home_shared;
use crate::guest::home_shared::filter::HomeSharedFilters;
use crate::guest::memory::contents::MappedContents;
use crate::guest::memory::fetches::PendingPageFetches;
use crate::guest::memory::read_only::ReadOnlyMappings;

/// The guest's state for one process of the family.
#[derive(Debug)]
pub struct BodyProcess {
    /// PID in the warden's PID namespace.
    pub outer_pid: LocalPid,
    /// A pidfd, which refers to the process without the risk of PID reuse.
    pub pidfd: Rc<OwnedFd>,
    pub(crate) files: MemoryFiles,
    pub(crate) home_mappings: HomeMappings,
    /// The process's userfaultfd events.
    pub uffd_events: Arc<UffdEvents>,
    /// Location of the vDSO, inside which threads must not be frozen.
    pub vdso: Vdso,
    /// The kernel's own mappings, such as the vDSO, as they are at home.
    pub special_vmas: Vec<SpecialVma>,
    /// The family's shared memory on this guest.
    pub shared: SharedMemory,
    /// The seccomp listener on which the process's calls are received and answered.
    pub listener: Rc<OwnedFd>,
    /// The process's SIGTRAP action, if it ignores the signal.
    pub(crate) ignored_sigtrap: Option<SignalAction>,
    /// The process shares its parent's address space, as after `vfork`.
    pub shares_parent_memory: bool,
    /// CPU time that the local kernel does not count for the process. Per-thread times are stored with the threads.
    pub(crate) cpu_account: PastUsage,
    /// The pages of file mappings that have been written, for dirty page tracking.
    pub write_history: SharedWriteHistory,
    /// The child's userfaultfd, kept between the userfaultfd fork event and the ptrace fork event.
    pub(crate) child_uffd: Option<OwnedFd>,
    /// The process's exit is expected, so it is not reported to home.
    pub(crate) is_exiting: bool,
    /// The warden has reported the process as killed by a signal, so no other program will follow under its PID.
    pub(crate) is_reported_killed: bool,
}

impl BodyProcess {
    /// Returns whether the process has any shared memory that stays at home.
    pub(crate) fn has_home_shared(&self) -> bool {
        !self.home_mappings.home_shared.is_empty()
    }

    /// Returns whether any byte of the range is in shared memory that stays at home.
    pub(crate) fn touches_home_shared(&self, range: &Range<u64>) -> bool {
        !range.is_empty() && self.home_mappings.home_shared.overlaps(range)
    }

    /// Returns whether the range is not empty and lies wholly in shared memory that stays at home.
    pub(crate) fn is_home_shared(&self, range: &Range<u64>) -> bool {
        let containing = self.home_mappings.home_shared.get(&range.start);
        !range.is_empty() && containing.is_some_and(|containing| range.end <= containing.end)
    }

    /// Returns the first address in the range that is in shared memory that stays at home.
    pub(crate) fn first_home_shared(&self, range: &Range<u64>) -> Option<u64> {
        let first = self.home_mappings.home_shared.overlapping(range).next();
        first.filter(|_| !range.is_empty()).map(|first| first.start.max(range.start))
    }

    /// Returns the process's `/proc/PID/maps`, which is opened on first use, for `PROCMAP_QUERY`.
    pub(crate) fn maps(&self) -> Option<&File> {
        self.files.maps.get_or_init(|| File::open(format!("/proc/{}/maps", self.outer_pid)).ok()).as_ref()
    }

    /// Returns the process's `/proc/PID/pagemap`, for finding guard pages, or `None` if the kernel does not report
    /// them.
    pub(crate) fn pagemap(&self) -> Option<&File> {
        if guard_category() == 0 { None } else { self.open_pagemap() }
    }

    fn open_pagemap(&self) -> Option<&File> {
        self.files
            .pagemap
            .get_or_init(|| File::open(format!("/proc/{}/pagemap", self.outer_pid)).ok())
            .as_ref()
    }

    /// Returns whether the range certainly has no pages, neither present nor swapped, and no markers in their place.
    pub(crate) fn is_unpopulated(&self, range: &Range<u64>) -> bool {
        let pages = usize::try_from((range.end - range.start) / PAGE).ok();
        let Some(pages) = pages.filter(|pages| *pages <= PAGEMAP_READ_PAGES_MAX) else { return false };
        let mut entries = vec![0; pages * 8];
        let read = |pagemap: &File| pagemap.read_exact_at(&mut entries, range.start / PAGE * 8).is_ok();
        self.open_pagemap().is_some_and(read)
            && entries
                .as_chunks::<8>()
                .0
                .iter()
                .all(|entry| u64::from_ne_bytes(*entry) & !PAGEMAP_SOFT_DIRTY == 0)
    }

    /// Returns what is needed to interpret this body's memory layout, such as the mappings that are homing's or the
    /// kernel's own.
    #[must_use]
    pub fn layout_context(&self, reserved_region: ReservedRegion) -> InspectedAt {
        InspectedAt::Guest {
            reserved: reserved_region.range(),
            special: self.special_vmas.clone(),
            shared: self.shared.clone(),
            home_shared: self.home_mappings.home_shared.iter().cloned().collect(),
        }
    }
}

/// The open files in `/proc/PID` that give access to a process's memory.
#[derive(Debug)]
pub(crate) struct MemoryFiles {
    pub(crate) memory: File,
    maps: OnceCell<Option<File>>,
    pagemap: OnceCell<Option<File>>,
}

impl MemoryFiles {
    /// Wraps the open `/proc/PID/mem`. The `maps` and `pagemap` files are opened on first use.
    pub(crate) fn new(memory: File) -> MemoryFiles {
        MemoryFiles { memory, maps: OnceCell::new(), pagemap: OnceCell::new() }
    }
}

/// The mappings of a process that its deputy has too: files and shared memory.
#[derive(Debug, Default)]
pub(crate) struct HomeMappings {
    /// Ranges whose missing pages are fetched from home. Some may be stale, after an `mremap` over them or if home does
    /// not mirror unmapping.
    pub(crate) file_ranges: Vec<Range<u64>>,
    /// Ranges of shared memory. Some may have been unmapped since.
    pub(crate) shared_ranges: Vec<Range<u64>>,
    /// Ranges of shared memory that stays at home. They never get a page, and are never stale.
    pub(crate) home_shared: RangeSet<u64>,
    /// Ranges that were removed from `home_shared` during the forks in progress, whose children may still have them.
    pub(crate) home_shared_removed_in_fork: RangeSet<u64>,
    /// The seccomp filters that keep the guest's kernel away from `home_shared`.
    pub(crate) home_shared_filters: HomeSharedFilters,
    /// File mappings that must not become writable.
    pub(crate) read_only: ReadOnlyMappings,
    /// Page requests that are pending at home.
    pub(crate) page_fetches: PendingPageFetches,
    /// The keys under which the page store may have the pages of `file_ranges`.
    pub(crate) contents: MappedContents,
    /// The process that this one was forked from, and the number of further faults whose pages that process gets too.
    pub(crate) faults_shared_with: Option<(HomePid, u32)>,
}

impl HomeMappings {
    /// Replaces the recorded ranges of file mappings and shared memory with those of a current layout.
    pub(crate) fn set_ranges(&mut self, vmas: &[Vma]) {
        let home = vmas.iter().filter(|vma| vma.backing == Backing::HomeFile);
        self.file_ranges = home.map(|vma| vma.start..vma.end).collect();
        let shared = vmas.iter().filter(|vma| matches!(vma.backing, Backing::Shared { .. }));
        self.shared_ranges = shared.map(|vma| vma.start..vma.end).collect();
    }

    /// Returns the ranges of all file mappings and shared memory that the deputy has too.
    pub(crate) fn all_ranges(&self) -> impl Iterator<Item = &Range<u64>> {
        self.file_ranges.iter().chain(&self.shared_ranges).chain(self.home_shared.iter())
    }

    /// Returns the mappings that a child inherits, which has this PID.
    pub(crate) fn for_child(&self, parent: HomePid, child: LocalPid) -> HomeMappings {
        HomeMappings {
            file_ranges: self.file_ranges.clone(),
            shared_ranges: self.shared_ranges.clone(),
            home_shared: home_shared::inherited_ranges(self, child),
            home_shared_removed_in_fork: RangeSet::new(),
            home_shared_filters: self.home_shared_filters.clone(),
            read_only: self.read_only.clone(),
            page_fetches: PendingPageFetches::default(),
            contents: self.contents.for_child(),
            faults_shared_with: Some((parent, FAULTS_SHARED_WITH_PARENT)),
        }
    }

    /// Records that home no longer has a mapping in this range.
    pub(crate) fn remove_range(&mut self, unmapped: &Range<u64>) {
        self.contents.remove(unmapped);
        for ranges in [&mut self.file_ranges, &mut self.shared_ranges] {
            let overlapping: Vec<_> = ranges.extract_if(.., |range| overlaps(range, unmapped)).collect();
            let outside = |range: Range<u64>| [range.start..unmapped.start, unmapped.end..range.end];
            let remainders = overlapping.into_iter().flat_map(outside);
            ranges.extend(remainders.filter(|remainder| !remainder.is_empty()));
        }
    }
}

/// Returns whether each of two address ranges starts before the other ends.
pub(crate) fn overlaps(first: &Range<u64>, second: &Range<u64>) -> bool {
    first.start < second.end && second.start < first.end
}

/// Number of a child's first faults whose pages its parent gets too. It covers the code between `fork` and `execve`.
const FAULTS_SHARED_WITH_PARENT: u32 = 16;

/// Maximum number of pages for which reading the pagemap is cheaper than injecting a call that discards them.
const PAGEMAP_READ_PAGES_MAX: usize = 4096;

/// The bit of a pagemap entry that a new mapping has even where it has no page.
const PAGEMAP_SOFT_DIRTY: u64 = 1 << 55;
