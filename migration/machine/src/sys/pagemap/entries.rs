//! Fallback for kernels without `PAGEMAP_SCAN`: answers the same queries from the plain entries of `/proc/PID/pagemap`,
//! which has eight bytes for every page, populated or not.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

use super::{FILE, PAGE_IS_WRITTEN, PRESENT, Query, Region, SWAPPED, ZERO};
use crate::sys::{Errno, uffd};

/// Emulates `PAGEMAP_SCAN` by reading the range's entries in `/proc/PID/pagemap`. Written pages are found first and
/// write-protected afterwards, so a write in between affects only pages that are reported anyway.
pub(super) fn scan(pagemap: &File, start: u64, end: u64, query: Query<'_>) -> Result<Vec<Region>, Errno> {
    let supported = PAGE_IS_WRITTEN | FILE | PRESENT | SWAPPED | ZERO;
    if (query.all_of | query.any_of | query.return_mask) & !supported != 0 {
        return Err(Errno(libc::EINVAL));
    }
    let mut regions: Vec<Region> = Vec::new();
    let mut entries = vec![0; ENTRIES_PER_READ * ENTRY_BYTES];
    let mut at = start;
    while at < end {
        let wanted = usize::try_from((end - at) / PAGE_BYTES_U64).unwrap_or(usize::MAX).min(ENTRIES_PER_READ);
        let part = &mut entries[..wanted * ENTRY_BYTES];
        pagemap.read_exact_at(part, at / PAGE_BYTES_U64 * ENTRY_BYTES as u64)?;
        for entry in part.as_chunks().0 {
            let categories = entry_categories(u64::from_le_bytes(*entry), zero_page_pfn());
            if query.matches(categories) {
                push_page(&mut regions, at, categories & query.return_mask);
            }
            at += PAGE_BYTES_U64;
        }
    }
    if let Some(uffd) = query.write_protect {
        for run in &regions {
            uffd::write_protect(uffd, run.start, run.end - run.start, true)?;
        }
    }
    Ok(regions)
}

fn push_page(regions: &mut Vec<Region>, page: u64, categories: u64) {
    match regions.last_mut() {
        Some(last) if last.end == page && last.categories == categories => last.end += PAGE_BYTES_U64,
        _ => regions.push(Region { start: page, end: page + PAGE_BYTES_U64, categories }),
    }
}

fn entry_categories(entry: u64, zero_frame: u64) -> u64 {
    let has = |bit: u32, category: u64| if entry & 1 << bit != 0 { category } else { 0 };
    let is_zero = entry & 1 << 63 != 0 && zero_frame != 0 && entry & PFN_MASK == zero_frame;
    let written = if entry & 1 << 57 == 0 { PAGE_IS_WRITTEN } else { 0 };
    has(63, PRESENT) | has(62, SWAPPED) | has(61, FILE) | written | if is_zero { ZERO } else { 0 }
}

/// Returns the frame number of the kernel's shared zero page, or 0 if this process may not read frame numbers.
pub(super) fn zero_page_pfn() -> u64 {
    static ZERO_PAGE_PFN: OnceLock<u64> = OnceLock::new();
    *ZERO_PAGE_PFN.get_or_init(|| probe_zero_page_pfn().unwrap_or(0))
}

/// Finds the zero page's frame by reading from a fresh read-only mapping. Heap memory would not do: it may have been
/// written, and its frame, once reused by a program, would be mistaken for zeros.
fn probe_zero_page_pfn() -> Option<u64> {
    let (size, flags) = (PAGE_BYTES, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: a new mapping at an address of the kernel's choice touches no other memory.
    let page = unsafe { libc::mmap(std::ptr::null_mut(), size, libc::PROT_READ, flags, -1, 0) };
    if page == libc::MAP_FAILED {
        return None;
    }
    // SAFETY: the page has just been mapped for reading.
    let _ = unsafe { page.cast::<u8>().read_volatile() };
    let mut entry = [0; ENTRY_BYTES];
    let at = page as u64 / PAGE_BYTES_U64 * ENTRY_BYTES as u64;
    let read = File::open("/proc/self/pagemap").and_then(|own| own.read_exact_at(&mut entry, at));
    // SAFETY: nothing else refers to the mapping.
    unsafe { libc::munmap(page, size) };
    let entry = u64::from_le_bytes(entry);
    (read.is_ok() && entry & 1 << 63 != 0).then_some(entry & PFN_MASK)
}

const PAGE_BYTES_U64: u64 = 4096;
const PAGE_BYTES: usize = 4096;
const ENTRY_BYTES: usize = 8;
/// Number of pagemap entries per read, which covers 256 MiB of memory.
const ENTRIES_PER_READ: usize = 1 << 16;
const PFN_MASK: u64 = (1 << 55) - 1;

#[cfg(test)]
mod tests {
    use super::super::scan_with_ioctl;
    use super::*;

    #[test]
    #[ignore = "needs Linux 6.7"]
    fn the_fallback_matches_pagemap_scan() {
        let mut memory = vec![0u8; 1 << 20];
        for page in [3, 4, 5, 9, 200] {
            memory[page * 4096 + 7] = 1;
        }
        std::hint::black_box(memory[100 * 4096]);
        let start = (memory.as_ptr() as u64).next_multiple_of(PAGE_BYTES_U64);
        let own = File::open("/proc/self/pagemap").unwrap();
        let content = Query { inverted: ZERO, all_of: ZERO, any_of: PRESENT | SWAPPED, ..Query::default() };
        let all = Query { any_of: PRESENT, return_mask: PRESENT | FILE | ZERO, ..Query::default() };
        for query in [content, all] {
            let (entries, from_ioctl) = (
                scan(&own, start, start + 250 * PAGE_BYTES_U64, query).unwrap(),
                scan_with_ioctl::<1>(&own, start, start + 250 * PAGE_BYTES_U64, query).unwrap(),
            );
            assert_eq!(entries, from_ioctl);
            assert!(!entries.is_empty());
        }
        drop(memory);
    }
}
