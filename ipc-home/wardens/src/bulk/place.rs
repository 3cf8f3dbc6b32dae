//! Writes received pages into a process, either at their final address or in a staging mapping: a temporary
//! mapping that holds them until they can be moved to that address.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use machine::pid::HomePid;
use migration::arrive::filler::MemoryFiller;
use migration::back::staging::StagedRange;
use migration::back::truncated;
use migration::travel::compression;
use migration::travel::pages::{self, PageRun};

use super::{BATCH_BYTES, PageSink};

/// Writes pages into the target process.
///
/// # Errors
/// Fails if the process has no mapping at their address.
pub(super) fn write_pages(pid: HomePid, target: &PageSink, runs: &[PageRun], data: &[u8]) -> io::Result<()> {
    match &target.staging {
        None if target.uffd.is_none() => {
            truncated::write_pages_within_files(pid.to_local_at_home(), &target.memory, runs, data)
        }
        None => pages::write(&target.memory, target.uffd.as_ref(), runs, data),
        Some(staged_ranges) => {
            let runs = to_staged_addresses(runs, staged_ranges).ok_or_else(|| {
                io::Error::other("received pages outside the temporary mappings for incoming memory")
            })?;
            if let Some(file_bytes) = target.file_bytes {
                return write_within_file(&target.memory, file_bytes, &runs, data);
            }
            match pages::write(&target.memory, None, &runs, data) {
                // The process still runs during the pre-copy, and has exited or executed another program.
                Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(()),
                written => written,
            }
        }
    }
}

fn write_within_file(file: &File, file_bytes: u64, runs: &[PageRun], mut data: &[u8]) -> io::Result<()> {
    for run in runs {
        let content = data.split_off(..run.bytes()).ok_or(io::ErrorKind::InvalidData)?;
        let room = usize::try_from(file_bytes.saturating_sub(run.start)).unwrap_or(usize::MAX);
        file.write_all_at(&content[..content.len().min(room)], run.start)?;
    }
    if data.is_empty() { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// Writes pages that the target process does not have yet.
///
/// # Errors
/// Fails if it has one of them, and like [`write_pages`].
pub(super) fn fill_pages(
    filler: &MemoryFiller,
    target: &PageSink,
    runs: &[PageRun],
    data: &[u8],
) -> io::Result<()> {
    let staged = target
        .staging
        .as_ref()
        .map(|ranges| to_staged_addresses(runs, ranges).ok_or(io::ErrorKind::NotFound));
    let mut rest = data;
    for run in staged.transpose()?.as_deref().unwrap_or(runs) {
        let content = rest.split_off(..run.bytes()).ok_or(io::ErrorKind::InvalidData)?;
        if !filler.fill(*run, content)? {
            pages::write(&target.memory, target.uffd.as_ref(), &[*run], content)?;
        }
    }
    if rest.is_empty() { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// Translates page runs to their addresses in the temporary mappings that hold them. Returns `None` if a page is not
/// covered. `staged_ranges` must be sorted.
pub(super) fn to_staged_addresses(runs: &[PageRun], staged_ranges: &[StagedRange]) -> Option<Vec<PageRun>> {
    let mut placed = Vec::with_capacity(runs.len());
    for run in runs {
        let mut at = run.start;
        while at < run.end() {
            let next = staged_ranges.get(staged_ranges.partition_point(|range| range.end <= at));
            let range = next.filter(|range| (range.start..range.end).contains(&at))?;
            let end = range.end.min(run.end());
            let pages = u32::try_from((end - at) / pages::PAGE).ok()?;
            placed.push(PageRun { start: range.staged_at + (at - range.start), pages });
            at = end;
        }
    }
    Some(placed)
}

/// Returns the pages in a frame's tail, decompressing them if necessary.
///
/// # Errors
/// Fails if the tail does not decompress to the declared size.
pub(super) fn decompress_tail(tail: &Bytes, unpacked_bytes: u32) -> io::Result<Bytes> {
    if unpacked_bytes == 0 {
        return Ok(tail.clone());
    }
    compression::decompress(tail, unpacked_bytes, BATCH_BYTES).map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::super::is_valid_batch;
    use super::*;

    #[test]
    fn run_spanning_two_staging_mappings_is_split_and_uncovered_page_is_rejected() {
        let staged_ranges = [
            StagedRange { start: 0x1000, end: 0x3000, staged_at: 0x90_0000 },
            StagedRange { start: 0x3000, end: 0x4000, staged_at: 0x50_0000 },
        ];
        let split = to_staged_addresses(&[PageRun { start: 0x2000, pages: 2 }], &staged_ranges);
        assert_eq!(
            split,
            Some(vec![PageRun { start: 0x90_1000, pages: 1 }, PageRun { start: 0x50_0000, pages: 1 }])
        );
        assert_eq!(to_staged_addresses(&[PageRun { start: 0x3000, pages: 2 }], &staged_ranges), None);
    }

    #[test]
    fn oversized_batches_are_rejected() {
        let run = |pages| PageRun { start: 0x1000, pages };
        assert!(is_valid_batch(&[run(1), run(63)]));
        assert!(
            !is_valid_batch(&[run(65)])
                && !is_valid_batch(&[run(1); 65])
                && !is_valid_batch(&[run(u32::MAX); 2])
        );
    }

    #[test]
    fn the_staged_pages_of_a_process_that_has_exited_are_dropped() {
        let mut child =
            std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().unwrap();
        // `spawn` can return just before the child has left this process's address space.
        while machine::procfs::process(child.id()).unwrap().comm != "cat" {
            std::thread::yield_now();
        }
        let memory = std::fs::File::options().write(true).open(format!("/proc/{}/mem", child.id())).unwrap();
        let (pid, sink) = (HomePid::new(child.id()), PageSink::for_object(memory, pages::PAGE, 0));
        let write = || write_pages(pid, &sink, &[PageRun { start: 0, pages: 1 }], &[1; pages::PAGE_BYTES]);
        let unmapped = write();
        child.wait().unwrap();
        assert_eq!(unmapped.unwrap_err().raw_os_error(), Some(libc::EFAULT));
        write().unwrap();
    }
}
