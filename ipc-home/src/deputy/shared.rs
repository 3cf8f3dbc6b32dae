//! Home's side of a family's shared memory. While the family is away, only its deputies have the memory mapped at home,
//! so no process sees the stale content. When the family returns, the content is written back to the same objects.
//!
//! Some objects are also files. A call of the family on such a file brings it home, and any other process that opens
//! one by name is blocked until the family is back, within the limits that [`openers`] sets.
//!
//! The warden is root and does not trust the guest. It opens memory for writing only if the kernel lets a process of the family
//! write it through a mapping; otherwise it keeps the content at home and discards the copy that comes back.

mod lifetime;
mod openers;

pub use openers::Unprotected;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::thread::{self, JoinHandle};

use migration::leave::sharers;
use migration::procfs::{self, MapLine};
use migration::travel::image::{Backing, Layout, Vma};
use migration::travel::pages::PAGE;
use migration::travel::shared;

use super::leases::{FileId, Leases, identity};
use super::mapped::{Mapped, Mapping, content};
use crate::guest::Terms;
use crate::protocol::SharedPart;
use openers::Openers;

/// All shared memory objects of a family, by ID.
#[derive(Debug, Default)]
pub struct SharedMemory {
    memories: HashMap<u64, Memory>,
    /// Blocks processes that open the named objects.
    openers: Option<Openers>,
    /// Background thread that frees the content at home, which takes about 0.1 ms per MiB.
    freeing: Option<JoinHandle<()>>,
    /// The [`SharedMemory::weight`] after the guest last released objects.
    kept: u64,
}

#[derive(Debug)]
struct Memory {
    file: File,
    /// Whether the family may write the object. Only then is `file` open for writing.
    is_writable: bool,
    /// Size in bytes, which need not be a multiple of the page size.
    bytes: u64,
    /// Whether a program can also have the object open as a file.
    is_file: bool,
    /// Whether processes that open the object are blocked.
    is_guarded: bool,
    /// The content when the object was first mapped on a guest. Every `mmap` reply includes it, because the first reply
    /// may be delayed or lost.
    first_content: BTreeMap<u64, Vec<u8>>,
}

impl SharedMemory {
    /// Returns whether the family has any shared memory.
    #[must_use]
    pub fn is_there(&self) -> bool {
        !self.memories.is_empty()
    }

    /// Returns whether any object can also be open as a file.
    #[must_use]
    pub fn has_files(&self) -> bool {
        self.memories.values().any(|memory| memory.is_file)
    }

    /// Opens the shared memory that a frozen process has mapped. Call [`SharedMemory::protect_all`] afterwards.
    ///
    /// # Errors
    /// Fails if an object cannot be opened or the mappings have changed.
    pub fn keep(&mut self, pid: u32, layout: &Layout) -> io::Result<()> {
        let is_shared = |vma: &&Vma| matches!(vma.backing, Backing::Shared { .. });
        let mut vmas = layout.vmas.iter().filter(is_shared).peekable();
        let maps = if vmas.peek().is_some() { procfs::maps(pid)? } else { Vec::new() };
        for vma in vmas {
            let Backing::Shared { memory, writes, .. } = vma.backing else { continue };
            if self.holds(memory, writes) {
                continue;
            }
            let map = maps.binary_search_by_key(&vma.start, |map| map.start).ok().map(|at| &maps[at]);
            let map = map.filter(|map| shared::at_home(pid, map) == Some(memory));
            let map = map.ok_or_else(|| io::Error::other("its shared memory mappings changed during the move; try again"))?;
            self.hold(memory, pid, map, writes && procfs::may_write_through(pid, map)?)?;
        }
        Ok(())
    }

    fn holds(&self, number: u64, to_write: bool) -> bool {
        self.memories.get(&number).is_some_and(|memory| memory.is_writable || !to_write)
    }

    /// Opens the object behind a mapping, or reopens it for writing. `is_writable` must be what the kernel permits for
    /// this mapping.
    fn hold(&mut self, number: u64, pid: u32, map: &MapLine, is_writable: bool) -> io::Result<()> {
        if self.holds(number, is_writable) {
            return Ok(());
        }
        let file = shared::open(pid, map.start..map.end, number, is_writable)?;
        if let Some(memory) = self.memories.get_mut(&number) {
            (memory.file, memory.is_writable) = (file, is_writable);
            return Ok(());
        }
        let (bytes, is_file) = (file.metadata()?.len(), shared::has_file(map));
        let memory =
            Memory { file, is_writable, bytes, is_file, is_guarded: false, first_content: BTreeMap::new() };
        self.memories.insert(number, memory);
        Ok(())
    }

    /// Classifies the mapping that a deputy has made for its body. The initial content is resent only to guests that
    /// apply it at most once.
    pub(super) fn mapped(
        &mut self,
        Mapping { family, pid, address, is_confined }: Mapping<'_>,
        terms: Terms,
        leases: &mut Leases,
    ) -> io::Result<Mapped> {
        let maps = procfs::maps(pid)?;
        let Some(map) = maps.into_iter().find(|map| map.start == address) else { return Ok(Mapped::File) };
        let Some(memory) = shared::at_home(pid, &map) else { return Ok(Mapped::File) };
        let writes = procfs::may_write_through(pid, &map)?;
        if !writes && !terms.maps_read_only {
            // This guest would let `mprotect` make the mapping writable.
            return Ok(Mapped::AtHome);
        }
        let is_known = self.memories.contains_key(&memory);
        self.hold(memory, pid, &map, writes)?;
        if let Err(reason) = self.protect(memory, pid, leases, is_confined) {
            if !is_known {
                self.memories.remove(&memory);
            }
            return Err(io::Error::other(reason));
        }
        let Some(Memory { file, bytes, is_file, first_content, .. }) = self.memories.get_mut(&memory) else {
            return Ok(Mapped::AtHome);
        };
        let mut part =
            SharedPart { memory, offset: map.offset, writes, bytes: *bytes, content: BTreeMap::new() };
        if is_known {
            if terms.fills_once {
                part.content.clone_from(first_content);
            }
            return Ok(Mapped::Shared(part));
        }
        let content = if *is_file { content(file, *bytes)? } else { Some(BTreeMap::new()) };
        let is_anothers = || *is_file && sharers::has_strangers(memory, family);
        match content {
            Some(content) if !is_anothers() => {
                first_content.clone_from(&content);
                part.content = content;
                Ok(Mapped::Shared(part))
            }
            _ => {
                // An object that no process can write is treated as a file, whose pages are fetched on demand.
                let is_read_only = !writes && leases.contains(identity(&file.metadata()?));
                self.memories.remove(&memory);
                Ok(if is_read_only { Mapped::File } else { Mapped::AtHome })
            }
        }
    }

    pub(super) fn files(&self) -> io::Result<HashSet<FileId>> {
        let files = self.memories.values().filter(|memory| memory.is_file);
        files.map(|memory| Ok(identity(&memory.file.metadata()?))).collect()
    }

    /// Returns whether this descriptor refers to one of the objects.
    pub(super) fn is_open_as(&self, pid: u32, fd: u64) -> bool {
        let file = fs::metadata(format!("/proc/{pid}/fd/{fd}")).ok();
        file.and_then(|file| shared::of_file(&file)).is_some_and(|number| self.memories.contains_key(&number))
    }

    /// Returns whether a process has one of the objects open as a file.
    #[must_use]
    pub fn is_open_in(&self, pid: u32) -> bool {
        let numbers = self.memories.iter().filter(|(_, memory)| memory.is_file).map(|(number, _)| *number);
        sharers::has_open(pid, &numbers.collect())
    }

    /// Frees the content at home, which is stale while the family is away. Objects that other processes can find keep
    /// their content, so that it is not lost if the guest fails.
    pub fn free(&mut self) {
        let files: io::Result<Vec<File>> = self
            .memories
            .values()
            .filter(|memory| memory.is_writable)
            .filter(|memory| memory.bytes > PAGE && !memory.has_name() && memory.first_content.is_empty())
            .map(|memory| memory.file.try_clone())
            .collect();
        self.settle();
        match files {
            Ok(files) if files.is_empty() => {}
            Ok(files) => {
                let free = move || files.iter().for_each(|file| drop(shared::free(file, ALL)));
                self.freeing = thread::Builder::new().name("shared".to_owned()).spawn(free).ok();
            }
            Err(error) => tracing::warn!(%error, "cannot free the shared memory at home; it stays allocated"),
        }
    }

    /// Returns the file that receives the content of a returning object, after freeing the `discarded` ranges, or
    /// everything if `is_fresh`. Returns `None` if the family may only read the object; the data from the guest is then
    /// dropped.
    ///
    /// # Errors
    /// Fails if home does not know the object or a system call fails.
    pub fn place(&mut self, number: u64, is_fresh: bool, gone: &[Range<u64>]) -> io::Result<Option<File>> {
        self.settle();
        let unknown = || io::Error::other("the guest sent a shared memory object that home does not know");
        let Memory { file, is_writable: true, .. } = self.memories.get(&number).ok_or_else(unknown)? else {
            return Ok(None);
        };
        if is_fresh {
            shared::free(file, ALL)?;
        }
        gone.iter().try_for_each(|part| shared::free(file, part.clone()))?;
        file.try_clone().map(Some)
    }

    /// Truncates the restored objects to their original sizes, which whole-page writes may have exceeded.
    pub fn trim(&mut self) {
        for Memory { file, bytes, .. } in self.memories.values().filter(|memory| memory.is_writable) {
            if file.metadata().is_ok_and(|file| file.len() != *bytes)
                && let Err(error) = file.set_len(*bytes)
            {
                tracing::warn!(%error, "cannot truncate shared memory to its original size");
            }
        }
    }

    fn settle(&mut self) {
        // Content must not be restored into an object that is still being freed.
        self.freeing.take().map(JoinHandle::join);
    }
}

const ALL: Range<u64> = 0..u64::MAX >> 1;
