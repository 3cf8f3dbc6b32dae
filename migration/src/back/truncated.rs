//! Private pages of a file that was truncated while the program was away.
//!
//! The kernel discards such pages, but at a guest they are anonymous memory and survive. At home they cannot be
//! written, so they are discarded on the return, which would otherwise fail for as long as the mapping exists. The same
//! goes for the pages of a read-only shared mapping, which only a guest that tampers with its copy sends.

use std::fs::File;
use std::io;

use machine::pid::LocalPid;
use machine::procfs;
use rangemap::RangeSet;

use crate::pinned::PinnedFile;
use crate::travel::layout;
use crate::travel::pages::{self, PAGE, PageRun};

/// Writes a batch of pages into a deputy, except for those that lie beyond the end of their file or in a
/// read-only shared mapping.
///
/// # Errors
/// See [`pages::write`].
pub fn write_pages_within_files(
    pid: LocalPid,
    memory: &File,
    runs: &[PageRun],
    data: &[u8],
) -> io::Result<()> {
    let error = match pages::write(memory, None, runs, data) {
        Err(error) if error.raw_os_error() == Some(libc::EFAULT) => error,
        outcome => return outcome,
    };
    let mut removed = ranges_beyond_eof(pid, runs).unwrap_or_default();
    removed.extend(layout::read_only_ranges(pid));
    if removed.is_empty() || data.len() != runs.iter().map(PageRun::bytes).sum::<usize>() {
        return Err(error);
    }
    let mut remaining = pages::with_content(runs, data).filter(|(start, _)| !removed.contains(start));
    remaining.try_for_each(|(start, page)| pages::write(memory, None, &[PageRun { start, pages: 1 }], page))
}

/// Returns the addresses that lie beyond the end of their file, in the private mappings that these runs touch.
fn ranges_beyond_eof(pid: LocalPid, runs: &[PageRun]) -> io::Result<RangeSet<u64>> {
    let mut beyond = RangeSet::new();
    for map in procfs::maps(pid)?.into_iter().filter(|map| map.inode != 0 && !map.shared) {
        if !runs.iter().any(|run| run.start < map.end && map.start < run.end()) {
            continue;
        }
        let file = PinnedFile::from_mapping(pid, map.start..map.end)?.metadata()?;
        let end = map.start.saturating_add(file.len().next_multiple_of(PAGE).saturating_sub(map.offset));
        if file.is_file() && end < map.end {
            beyond.insert(end..map.end);
        }
    }
    Ok(beyond)
}
