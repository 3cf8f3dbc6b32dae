//! Mirrors a body's `munmap` in the deputy. A mapping keeps its file open, and with it any locks, write access and
//! lease.

use std::collections::HashSet;
use std::io;
use std::ops::Range;

use machine::pid::LocalPid;
use machine::procfs;
use migration::pinned::PinnedFile;

use super::leases::{FileId, file_id};
use crate::deputy::calls::execute::CallExecutor;
use crate::deputy::calls::work::{CLONE_NR, Call, MUNMAP_NR};
use crate::deputy::ptrace::CLONE_THREAD;
use crate::deputy::state::Thread;
use crate::deputy::{Deputy, FileLeases, TraceResult};

impl Deputy {
    /// Starts `munmap` in a shadow thread.
    pub(crate) fn unmap(&mut self, thread: &mut Thread, seq: u64, range: Range<u64>) -> TraceResult {
        if !self.prepare_unmap(thread, &range) {
            thread.calls.reply_error(&mut self.effects, seq, libc::EINVAL);
            return Ok(());
        }
        let mut call = Call::without_buffers(seq, MUNMAP_NR, range.start);
        call.removes_monitored_mapping = !self.mapped_objects.leases.is_empty()
            && has_monitored_mapping(&self.mapped_objects.leases, thread.pid, &range);
        self.run_in_shadow(thread, [range.start, range.end - range.start, 0, 0, 0, 0], call)
    }

    /// Unmaps a range for a body that does not wait. Its addresses may later be needed for call buffers.
    pub(crate) fn unmap_linker_cache(&mut self, thread: &mut Thread, range: Range<u64>) -> TraceResult {
        if !self.prepare_unmap(thread, &range) {
            return Ok(());
        }
        self.mirror_call(thread, libc::SYS_munmap, [range.start, range.end - range.start]).map(drop)
    }

    /// Drops the records of a range. Returns false if the range must not be unmapped.
    fn prepare_unmap(&mut self, thread: &Thread, range: &Range<u64>) -> bool {
        let reserved = self.tracer.reserved_region.range();
        // The kernel rounds the length up, but that cannot create an overlap because the reserved region is
        // page-aligned.
        if range.is_empty() || range.start < reserved.end && reserved.start < range.end {
            return false;
        }
        if let Some(process) = self.processes.get_mut(&thread.pid) {
            process.memory.forget_restart_buffer_pages(range);
        }
        self.forget_mappings(thread.pid, range);
        true
    }

    /// Releases the leases of files that no process of the family has mapped any more. If that cannot be determined,
    /// all are kept.
    pub fn release_unmapped_files(&mut self) {
        if let Ok(mapped) = self.mapped_files() {
            self.mapped_objects.leases.retain(&mapped);
        }
    }

    fn mapped_files(&self) -> io::Result<HashSet<FileId>> {
        // Keep shared memory objects, because the guest retains its copy even while they are not mapped.
        let mut files = self.mapped_objects.shared.file_ids()?;
        for thread in self.threads.values() {
            match thread.shadow.current_call() {
                Some(call) if call.creates_shared_mapping || call.private_file_part.is_some() => {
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
        for pid in self.pids() {
            for map in
                procfs::maps(pid)?.into_iter().filter(|map| self.mapped_objects.leases.may_monitor(map))
            {
                files.insert(file_id(&PinnedFile::from_mapping(pid, map.start..map.end)?.metadata()?));
            }
        }
        Ok(files)
    }
}

fn has_monitored_mapping(leases: &FileLeases, pid: LocalPid, range: &Range<u64>) -> bool {
    let maps = procfs::maps(pid).unwrap_or_default();
    maps.iter().any(|map| leases.may_monitor(map) && map.start < range.end && range.start < map.end)
}
