//! Keeps track of the [additional seccomp filters](crate::syscall::filter::home_shared_filter) of a process with
//! home-shared mappings. [`home_shared_calls`](super::calls) handles what they trace.

use std::ops::Range;

use machine::pid::HomePid;
use migration::process::remote::Injector;
use migration::travel::image::ProcessImage;
use rangemap::RangeSet;

use super::ranges_in;
use crate::guest::memory::read_only::add_filter;
use crate::guest::tasks::bodies::Bodies;
use crate::syscall::filter::{Instruction, home_shared_filter};

/// The filters that guard the home-shared mappings of one process. A child inherits them, and none can be removed.
#[derive(Clone, Debug, Default)]
pub struct HomeSharedFilters {
    covered_ranges: RangeSet<u64>,
    /// Number of filters that were added since the process arrived.
    added_count: u32,
}

impl HomeSharedFilters {
    /// Returns the state of an arriving process.
    #[must_use]
    pub fn from_image(image: &ProcessImage) -> HomeSharedFilters {
        HomeSharedFilters { covered_ranges: ranges_in(&image.layout.vmas), added_count: 0 }
    }

    /// Returns the filter that an arriving process needs, if it has home-shared mappings.
    #[must_use]
    pub fn seccomp_filter(&self) -> Option<Vec<Instruction>> {
        let ranges: Vec<_> = self.covered_ranges.iter().cloned().collect();
        (!ranges.is_empty()).then(|| home_shared_filter(&ranges))
    }
}

/// Adds a filter for a new home-shared mapping to all threads of the process, unless one covers it already. Returns
/// false if that is impossible, so that the family must come home.
pub(crate) fn install(
    bodies: &mut Bodies,
    tid: HomePid,
    remote: &mut Injector<'_>,
    range: Range<u64>,
) -> bool {
    let (is_forking, scratch) = (bodies.is_forking(tid), bodies.reserved_region.scratch_address());
    let Some(process) = bodies.process_of_mut(tid) else { return false };
    let filters = &mut process.home_mappings.home_shared_filters;
    if filters.covered_ranges.gaps(&range).next().is_none() {
        return true;
    }
    let code = home_shared_filter(std::slice::from_ref(&range));
    if filters.added_count >= ADDED_FILTERS_MAX || !add_filter(&process.files.memory, remote, scratch, &code)
    {
        return false;
    }
    filters.added_count += 1;
    // A child that the kernel has already created lacks this filter, and has yet to inherit the ranges.
    if !is_forking {
        filters.covered_ranges.insert(range);
    }
    true
}

/// Limit on the filters added in one stay. The kernel runs each of them for every futex call, and allows 32,768
/// instructions in all filters of a thread.
const ADDED_FILTERS_MAX: u32 = 64;
