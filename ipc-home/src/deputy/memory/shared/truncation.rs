//! Detects that another process has truncated shared memory whose content is at a guest, by its name or through
//! `/proc/PID/fd`.
//!
//! truncate(2) opens nothing, so fanotify cannot delay it on tmpfs, and a file that is open for writing takes no lease. The
//! size may have been restored since, and the warden's own writes change the times. So the warden allocates a *sentinel*, a
//! page far past the end of the file. tmpfs frees it in every truncation that does not enlarge the file.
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
use crate::deputy::descriptors::may_truncate_on_open;
use crate::deputy::memory::leases::{ContentVersion, content_version};

/// The offset of the sentinel, below which the content lies.
pub(super) const SENTINEL_OFFSET: u64 = 1 << 62;

/// The sentinel of one object.
#[derive(Debug)]
pub(super) struct Sentinel {
    /// The space that it takes, which is a huge page on some mounts.
    pub(super) bytes: u64,
    was_missing: bool,
}

impl Deputy {
    /// Like [`SharedMemory::detect_truncation`], while the deputies execute calls. A truncating `open` of their own looks
    /// the same until it has returned.
    pub fn detect_truncation(&mut self) -> bool {
        !self.threads.iter().any(|thread| thread.shadow.current_call().is_some_and(may_truncate_on_open))
            && self.mapped_objects.shared.detect_truncation()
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
        if self.sentinel.is_some() || !self.is_writable || !(self.blocks_opens || self.has_name()) {
            return Ok(());
        }
        if !can_shrink(&self.file) {
            return Ok(());
        }
        // A warden that was killed may have left one behind.
        free_sentinel(&self.file)?;
        let bytes = allocate_sentinel(&self.file)?;
        self.sentinel = Some(Sentinel { bytes, was_missing: self.file.metadata()?.len() < self.bytes });
        Ok(())
    }

    /// Sets the size of the file to that of the object, without that counting as a truncation.
    pub(super) fn restore_size(&mut self) -> io::Result<()> {
        self.was_truncated();
        self.file.set_len(self.bytes)?;
        self.renew_sentinel();
        Ok(())
    }

    fn renew_sentinel(&mut self) {
        // The truncation has freed its space. Should another process have taken that, the next check finds it missing.
        if self.sentinel.is_some() {
            let _ = allocate_sentinel(&self.file);
        }
    }

    pub(super) fn was_truncated(&mut self) -> bool {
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
fn allocate_sentinel(file: &File) -> io::Result<u64> {
    let before = file.metadata()?.blocks();
    rustix::io::retry_on_intr(|| fallocate(file, FallocateFlags::KEEP_SIZE, SENTINEL_OFFSET, PAGE))?;
    Ok(file.metadata()?.blocks().saturating_sub(before) * STAT_BLOCK_BYTES)
}

fn free_sentinel(file: &File) -> io::Result<()> {
    shared::punch_hole(file, SENTINEL_OFFSET..SENTINEL_OFFSET + SENTINEL_BYTES_MAX)
}

/// The size of a huge page.
const SENTINEL_BYTES_MAX: u64 = 2 << 20;

/// Unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;
