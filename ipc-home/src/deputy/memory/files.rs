//! Reads the pages of file mappings at home, to serve page faults on the guest.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use machine::sys::kernel;
use machine::sys::procmap::{self, FileMapping};
use machine::units::to_usize;
use migration::pinned::PinnedFile;
use migration::travel::name_caches::NssCache;
use migration::travel::pages::PageRun;
use migration::travel::shared;

use super::content_keys::ContentKeys;
use super::leases::{FileLeases, file_id};
use crate::deputy::Deputy;
use crate::store::{FetchedContents, MappedContent};

/// Maximum number of attempts to read pages while the deputy's mappings keep changing.
const PAGE_READ_ATTEMPTS_MAX: u32 = 100;

/// The state of a family at home that is needed to read its mapped files.
#[derive(Clone, Copy, Debug)]
pub enum PageSource<'a> {
    /// The family is away.
    Deputy(&'a Deputy),
    /// The family has started at its guest, but has no deputies yet.
    Leaving {
        /// The file leases that the deputies will take over.
        leases: &'a FileLeases,
        /// Whether the family will be confined, in which case its files get no keys.
        is_confined: bool,
    },
}

impl<'a> PageSource<'a> {
    /// Returns those mappings of a process of the family whose files have a key for the page store.
    #[must_use]
    pub fn describe_mappings(self, pid: LocalPid) -> Vec<MappedContent> {
        self.with_keys(|keys| describe_all(keys, pid, self.leases()))
    }

    fn leases(self) -> &'a FileLeases {
        match self {
            PageSource::Deputy(deputy) => &deputy.mapped_objects.leases,
            PageSource::Leaving { leases, .. } => leases,
        }
    }

    /// Calls `work` with the source of the family's keys, or with `None` if it is confined.
    fn with_keys<T>(self, work: impl FnOnce(Option<&ContentKeys>) -> T) -> T {
        match self {
            PageSource::Deputy(deputy) => work(deputy.mapped_objects.content_keys(&deputy.policy)),
            PageSource::Leaving { is_confined, .. } => work((!is_confined).then(ContentKeys::new).as_ref()),
        }
    }
}

fn describe_all(keys: Option<&ContentKeys>, pid: LocalPid, leases: &FileLeases) -> Vec<MappedContent> {
    keys.map(|keys| keys.describe(pid, 0..u64::MAX, leases)).unwrap_or_default()
}

/// Returns whether this warden traces the process. This is the slow way to tell that it belongs to the family, for the
/// moments in which no [`Deputy`] lists it.
#[must_use]
pub fn is_traced_by_warden(pid: LocalPid) -> bool {
    procfs::tracer(pid).is_some_and(|tracer| procfs::has_thread("self", tracer))
}

/// Reads pages of the files that a deputy has mapped at these addresses. Bytes past the end of a file read as zero.
/// Also returns their keys for the page store, and with a request number in `describe` those of all its mappings.
///
/// The caller must check that `pid` belongs to the family, because a guest must not read the mappings of other
/// processes at home.
///
/// # Errors
/// Fails if the process has exited or the file cannot be read.
pub fn read_mapped_pages(
    pid: LocalPid,
    pages: PageRun,
    describe: Option<u64>,
    source: PageSource<'_>,
) -> io::Result<(Vec<u8>, FetchedContents)> {
    let leases = source.leases();
    source.with_keys(|keys| {
        // Another thread's `mmap` or `munmap` can split a mapping between listing and opening it.
        let mut attempts = (0..PAGE_READ_ATTEMPTS_MAX).map(|_| try_read_pages(pid, pages, leases, keys));
        let is_final =
            |read: &io::Result<_>| !read.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        let (data, verified) =
            attempts.find(is_final).unwrap_or_else(|| Err(io::ErrorKind::NotFound.into()))?;
        let description = describe.map(|number| (number, describe_all(keys, pid, leases)));
        Ok((data, FetchedContents { verified, description }))
    })
}

fn try_read_pages(
    pid: LocalPid,
    pages: PageRun,
    leases: &FileLeases,
    keys: Option<&ContentKeys>,
) -> io::Result<(Vec<u8>, Vec<MappedContent>)> {
    let mut verified = Vec::new();
    let (start, end) = (pages.start, pages.end());
    let mut data = vec![0; pages.bytes()];
    for map in file_mappings(pid, start..end)? {
        let (from, to) = (map.range.start.max(start), map.range.end.min(end));
        let inode = PinnedFile::from_mapping(pid, map.range.clone())?;
        let metadata = inode.metadata()?;
        let (part, offset) =
            (&mut data[to_usize(from - start)..to_usize(to - start)], map.offset + (from - map.range.start));
        match leases.open_file(file_id(&metadata)).map_or_else(|| inode.open(false).map(Arc::new), Ok) {
            Ok(file) => {
                let key = keys.and_then(|keys| keys.key_of_mapping(pid, &inode, map.is_shared, leases));
                shared::read(&file, offset, part)?;
                let key =
                    key.filter(|key| keys.is_some_and(|keys| keys.is_current(pid, &inode, key, leases)));
                verified.extend(key.map(|key| MappedContent { range: from..to, key, offset }));
            }
            // This happens on NFS with `root_squash`. A page fault instead reads with the credentials of the process
            // that opened the file.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                let in_file = to_usize(metadata.len().saturating_sub(offset)).min(part.len());
                File::open(format!("/proc/{pid}/mem"))?.read_exact_at(&mut part[..in_file], from)?;
            }
            Err(error) => return Err(error),
        }
        if map.is_shared
            && offset == 0
            && let Some(cache) = NssCache::from_path(&inode.name()?)
        {
            cache.mark_header_unusable(part);
        }
    }
    Ok((data, verified))
}

/// Returns the file mappings of a process that overlap `range`, in ascending order.
pub(super) fn file_mappings(pid: LocalPid, range: Range<u64>) -> io::Result<Vec<FileMapping>> {
    query_file_mappings(pid, &range).map_or_else(|| parse_file_mappings(pid, &range), Ok)
}

/// Returns `None` if the kernel lacks `PROCMAP_QUERY` (Linux 6.11) or the process has exited.
fn query_file_mappings(pid: LocalPid, range: &Range<u64>) -> Option<Vec<FileMapping>> {
    if !kernel::has_async_write_tracking() {
        return None;
    }
    let maps = File::open(format!("/proc/{pid}/maps")).ok()?;
    let (mut found, mut at) = (Vec::new(), range.start);
    while at < range.end
        && let Some(map) =
            procmap::next_file_mapping(&maps, at).ok()?.filter(|map| map.range.start < range.end)
    {
        at = map.range.end;
        found.extend(Some(map).filter(|map| map.inode != 0));
    }
    Some(found)
}

fn parse_file_mappings(pid: LocalPid, range: &Range<u64>) -> io::Result<Vec<FileMapping>> {
    let files = procfs::maps(pid)?.into_iter().filter(|map| map.inode != 0);
    let overlapping = files.filter(|map| map.start.max(range.start) < map.end.min(range.end));
    let convert = |map: MapLine| FileMapping {
        range: map.start..map.end,
        offset: map.offset,
        device: map.device,
        inode: map.inode,
        is_shared: map.shared,
    };
    Ok(overlapping.map(convert).collect())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;
    use std::process::Command;

    use migration::process::tracee::Running;

    use super::*;

    #[test]
    fn queried_mappings_equal_the_parsed_ones() {
        let pid = LocalPid::own();
        let all = parse_file_mappings(pid, &(0..u64::MAX)).unwrap();
        assert_eq!(file_mappings(pid, 0..u64::MAX).unwrap(), all);
        assert_eq!(file_mappings(pid, all[1].range.clone()).unwrap(), all[1..2]);
    }

    #[test]
    fn a_traced_process_is_recognized_and_can_be_read() {
        let mut child = Command::new("/bin/sleep").arg("60").spawn().unwrap();
        let pid = LocalPid::new(child.id());
        // `spawn` returns as soon as the child has its own address space, which may be before the executable is mapped.
        let program = loop {
            let maps = procfs::maps(pid).unwrap();
            if let Some(map) = maps.into_iter().find(|map| map.name.ends_with("/sleep")) {
                break map;
            }
            std::thread::yield_now();
        };
        let first = PageRun { start: program.start, pages: 1 };
        assert!(!is_traced_by_warden(pid));
        let _traced = Running::seize(pid, 0).unwrap();
        assert!(is_traced_by_warden(pid));
        let source = PageSource::Leaving { leases: &FileLeases::default(), is_confined: true };
        let traced_result = read_mapped_pages(pid, first, None, source);
        child.kill().unwrap();
        child.wait().unwrap();
        // Only root may open /proc/PID/map_files.
        if std::fs::metadata("/proc/self").unwrap().uid() == 0 {
            assert!(traced_result.unwrap().0.starts_with(b"\x7fELF"));
        }
    }
}
