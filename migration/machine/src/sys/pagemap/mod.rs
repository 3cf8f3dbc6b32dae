//! Queries the state of a process's pages with `PAGEMAP_SCAN` on `/proc/PID/pagemap` (Linux 6.7,
//! admin-guide/mm/pagemap.rst), or from the file's plain entries on older kernels.

mod entries;

use std::fs::File;
use std::mem;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::OnceLock;

use super::{Errno, check, kernel};

/// The mapping of the page is registered for asynchronous write tracking.
const PAGE_IS_WPALLOWED: u64 = 1;
/// The page was written since it was last write-protected; always set for an unpopulated one.
pub const PAGE_IS_WRITTEN: u64 = 1 << 1;
/// The page belongs to a file (page cache), so it is not a private copy.
pub const FILE: u64 = 1 << 2;
/// The page is in memory.
pub const PRESENT: u64 = 1 << 3;
/// The page is in swap.
pub const SWAPPED: u64 = 1 << 4;
/// The page is the kernel's shared zero page.
pub const ZERO: u64 = 1 << 5;

/// The page is a guard page from `madvise(MADV_GUARD_INSTALL)` (reported since Linux 6.16). It appears as swapped and
/// cannot be read. From glibc 2.42 on, thread stacks end with such pages.
const PAGE_IS_GUARD: u64 = 1 << 8;

/// Returns the category bit for guard pages, or 0 if the kernel does not report them.
#[must_use]
pub fn guard_category() -> u64 {
    static REPORTS_GUARD_PAGES: OnceLock<bool> = OnceLock::new();
    let is_supported = *REPORTS_GUARD_PAGES.get_or_init(|| {
        let here = &raw const REPORTS_GUARD_PAGES as u64 & !0xfff;
        let probe = Query { any_of: PAGE_IS_GUARD, ..Query::default() };
        File::open("/proc/self/pagemap").is_ok_and(|own| scan(&own, here, here + 0x1000, probe).is_ok())
    });
    if is_supported && kernel::has_async_write_tracking() { PAGE_IS_GUARD } else { 0 }
}

/// Runs the probes on which scans depend. They read this process's own pagemap, which it cannot open once it has changed
/// its user.
pub fn probe_kernel() {
    let _ = (guard_category(), entries::zero_page_pfn());
}

/// Returns the query changed to exclude guard pages.
#[must_use]
pub fn without_guard_pages(query: Query<'_>) -> Query<'_> {
    let guard = guard_category();
    Query { inverted: query.inverted | guard, all_of: query.all_of | guard, ..query }
}

/// A range of consecutive pages for which a pagemap scan reports the same categories (`PAGE_IS_*` bits).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Region {
    /// Start address.
    pub start: u64,
    /// End address (exclusive).
    pub end: u64,
    /// The categories of the pages, limited to those in [`Query::return_mask`].
    pub categories: u64,
}

/// A page filter. A page matches if `(categories ^ inverted) & mask == mask` and, unless `any_of` is zero, one of those
/// categories is set too.
#[derive(Clone, Copy, Debug, Default)]
pub struct Query<'a> {
    /// Categories that are negated before the test.
    pub inverted: u64,
    /// Categories that must all be set.
    pub all_of: u64,
    /// Categories of which at least one must be set; zero means no such condition.
    pub any_of: u64,
    /// Categories to report. Regions are split where these differ.
    pub return_mask: u64,
    /// If set, write-protects the matching pages in the same pass, using this userfaultfd. The scan then fails if the
    /// range is not tracked, so that a dirty but untracked page cannot be overlooked.
    pub write_protect: Option<BorrowedFd<'a>>,
}

impl Query<'_> {
    fn matches(&self, categories: u64) -> bool {
        let categories = categories ^ self.inverted;
        categories & self.all_of == self.all_of && (self.any_of == 0 || categories & self.any_of != 0)
    }
}

#[repr(C)]
struct PagemapScanArg {
    size: u64,
    flags: u64,
    start: u64,
    end: u64,
    walk_end: u64,
    vec: u64,
    vec_len: u64,
    max_pages: u64,
    category_inverted: u64,
    category_mask: u64,
    category_anyof_mask: u64,
    return_mask: u64,
}

/// Returns all matching regions of `[start, end)` in the process that `pagemap` belongs to.
///
/// # Errors
/// The kernel's error, also for an untracked range; see [`Query::write_protect`].
pub fn scan(pagemap: &File, start: u64, end: u64, query: Query<'_>) -> Result<Vec<Region>, Errno> {
    if kernel::has_async_write_tracking() {
        scan_with_ioctl::<REGIONS_PER_CALL>(pagemap, start, end, query)
    } else {
        entries::scan(pagemap, start, end, query)
    }
}

/// Returns the first guard page in `[start, end)`. Fast enough to run for every buffer of a forwarded call.
#[must_use]
pub fn first_guard_page(pagemap: &File, start: u64, end: u64) -> Option<u64> {
    let query = Query { all_of: PAGE_IS_GUARD, return_mask: PAGE_IS_GUARD, ..Query::default() };
    Some(scan_with_ioctl::<1>(pagemap, start, end, query).ok()?.first()?.start)
}

/// Returns whether the kernel tracks writes to all mappings in `[start, end)` by itself. It does not walk their pages.
#[must_use]
pub fn is_write_tracked(pagemap: &File, start: u64, end: u64) -> bool {
    // The kernel skips a tracked mapping as a whole, and reports the first page of any other.
    let untracked = Query { inverted: PAGE_IS_WPALLOWED, all_of: PAGE_IS_WPALLOWED, ..Query::default() };
    scan_with_ioctl::<1>(pagemap, start, end, untracked).is_ok_and(|regions| regions.is_empty())
}

fn scan_with_ioctl<const REGIONS: usize>(
    pagemap: &File,
    start: u64,
    end: u64,
    query: Query<'_>,
) -> Result<Vec<Region>, Errno> {
    let mut found = Vec::new();
    let mut at = start;
    let mut regions = [Region::default(); REGIONS];
    while at < end {
        let mut arg = PagemapScanArg {
            size: mem::size_of::<PagemapScanArg>() as u64,
            flags: if query.write_protect.is_some() { PM_SCAN_WP_MATCHING | CHECK_WP_ASYNC } else { 0 },
            start: at,
            end,
            walk_end: 0,
            vec: regions.as_mut_ptr() as u64,
            vec_len: regions.len() as u64,
            max_pages: 0,
            category_inverted: query.inverted,
            category_mask: query.all_of,
            category_anyof_mask: query.any_of,
            return_mask: query.return_mask,
        };
        // SAFETY: `arg` and the region array are live locals of the stated sizes.
        let count = check(unsafe { libc::ioctl(pagemap.as_raw_fd(), PAGEMAP_SCAN, &raw mut arg) })?;
        let count = usize::try_from(count).unwrap_or(0).min(regions.len());
        found.extend_from_slice(&regions[..count]);
        if arg.walk_end <= at {
            break;
        }
        at = arg.walk_end;
    }
    Ok(found)
}

/// `_IOWR('f', 16, struct pm_scan_arg)`.
const PAGEMAP_SCAN: u64 = 0xc060_6610;
const PM_SCAN_WP_MATCHING: u64 = 1;
const CHECK_WP_ASYNC: u64 = 2;
const REGIONS_PER_CALL: usize = 1024;
