//! Selects the pages of a process that must be sent, reads them, and installs them at the destination.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;
use machine::remote_addr::RemoteAddr;
use machine::sys::pagemap::{self, Query};
use machine::sys::{Errno, procvm, uffd};
use serde::{Deserialize, Serialize};

use crate::travel::image::{self, InvalidMemoryRange, Vma};

/// Page size, for address arithmetic.
pub const PAGE: u64 = 4096;

/// Page size, for buffer lengths.
pub const PAGE_BYTES: usize = 4096;

/// A range of consecutive pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "UncheckedPageRun")]
pub struct PageRun {
    /// Address of the first page.
    pub start: u64,
    /// The number of pages.
    pub pages: u32,
}

/// A page range received from a peer, before validation.
#[derive(Deserialize)]
struct UncheckedPageRun {
    start: u64,
    pages: u32,
}

impl TryFrom<UncheckedPageRun> for PageRun {
    type Error = InvalidMemoryRange;

    fn try_from(UncheckedPageRun { start, pages }: UncheckedPageRun) -> Result<PageRun, InvalidMemoryRange> {
        let end = start.checked_add(u64::from(pages) * PAGE).ok_or(InvalidMemoryRange)?;
        image::check_range(start, end).map(|()| PageRun { start, pages })
    }
}

impl PageRun {
    /// Returns the size of the run in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.pages as usize * PAGE_BYTES
    }

    /// Returns the end address of the run (exclusive).
    #[must_use]
    pub fn end(&self) -> u64 {
        self.start + u64::from(self.pages) * PAGE
    }
}

/// How to recognize the pages of a file mapping that differ from the file at home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirtyCriterion {
    /// At home: the page is a private (copy-on-write) copy.
    CopyOnWrite,
    /// On a guest: the page has been written since it was fetched.
    WrittenSinceFetch,
}

/// Returns the pagemap query for pages that are present or swapped out, except those in `category`.
pub fn populated_except(category: u64) -> Query<'static> {
    let any_of = pagemap::PRESENT | pagemap::SWAPPED;
    Query { inverted: category, all_of: category, any_of, ..Query::default() }
}

/// Splits runs into batches of at most `pages_max` pages. The batches are produced lazily, because a run may have
/// millions of pages.
pub fn batches(runs: &[PageRun], pages_max: u32) -> impl Iterator<Item = Vec<PageRun>> {
    let mut remaining = runs.iter().copied().filter(|run| run.pages > 0);
    let mut next = remaining.next();
    std::iter::from_fn(move || {
        let mut group = Vec::new();
        let mut capacity = pages_max;
        while let Some(run) = next.filter(|_| capacity > 0) {
            let pages = run.pages.min(capacity);
            group.push(PageRun { start: run.start, pages });
            capacity -= pages;
            let left = run.pages - pages;
            let tail = PageRun { start: run.start + u64::from(pages) * PAGE, pages: left };
            next = if left > 0 { Some(tail) } else { remaining.next() };
        }
        (!group.is_empty()).then_some(group)
    })
}

/// Reads the pages of a batch into one contiguous buffer.
///
/// # Errors
/// Fails if the process has exited or a page is no longer mapped.
pub fn read(pid: LocalPid, memory: &File, runs: &[PageRun]) -> io::Result<Vec<u8>> {
    if let Ok(data) =
        procvm::read_ranges(pid, runs.iter().map(|run| (RemoteAddr::new(run.start), run.bytes())))
    {
        return Ok(data);
    }
    // process_vm_readv is faster but respects page protection, so fall back to /proc/PID/mem for unreadable pages.
    read_runs_with(runs, |start, part| {
        procvm::read(pid, RemoteAddr::new(start), part).or_else(|_| memory.read_exact_at(part, start))
    })
}

/// Reads the pages of a batch through `/proc/PID/mem` alone, which never waits for a userfaultfd.
///
/// # Errors
/// Fails in the same cases as [`read`].
pub fn read_through_proc(memory: &File, runs: &[PageRun]) -> io::Result<Vec<u8>> {
    read_runs_with(runs, |start, part| memory.read_exact_at(part, start))
}

/// Returns the concatenated content of `runs`. `read` fills a buffer from an address.
///
/// # Errors
/// Returns the first error of `read`.
pub fn read_runs_with(
    runs: &[PageRun],
    read: impl Fn(u64, &mut [u8]) -> io::Result<()>,
) -> io::Result<Vec<u8>> {
    let mut data = vec![0; runs.iter().map(PageRun::bytes).sum()];
    let mut at = 0;
    for run in runs {
        read(run.start, &mut data[at..at + run.bytes()])?;
        at += run.bytes();
    }
    Ok(data)
}

/// Writes the pages of a batch into a stopped process.
///
/// # Errors
/// Fails with ESRCH if the address space is gone, with EFAULT if the memory is not mapped, and with `InvalidData` if the
/// length of `data` does not match the runs.
pub fn write(memory: &File, missing: Option<&OwnedFd>, runs: &[PageRun], data: &[u8]) -> io::Result<()> {
    let mut remaining = data;
    for run in runs {
        let (part, tail) = remaining.split_at_checked(run.bytes()).ok_or(io::ErrorKind::InvalidData)?;
        remaining = tail;
        if let Err(error) = memory.write_all_at(part, run.start) {
            if error.kind() == io::ErrorKind::WriteZero {
                return Err(io::Error::from_raw_os_error(libc::ESRCH));
            }
            // A missing page in a userfaultfd range cannot be written directly. It must be installed with UFFDIO_COPY.
            let Some(uffd) = missing else { return Err(io::Error::from_raw_os_error(libc::EFAULT)) };
            install_missing_pages(memory, uffd, run.start, part)?;
        }
    }
    if remaining.is_empty() { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

fn install_missing_pages(memory: &File, uffd: &OwnedFd, start: u64, data: &[u8]) -> io::Result<()> {
    for (at, page) in (start..).step_by(PAGE_BYTES).zip(data.chunks(PAGE_BYTES)) {
        match uffd::copy_pages(uffd.as_fd(), at, page, false) {
            Ok(()) => {}
            Err(Errno(libc::EEXIST)) => memory.write_all_at(page, at)?,
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}

/// Appends a range, merging it with the last run if they are adjacent.
pub fn append_range(runs: &mut Vec<PageRun>, mut start: u64, end: u64) {
    while start < end {
        let pages = u32::try_from((end - start) / PAGE).unwrap_or(u32::MAX);
        match runs.last_mut() {
            Some(last) if last.end() == start && last.pages.checked_add(pages).is_some() => {
                last.pages += pages;
            }
            _ => runs.push(PageRun { start, pages }),
        }
        start += u64::from(pages) * PAGE;
    }
}

/// Pairs the address of each page in `runs` with its part of `data`.
pub fn with_content<'a>(runs: &[PageRun], data: &'a [u8]) -> impl Iterator<Item = (u64, &'a [u8])> {
    runs.iter().flat_map(|run| (run.start..run.end()).step_by(PAGE_BYTES)).zip(data.chunks(PAGE_BYTES))
}

/// Returns the guard pages of a mapping, which are none on a kernel that does not report them.
///
/// # Errors
/// See [`pagemap::scan`].
pub fn guards_in(pagemap: &File, vma: &Vma) -> Result<Vec<PageRun>, Errno> {
    let mut guards = Vec::new();
    if pagemap::guard_category() != 0 {
        let query = Query { any_of: pagemap::guard_category(), ..Query::default() };
        for region in pagemap::scan(pagemap, vma.start, vma.end, query)? {
            append_range(&mut guards, region.start, region.end);
        }
    }
    Ok(guards)
}

#[cfg(test)]
mod tests {
    use transport::wire;

    use super::*;

    #[test]
    fn invalid_page_ranges_from_a_peer_are_rejected() {
        let decodes = |start, pages| {
            let mut bytes = Vec::new();
            wire::encode(&PageRun { start, pages }, &mut bytes).expect("the page range should encode");
            wire::decode::<PageRun>(&bytes).is_ok()
        };
        assert!(decodes(0x1000, 1) && decodes((1 << 56) - PAGE, 1));
        assert!(
            !decodes(0x1000, 0)
                && !decodes(0x1001, 1)
                && !decodes(1 << 56, 1)
                && !decodes(u64::MAX - 0xfff, u32::MAX)
        );
    }

    #[test]
    fn batches_hold_every_page_once_and_no_more_than_allowed() {
        let runs = [
            PageRun { start: 0, pages: 5 },
            PageRun { start: 0x10000, pages: 1 },
            PageRun { start: 0x20000, pages: 9 },
        ];
        let groups: Vec<_> = batches(&runs, 4).collect();
        assert!(groups.iter().all(|group| group.iter().map(|run| run.pages).sum::<u32>() <= 4));
        let mut rejoined = Vec::new();
        for run in groups.iter().flatten() {
            append_range(&mut rejoined, run.start, run.end());
        }
        assert_eq!(rejoined, runs);
    }
}
