//! Home's side of a family's shared memory. While the family is away, only its deputies have the memory mapped at home,
//! so no process sees the stale content. When the family returns, the content is written back to the same objects.
//!
//! Some objects are also files. A call of the family on such a file brings it home, and any other process that opens
//! one, by name or through `/proc/PID/fd`, is blocked until the family is back, within the limits that [`openers`] sets.
//!
//! None of this applies to read-only files or to shared memory that stays at home, which are not recorded here
//! ([`late`]).
//!
//! The warden is root and does not trust the guest. It opens memory for writing only if the kernel lets a process of
//! the family write it through a mapping; otherwise it keeps the content at home and discards the copy that comes back.

mod late;
mod lifetime;
mod openers;
mod space;
mod truncation;

pub(crate) use late::MappingFamily;
pub use openers::ProtectError;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::thread::{self, JoinHandle};

use machine::away_task::AwayMark;
use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use migration::leave::sharers;
use migration::travel::image::{Backing, Layout, Vma};
use migration::travel::pages::PAGE;
use migration::travel::shared;

use super::leases::{ContentVersion, FileId, content_version, file_id};
use openers::OpenBlocker;
use space::Space;
use truncation::{SENTINEL_OFFSET, Sentinel, can_shrink};

/// All shared memory objects of a family, by ID.
#[derive(Debug, Default)]
pub struct SharedMemory {
    objects: HashMap<u64, MemoryObject>,
    /// Blocks other processes at home that open the family's shared memory, whose content there is stale.
    open_blocker: Option<OpenBlocker>,
    /// Background thread that frees home's stale copy of the shared memory, which takes about 0.1 ms per MiB.
    freeing_thread: Option<JoinHandle<()>>,
    /// The value of [`SharedMemory::accounted_bytes`] after the last garbage collection of unused objects.
    bytes_after_gc: u64,
    /// Whether the family has left alone, so that memory which it shares with other processes stays at home.
    pub is_family_alone: bool,
    /// Exists while the family is a task whose memory is reserved at its guest. Such a task leaves home without any shared
    /// memory.
    pub away_mark: Option<AwayMark>,
    /// Whether load balancing places the family, so that it may reserve little space.
    pub is_balanced: bool,
    /// Whether a [`truncation`] has been detected.
    is_truncated: bool,
}

/// One shared memory object of the family, as the home warden has opened it.
#[derive(Debug)]
struct MemoryObject {
    file: File,
    /// Whether the family may write the object. Only then is `file` open for writing.
    is_writable: bool,
    /// Size in bytes, which need not be a multiple of the page size.
    bytes: u64,
    /// Whether a program can also have the object open as a file.
    is_file: bool,
    /// Whether fanotify blocks other processes that open this shared memory object.
    blocks_opens: bool,
    space: Space,
    sentinel: Option<Sentinel>,
    /// The version of the file when it was opened, unless a seal prevents its truncation.
    first_version: Option<ContentVersion>,
    /// The content when the object was first mapped on a guest. Every `mmap` reply includes it, because the first reply
    /// may be delayed or lost.
    initial_content: BTreeMap<u64, Vec<u8>>,
}

impl SharedMemory {
    /// Returns whether any shared memory object is a POSIX object or a memfd, which a program can also have open as a
    /// file.
    #[must_use]
    pub fn has_openable_objects(&self) -> bool {
        self.objects.values().any(|memory| memory.is_file)
    }

    /// Opens the shared memory that a frozen process has mapped. Call [`SharedMemory::protect_openable_objects`]
    /// afterwards.
    ///
    /// # Errors
    /// Fails if an object cannot be opened or the mappings have changed.
    pub fn open_mapped_objects(&mut self, pid: LocalPid, layout: &Layout) -> io::Result<()> {
        let is_shared = |vma: &&Vma| matches!(vma.backing, Backing::Shared { .. });
        let mut vmas = layout.vmas.iter().filter(is_shared).peekable();
        let maps = if vmas.peek().is_some() { procfs::maps(pid)? } else { Vec::new() };
        for vma in vmas {
            let Backing::Shared { memory, writes, .. } = vma.backing else { continue };
            if self.has_opened(memory, writes) {
                continue;
            }
            let map = maps.binary_search_by_key(&vma.start, |map| map.start).ok().map(|at| &maps[at]);
            let map = map.filter(|map| shared::id_of_mapping(pid, map) == Some(memory));
            let map = map.ok_or_else(|| {
                io::Error::other("its shared memory mappings changed during the move; try again")
            })?;
            self.open_object(memory, pid, map, writes && procfs::may_write_file_via(pid, map)?)?;
        }
        Ok(())
    }

    /// Returns whether the family has the object with this ID.
    #[must_use]
    pub fn contains(&self, id: u64) -> bool {
        self.objects.contains_key(&id)
    }

    fn has_opened(&self, id: u64, to_write: bool) -> bool {
        self.objects.get(&id).is_some_and(|memory| memory.is_writable || !to_write)
    }

    /// Opens the object behind a mapping, or reopens it for writing. `is_writable` must be what the kernel permits for
    /// this mapping.
    fn open_object(&mut self, id: u64, pid: LocalPid, map: &MapLine, is_writable: bool) -> io::Result<()> {
        if self.has_opened(id, is_writable) {
            return Ok(());
        }
        let file = shared::open(pid, map.start..map.end, id, is_writable)?;
        if let Some(memory) = self.objects.get_mut(&id) {
            (memory.file, memory.is_writable) = (file, is_writable);
            return Ok(());
        }
        let (metadata, is_file) = (file.metadata()?, shared::is_openable_as_file(map));
        let (initial_content, first_version) =
            (BTreeMap::new(), can_shrink(&file).then(|| content_version(&metadata)));
        let memory = MemoryObject {
            file,
            is_writable,
            bytes: metadata.len(),
            is_file,
            blocks_opens: false,
            space: Space::Unreserved,
            sentinel: None,
            first_version,
            initial_content,
        };
        self.objects.insert(id, memory);
        Ok(())
    }

    /// Returns the device and inode numbers of the objects that can also be open as files.
    pub(super) fn file_ids(&self) -> io::Result<HashSet<FileId>> {
        let files = self.objects.values().filter(|memory| memory.is_file);
        files.map(|memory| Ok(file_id(&memory.file.metadata()?))).collect()
    }

    /// Returns whether this descriptor refers to one of the family's shared memory objects.
    pub(super) fn is_object_fd(&self, pid: LocalPid, fd: u64) -> bool {
        let file = fs::metadata(format!("/proc/{pid}/fd/{fd}")).ok();
        file.and_then(|file| shared::id_of_file(&file)).is_some_and(|id| self.objects.contains_key(&id))
    }

    /// Returns whether a process has one of the family's shared memory objects open as a file.
    #[must_use]
    pub fn is_open_in_process(&self, pid: LocalPid) -> bool {
        let ids = self.objects.iter().filter(|(_, memory)| memory.is_file).map(|(id, _)| *id);
        sharers::has_any_shm_open(pid, &ids.collect())
    }

    /// Frees home's copy of the shared memory, which is stale while the family is away. Objects that have a
    /// name keep their content, so that it is not lost if the guest fails.
    pub fn free_stale_content(&mut self) {
        let writable = self.objects.values().filter(|memory| memory.is_writable && memory.bytes > PAGE);
        let private = writable.filter(|memory| !memory.has_name() && memory.initial_content.is_empty());
        let unreserved = private.filter(|memory| memory.space == Space::Unreserved);
        let files: io::Result<Vec<File>> = unreserved.map(|memory| memory.file.try_clone()).collect();
        self.join_freeing_thread();
        match files {
            Ok(files) if files.is_empty() => {}
            Ok(files) => {
                let free = move || files.iter().for_each(|file| drop(shared::punch_hole(file, WHOLE_FILE)));
                self.freeing_thread = thread::Builder::new().name("shared".to_owned()).spawn(free).ok();
            }
            Err(error) => tracing::warn!(%error, "cannot free the shared memory at home; it stays allocated"),
        }
    }

    /// Returns the file that receives the content of a returning object and its size, after clearing the
    /// `discarded` ranges, or everything if `is_fresh`. Returns `None` if the family may only read the object; the data
    /// from the guest is then dropped.
    ///
    /// # Errors
    /// Fails if home does not know the object or a system call fails.
    pub fn prepare_restore(
        &mut self,
        id: u64,
        is_fresh: bool,
        discarded: &[Range<u64>],
    ) -> io::Result<Option<(File, u64)>> {
        self.join_freeing_thread();
        let unknown = || io::Error::other("the guest sent a shared memory object that home does not know");
        let object = self.objects.get_mut(&id).ok_or_else(unknown)?;
        if !object.is_writable {
            return Ok(None);
        }
        if is_fresh {
            object.clear(WHOLE_FILE)?;
        }
        discarded.iter().try_for_each(|part| object.clear(part.clone()))?;
        if object.space == Space::Unreserved {
            object.accept_block_count();
        }
        // After another process has enlarged the file, all of the object's last page is content.
        let enlarged_bytes = object.file.metadata()?.len().min(object.bytes.next_multiple_of(PAGE).max(PAGE));
        Ok(Some((object.file.try_clone()?, object.bytes.max(enlarged_bytes))))
    }

    fn join_freeing_thread(&mut self) {
        // Content must not be restored into an object that is still being freed.
        self.freeing_thread.take().map(JoinHandle::join);
    }
}

const WHOLE_FILE: Range<u64> = 0..SENTINEL_OFFSET;
