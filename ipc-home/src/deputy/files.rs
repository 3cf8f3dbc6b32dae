//! Reads the pages of file mappings at home, to serve page faults on the guest.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use machine::pid::LocalPid;
use machine::procfs;
use migration::pinned::PinnedFile;
use migration::travel::pages::PageRun;
use migration::travel::shared;

use super::leases::{FileLeases, file_id};
use super::name_caches::NssCache;

/// Maximum number of attempts to read pages while the deputy's mappings keep changing.
const PAGE_READ_ATTEMPTS_MAX: u32 = 100;

/// Reads pages of the files that a deputy has mapped at these addresses. Bytes past the end of a file read as zero.
///
/// # Errors
/// Fails if the deputy has no file mapped there or the file cannot be read. Returns `PermissionDenied` if this process
/// does not trace `pid`, because a guest must not read the mappings of other processes at home.
pub fn read_mapped_pages(pid: LocalPid, pages: PageRun, leases: &FileLeases) -> io::Result<Vec<u8>> {
    let tracer = procfs::status_value(&pid.to_string(), "TracerPid")?;
    if !Path::new("/proc/self/task").join(tracer).exists() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    // Another thread's `mmap` or `munmap` can split a mapping between listing and opening it.
    let mut attempts = (0..PAGE_READ_ATTEMPTS_MAX).map(|_| try_read_pages(pid, pages, leases));
    let is_final =
        |read: &io::Result<_>| !read.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    attempts.find(is_final).unwrap_or_else(|| Err(io::ErrorKind::NotFound.into()))
}

fn try_read_pages(pid: LocalPid, pages: PageRun, leases: &FileLeases) -> io::Result<Vec<u8>> {
    let (start, end) = (pages.start, pages.end());
    let mut data = vec![0; pages.bytes()];
    for map in procfs::maps(pid)?.iter().filter(|map| map.inode != 0) {
        let (from, to) = (map.start.max(start), map.end.min(end));
        if from >= to {
            continue;
        }
        let inode = PinnedFile::from_mapping(pid, map.start..map.end)?;
        let metadata = inode.metadata()?;
        let (part, offset) =
            (&mut data[to_usize(from - start)..to_usize(to - start)], map.offset + (from - map.start));
        match leases.leased_file(file_id(&metadata)).map_or_else(|| inode.open(false).map(Arc::new), Ok) {
            Ok(file) => shared::read(&file, offset, part)?,
            // This happens on NFS with `root_squash`. A page fault instead reads with the credentials of the process
            // that opened the file.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                let in_file = to_usize(metadata.len().saturating_sub(offset)).min(part.len());
                File::open(format!("/proc/{pid}/mem"))?.read_exact_at(&mut part[..in_file], from)?;
            }
            Err(error) => return Err(error),
        }
        if let Some(cache) = NssCache::from_path(&map.name).filter(|_| map.shared && offset == 0) {
            cache.mark_header_unusable(part);
        }
    }
    Ok(data)
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;
    use std::process::Command;

    use migration::process::tracee::Running;

    use super::*;

    #[test]
    fn only_a_traced_process_can_be_read() {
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
        let untraced_result = read_mapped_pages(pid, first, &FileLeases::default());
        let _traced = Running::seize(pid, 0).unwrap();
        let traced_result = read_mapped_pages(pid, first, &FileLeases::default());
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(untraced_result.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
        // Only root may open /proc/PID/map_files.
        if std::fs::metadata("/proc/self").unwrap().uid() == 0 {
            assert!(traced_result.unwrap().starts_with(b"\x7fELF"));
        }
    }
}
