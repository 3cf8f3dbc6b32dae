//! Detects that another process has truncated shared memory whose content is at a guest, by its name or through
//! `/proc/PID/fd`.
//!
//! truncate(2) opens nothing, so fanotify cannot delay it on tmpfs, and a file that is open for writing takes no lease. The
//! size may have been restored since, and the warden's own writes change the times. So the warden allocates a *sentinel*, two
//! pages far past the end of the file. tmpfs frees it in every truncation that does not enlarge the file. That also lowers the
//! file's block count, which is cheap enough to check before each message to the family.
//!
//! Memory that the family can only read keeps its content and its times at home. A change there only outdates the guest's copy.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;

use machine::pid::LocalPid;
use migration::travel::pages::PAGE;
use migration::travel::shared;
use rustix::fs::{FallocateFlags, SealFlags, fallocate, fcntl_get_seals};

use super::{MemoryObject, SharedMemory};
use crate::deputy::Deputy;
use crate::deputy::memory::leases::{ContentVersion, content_version};

/// The offset of the sentinel, below which the content lies.
pub(super) const SENTINEL_OFFSET: u64 = 1 << 62;

/// The sentinel of one object.
#[derive(Debug)]
pub(super) struct Sentinel {
    /// The space that it takes, which is two huge pages on some mounts.
    pub(super) bytes: u64,
    was_missing: bool,
    /// The most blocks that the file has been seen to have since the last exact check.
    blocks: u64,
}

impl Deputy {
    /// Like [`SharedMemory::detect_truncation`], while the deputies execute calls. A truncating `open` of their own looks
    /// the same until it has returned.
    pub fn detect_truncation(&mut self) -> bool {
        !self.threads.may_be_truncating() && self.mapped_objects.shared.detect_truncation()
    }

    /// Returns whether an object may have been truncated, at the cost of one `fstat` for each as long as none has shrunk.
    pub fn suspects_truncation(&mut self, is_content_arriving: bool) -> bool {
        let shared = &mut self.mapped_objects.shared;
        (shared.is_truncated || shared.objects.values_mut().any(MemoryObject::has_lost_blocks))
            && (is_content_arriving || self.threads.may_be_truncating() || self.detect_truncation())
    }

    /// Returns whether a truncation has been detected.
    #[must_use]
    pub fn has_truncated_memory(&self) -> bool {
        self.mapped_objects.shared.is_truncated
    }
}

impl SharedMemory {
    /// Returns whether an object has been truncated, so that the guest's copy is wrong and the family must not continue.
    /// No content may be arriving meanwhile.
    pub fn detect_truncation(&mut self) -> bool {
        // The check compares block counts.
        self.join_freeing_thread();
        self.is_truncated = self.is_truncated || self.objects.values_mut().any(MemoryObject::was_truncated);
        self.is_truncated
    }

    /// Returns whether another process can truncate an object that the family can write.
    #[must_use]
    pub fn has_sentinels(&self) -> bool {
        self.objects.values().any(|memory| memory.sentinel.is_some())
    }

    /// Returns whether the family can only read an object that may change without being opened.
    #[must_use]
    pub fn has_truncatable_copies(&self) -> bool {
        self.truncatable_copies().next().is_some()
    }

    /// Returns whether such an object has changed at home.
    #[must_use]
    pub fn has_outdated_copy(&self) -> bool {
        self.truncatable_copies()
            .any(|(file, version)| file.metadata().is_ok_and(|now| content_version(&now) != version))
    }

    fn truncatable_copies(&self) -> impl Iterator<Item = (&File, ContentVersion)> {
        // The file of any other is monitored like a mapped file.
        let copies = self.objects.values().filter(|memory| memory.blocks_opens && !memory.is_writable);
        copies.filter_map(|memory| Some((&memory.file, memory.first_version?)))
    }

    /// Excuses the truncation by the `open` that has returned this descriptor, because the program repeats it at home.
    pub(crate) fn excuse_own_truncation(&mut self, pid: LocalPid, fd: u64) {
        let emptied = fs::metadata(format!("/proc/{pid}/fd/{fd}")).ok().filter(|file| file.len() == 0);
        if let Some(object) = emptied.and_then(|file| self.objects.get_mut(&shared::id_of_file(&file)?)) {
            object.renew_sentinel();
        }
    }
}

impl MemoryObject {
    /// Allocates the sentinel, if other processes can truncate the object and its content will be written back.
    pub(super) fn place_sentinel(&mut self) -> io::Result<()> {
        let is_needed = self.sentinel.is_none() && self.is_writable && (self.blocks_opens || self.has_name());
        if !is_needed || !can_shrink(&self.file) {
            return Ok(());
        }
        // A warden that was killed may have left one behind.
        free_sentinel(&self.file)?;
        let bytes = allocate_sentinel(&self.file)?;
        let file = self.file.metadata()?;
        self.sentinel = Some(Sentinel { bytes, was_missing: file.len() < self.bytes, blocks: file.blocks() });
        Ok(())
    }

    fn renew_sentinel(&mut self) {
        // The truncation has freed its space. Should another process have taken that, the next check finds it missing.
        if self.sentinel.is_some() {
            let _ = allocate_sentinel(&self.file);
        }
        self.accept_block_count();
    }

    /// Keeps the pages that the warden has freed itself from looking like a truncation.
    pub(super) fn accept_block_count(&mut self) {
        if let Some(sentinel) = &mut self.sentinel {
            sentinel.blocks = self.file.metadata().map_or(sentinel.blocks, |file| file.blocks());
        }
    }

    fn has_lost_blocks(&mut self) -> bool {
        let Some(sentinel) = &mut self.sentinel else { return false };
        let blocks = self.file.metadata().map_or(0, |file| file.blocks());
        sentinel.blocks = sentinel.blocks.max(blocks);
        blocks < sentinel.blocks
    }

    pub(super) fn was_truncated(&mut self) -> bool {
        // This comes first, so that a truncation just after the check still lowers the count.
        self.accept_block_count();
        let Some(sentinel) = &mut self.sentinel else { return false };
        sentinel.was_missing |= match allocate_sentinel(&self.file) {
            Ok(bytes) => bytes > 0,
            // A page that exists needs no space.
            Err(error) => matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)),
        };
        sentinel.was_missing
    }
}

impl Drop for MemoryObject {
    fn drop(&mut self) {
        if self.sentinel.is_some() {
            // After a failure the page is freed with the file.
            let _ = free_sentinel(&self.file);
        }
    }
}

pub(super) fn can_shrink(file: &File) -> bool {
    !fcntl_get_seals(file).is_ok_and(|seals| seals.contains(SealFlags::SHRINK))
}

/// Allocates the sentinel unless it exists, and returns by how many bytes the file's allocation has grown.
///
/// It has two parts. A truncation between a count and the allocation of one can hide that growth, but then leaves the other missing.
fn allocate_sentinel(file: &File) -> io::Result<u64> {
    let allocate = |offset| {
        let before = file.metadata()?.blocks();
        rustix::io::retry_on_intr(|| fallocate(file, FallocateFlags::KEEP_SIZE, offset, PAGE))?;
        Ok(file.metadata()?.blocks().saturating_sub(before) * STAT_BLOCK_BYTES)
    };
    [SENTINEL_OFFSET, SENTINEL_OFFSET + HUGE_PAGE_BYTES].into_iter().map(allocate).sum()
}

fn free_sentinel(file: &File) -> io::Result<()> {
    shared::punch_hole(file, SENTINEL_OFFSET..SENTINEL_OFFSET + 2 * HUGE_PAGE_BYTES)
}

const HUGE_PAGE_BYTES: u64 = 2 << 20;

/// Unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn a_truncation_during_a_check_is_seen_by_the_next_at_the_latest() {
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        for round in 0..2000 {
            file.write_all_at(b"old", 0).unwrap();
            allocate_sentinel(&file).unwrap();
            let grown_meanwhile = std::thread::scope(|scope| {
                let truncation = scope.spawn(|| file.set_len(0).unwrap());
                let checks = std::iter::repeat_with(|| allocate_sentinel(&file).unwrap());
                checks.take_while(|grown| *grown > 0 || !truncation.is_finished()).sum::<u64>()
            });
            assert!(grown_meanwhile + allocate_sentinel(&file).unwrap() > 0, "round {round}");
        }
    }
}
