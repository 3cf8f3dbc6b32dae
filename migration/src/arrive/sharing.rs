//! Memory that the processes of a family share at their guest.
//!
//! All shared memory objects lie in one memfd that every process of the family inherits. Each object has its own slot,
//! which is larger than any object can be. Mapping an object therefore takes one call, even in a running body, and the
//! file offset of a mapping identifies the object.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;

use machine::pid::LocalPid;
use machine::procfs;
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;

use crate::arrive::mappings::apply_madvise;
use crate::process::batch::SyscallBatch;
use crate::process::remote::Injector;
use crate::process::tracee::TraceError;
use crate::travel::image::{Backing, Vma};
use crate::travel::shared;

/// A cloneable handle to a family's shared memory file.
#[derive(Clone, Debug)]
pub struct SharedMemory(Arc<SharedMemoryFile>);

#[derive(Debug)]
struct SharedMemoryFile {
    file: File,
    /// The same file opened read-only, for read-only mappings.
    read_only: File,
    /// The shared memory objects, indexed by their position in the file. Released positions are reused.
    objects: Mutex<Vec<Option<ShmObject>>>,
    /// Limit on the total size of all objects. It is needed because pages that arrive from another node are not charged
    /// to the family's cgroup.
    bytes_max: u64,
}

#[derive(Clone, Copy, Debug)]
struct ShmObject {
    id: u64,
    bytes: u64,
}

impl SharedMemory {
    /// Creates an empty shared memory file whose objects may total `bytes_max` bytes.
    ///
    /// # Errors
    /// Fails if the memfd cannot be created.
    pub fn with_limit(bytes_max: u64) -> io::Result<SharedMemory> {
        let flags = MemfdFlags::CLOEXEC;
        // `NOEXEC_SEAL` is required where `vm.memfd_noexec` is 2, but unknown before Linux 6.3.
        let memfd = memfd_create(MEMFD_NAME, flags | MemfdFlags::NOEXEC_SEAL).or_else(|error| match error {
            Errno::INVAL => memfd_create(MEMFD_NAME, flags),
            error => Err(error),
        });
        let file = File::from(memfd?);
        file.set_len(SHM_OBJECT_STRIDE_BYTES * SHM_OBJECTS_MAX)?;
        let read_only = File::open(procfs::fd_path(&file))?;
        Ok(SharedMemory(Arc::new(SharedMemoryFile { file, read_only, objects: Mutex::default(), bytes_max })))
    }

    /// Returns the descriptors that every process of the family inherits as [`SHM_WRITABLE_FD`] and [`SHM_READ_ONLY_FD`].
    pub(crate) fn descriptors(&self) -> [RawFd; 2] {
        [self.0.file.as_raw_fd(), self.0.read_only.as_raw_fd()]
    }

    /// Returns the file that holds all shared memory objects.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.0.file
    }

    /// Allocates or resizes the shared memory object with this number, and returns its byte range in the file.
    ///
    /// # Errors
    /// Fails if the family's shared memory limit would be exceeded.
    pub fn allocate(&self, number: u64, bytes: u64) -> io::Result<Range<u64>> {
        let mut objects = self.0.objects.lock();
        let others = objects.iter().flatten().filter(|memory| memory.id != number).map(|memory| memory.bytes);
        let exceeds_limit =
            others.fold(bytes, u64::saturating_add) > self.0.bytes_max.min(SHM_OBJECT_STRIDE_BYTES);
        let slot = object_index(&objects, number)
            .or_else(|| objects.iter().position(Option::is_none))
            .unwrap_or(objects.len());
        if exceeds_limit || slot as u64 >= SHM_OBJECTS_MAX {
            return Err(io::Error::other("its shared memory exceeds this node's limit for one family"));
        }
        match objects.get_mut(slot) {
            Some(part) => *part = Some(ShmObject { id: number, bytes }),
            None => objects.push(Some(ShmObject { id: number, bytes })),
        }
        let start = slot as u64 * SHM_OBJECT_STRIDE_BYTES;
        Ok(start..start + bytes)
    }

    /// Returns the byte range of a shared memory object in the file, if it is allocated.
    #[must_use]
    pub fn range_of(&self, number: u64) -> Option<Range<u64>> {
        let objects = self.0.objects.lock();
        let slot = object_index(&objects, number)?;
        let start = slot as u64 * SHM_OBJECT_STRIDE_BYTES;
        Some(start..start + objects[slot]?.bytes)
    }

    /// Returns the numbers of all allocated shared memory objects, mapped or not.
    #[must_use]
    pub fn object_ids(&self) -> Vec<u64> {
        self.0.objects.lock().iter().flatten().map(|memory| memory.id).collect()
    }

    /// Frees a shared memory object that no process will use again. Returns false if it is not allocated or cannot be
    /// freed.
    #[must_use]
    pub fn release(&self, number: u64) -> bool {
        let mut objects = self.0.objects.lock();
        let Some(slot) = object_index(&objects, number) else { return false };
        let start = slot as u64 * SHM_OBJECT_STRIDE_BYTES;
        shared::punch_hole(self.file(), start..start + SHM_OBJECT_STRIDE_BYTES).is_ok()
            && objects[slot].take().is_some()
    }

    /// Returns the numbers of the shared memory objects that a process has mapped.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn objects_mapped_by(&self, outer_pid: LocalPid) -> io::Result<Vec<u64>> {
        let maps = procfs::maps(outer_pid)?.into_iter().filter(|map| map.name == SHM_PROC_MAPS_NAME);
        Ok(maps.filter_map(|map| Some(self.object_at(map.offset)?.0)).collect())
    }

    /// Translates a file offset into an object number and an offset within that object.
    #[must_use]
    pub fn object_at(&self, offset: u64) -> Option<(u64, u64)> {
        let part = usize::try_from(offset / SHM_OBJECT_STRIDE_BYTES).ok()?;
        Some((self.0.objects.lock().get(part)?.as_ref()?.id, offset % SHM_OBJECT_STRIDE_BYTES))
    }

    /// Maps part of a shared memory object into a process, replacing any existing mapping.
    ///
    /// # Errors
    /// Fails if the process dies or the kernel refuses the mapping.
    pub fn map(&self, remote: &mut Injector<'_>, vma: &Vma) -> Result<(), TraceError> {
        let mut batch = SyscallBatch::default();
        self.add_mapping(&mut batch, vma, true);
        batch.run(remote)
    }

    /// Adds the calls that map part of an object. An existing mapping is replaced only if `replaces` is set.
    pub(crate) fn add_mapping(&self, batch: &mut SyscallBatch, vma: &Vma, replaces: bool) {
        let Backing::Shared { memory, offset, writes } = vma.backing else { return };
        // An unknown object gets an invalid offset, so that the kernel refuses the mapping.
        let start = self.range_of(memory).map_or(u64::MAX, |range| range.start);
        let fixed_flag = if replaces { libc::MAP_FIXED } else { libc::MAP_FIXED_NOREPLACE };
        let reserve = if vma.advice.no_reserve { libc::MAP_NORESERVE } else { 0 };
        let flags = (libc::MAP_SHARED | fixed_flag | reserve) as u64;
        let descriptor = if writes { SHM_WRITABLE_FD } else { SHM_READ_ONLY_FD };
        let file = u64::from(descriptor.unsigned_abs());
        let args = [vma.start, vma.len(), vma.protection.into(), flags, file, start.saturating_add(offset)];
        batch.push_required("mapping shared memory", libc::SYS_mmap, args);
        apply_madvise(batch, vma);
    }
}

fn object_index(objects: &[Option<ShmObject>], number: u64) -> Option<usize> {
    objects.iter().position(|part| part.is_some_and(|memory| memory.id == number))
}

/// The descriptor numbers under which a family's processes inherit the shared memory file.
pub(crate) const SHM_WRITABLE_FD: RawFd = 1;
pub(crate) const SHM_READ_ONLY_FD: RawFd = 2;

/// The name of the shared memory file in `/proc/PID/maps`.
pub const SHM_PROC_MAPS_NAME: &str = "/memfd:homing-shared (deleted)";
const MEMFD_NAME: &str = "homing-shared";

/// File space for each shared memory object: 1 TiB, so that an access past the end of an object cannot reach the next.
const SHM_OBJECT_STRIDE_BYTES: u64 = 1 << 40;
/// Maximum number of shared memory objects of a family, which follows from the maximum file size.
const SHM_OBJECTS_MAX: u64 = 1 << 22;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_object_gets_a_slot_and_the_total_is_limited() {
        let shared = SharedMemory::with_limit(64 << 10).unwrap();
        assert_eq!(shared.allocate(7, 32 << 10).unwrap(), 0..32 << 10);
        assert_eq!(shared.allocate(9, 32 << 10).unwrap().start, SHM_OBJECT_STRIDE_BYTES);
        assert!(shared.allocate(8, 4096).is_err());
        assert_eq!(
            shared.allocate(9, 16 << 10).unwrap(),
            SHM_OBJECT_STRIDE_BYTES..SHM_OBJECT_STRIDE_BYTES + (16 << 10)
        );
        assert_eq!(shared.allocate(8, 4096).unwrap().start, 2 * SHM_OBJECT_STRIDE_BYTES);
        assert_eq!(shared.object_at(SHM_OBJECT_STRIDE_BYTES + 8192), Some((9, 8192)));
        assert_eq!((shared.object_at(3 * SHM_OBJECT_STRIDE_BYTES), shared.range_of(5)), (None, None));
        assert_eq!(shared.range_of(7), Some(0..32 << 10));
    }
}
