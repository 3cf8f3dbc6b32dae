//! Finds the files that are still mapped after a body's `munmap`. The deputy mirrors that call, because a mapping keeps its
//! file open, and with it any locks, write access and lease.

use std::collections::HashSet;
use std::io;
use std::ops::Range;

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use migration::pinned::PinnedFile;

use super::MappedObjects;
use super::leases::{FileId, file_id};
use crate::deputy::calls::work::CLONE_NR;
use crate::deputy::ptrace::CLONE_THREAD;
use crate::deputy::threads::Threads;

impl MappedObjects {
    pub(crate) fn has_monitored_mapping(&self, pid: LocalPid, range: &Range<u64>) -> bool {
        let is_affected =
            |map: &MapLine| self.leases.may_monitor(map) && map.start < range.end && range.start < map.end;
        !self.leases.is_empty() && procfs::maps(pid).unwrap_or_default().iter().any(is_affected)
    }

    pub(crate) fn files_in_use(
        &self,
        threads: &Threads,
        pids: impl Iterator<Item = LocalPid>,
    ) -> io::Result<HashSet<FileId>> {
        // Keep shared memory objects, because the guest retains its copy even while they are not mapped.
        let mut files = self.shared.file_ids()?;
        for thread in threads.iter() {
            match thread.shadow.current_call() {
                Some(call) if call.mapped_part.is_some() => {
                    // Anonymous memory has no descriptor.
                    let file = PinnedFile::from_descriptor(thread.pid, call.first_arg & u64::from(u32::MAX));
                    files.extend(file.and_then(|file| file.metadata()).map(|file| file_id(&file)));
                }
                // A child that is still being created may have inherited any mapping.
                Some(call) if call.nr == CLONE_NR && call.first_arg & CLONE_THREAD == 0 => {
                    return Err(io::ErrorKind::WouldBlock.into());
                }
                _ => {}
            }
        }
        for pid in pids {
            for map in procfs::maps(pid)?.into_iter().filter(|map| self.leases.may_monitor(map)) {
                files.insert(file_id(&PinnedFile::from_mapping(pid, map.start..map.end)?.metadata()?));
            }
        }
        Ok(files)
    }
}
