//! The robust futex lists of a deputy whose shared memory stays at home; see set_robust_list(2).
//!
//! When a shadow thread dies, home's kernel must release the locks that its body thread holds in that memory. The
//! entries of a list are part of the locks, but its head is private memory, so the deputy needs a copy of the head.
//!
//! The last entry points to the head, and the kernel handles `list_op_pending` only if it gets there without a fault.
//! The copy therefore belongs at the program's own address. Where that is not possible, it is in the thread's page of
//! the reserved region, which covers every lock but a pending one beside others.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::ops::Range;

use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::sys::Errno;
use serde::{Deserialize, Serialize};

use crate::addresses::{STAGING_AREA_END, STAGING_AREA_START};
use crate::arrive::restorer::ProcessRestorer;
use crate::arrive::stub::BuildError;
use crate::leave::deputize::map_thread_page;
use crate::process::memory::{open_memory, read_words, write_words};
use crate::process::remote::{Injector, READ_WRITE, mmap_args};
use crate::process::reserved_region::ReservedRegion;
use crate::process::tracee::TraceError;
use crate::travel::image::{Backing, Layout, ProcessImage, check_range};
use crate::travel::pages::{PAGE, PAGE_BYTES};

/// A thread's `struct robust_list_head`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RobustListHead {
    /// Address of the head in the program, or 0 if the thread has none.
    pub address: u64,
    /// The first entry of the list, which equals `address` if the list is empty.
    pub first: u64,
    /// The distance in bytes from an entry to its futex word.
    pub futex_offset: i64,
    /// The entry of a lock that the thread is acquiring or releasing (`list_op_pending`), or 0.
    pub pending: u64,
}

impl RobustListHead {
    /// Reads the head that the program has at `address`, from its copy at `copy_at`.
    ///
    /// # Errors
    /// Fails if the memory is not mapped.
    pub fn read(memory: &File, address: u64, copy_at: u64) -> io::Result<RobustListHead> {
        let [first, futex_offset, pending] = read_words(memory, copy_at)?;
        let first = if first == copy_at { address } else { first };
        Ok(RobustListHead { address, first, futex_offset: futex_offset.cast_signed(), pending })
    }

    /// Writes a copy of the head at `copy_at`.
    ///
    /// # Errors
    /// Fails if the memory is not mapped.
    pub fn write(&self, memory: &File, copy_at: u64) -> io::Result<()> {
        let first = if self.first == self.address { copy_at } else { self.first };
        write_words(memory, copy_at, &[first, self.futex_offset.cast_unsigned(), self.pending])
    }

    /// Returns whether the thread neither holds nor is acquiring a robust lock.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.address == 0 || self.first == self.address && self.pending == 0
    }

    /// Returns the pages that contain the head, unless they are outside user space or in the reserved region.
    #[must_use]
    pub fn pages(&self, region: ReservedRegion) -> Option<Range<u64>> {
        let end = self.address.checked_add(HEAD_BYTES)?.checked_next_multiple_of(PAGE)?;
        let pages = page_of(self.address)..end;
        let is_valid = pages.start > 0 && check_range(pages.start, end).is_ok();
        (is_valid && !region.overlaps(pages.clone())).then_some(pages)
    }

    /// Returns the pages that the kernel reads when the thread dies, to release its locks.
    #[must_use]
    pub fn pages_read_at_exit(&self, memory: &File) -> Vec<u64> {
        let addresses = head_bounds(self).into_iter().chain(self.lock_addresses(memory));
        addresses.map(page_of).collect()
    }

    /// Returns the addresses of the links and futex words that the kernel reads for the locks of this list.
    fn lock_addresses(&self, memory: &File) -> Vec<u64> {
        let next = |entry: &u64| read_words(memory, *entry).ok().map(|[next]| next & !PI_BIT);
        let listed = std::iter::successors(Some(self.first & !PI_BIT), next);
        let listed = listed.take_while(|entry| *entry != self.address).take(LIST_ENTRIES_MAX);
        let entries = listed.chain(Some(self.pending & !PI_BIT).filter(|entry| *entry != 0));
        entries.flat_map(|entry| [entry, entry.wrapping_add_signed(self.futex_offset)]).collect()
    }
}

/// The robust lists that are in use when a process becomes a deputy. They stay registered without a gap.
#[derive(Debug, Default)]
pub(super) struct ListsInUse {
    heads: HashMap<HomePid, RobustListHead>,
    /// The private pages that the deputy keeps: the heads, and the private locks through which the lists lead.
    pub(super) kept_pages: BTreeSet<u64>,
}

impl ListsInUse {
    /// Reads the lists of a frozen process. There are none to keep unless it has a home-shared mapping.
    pub(super) fn read(pid: LocalPid, image: &ProcessImage) -> io::Result<ListsInUse> {
        let mut lists = ListsInUse::default();
        if image.layout.vmas.iter().all(|vma| vma.backing != Backing::HomeShared) {
            return Ok(lists);
        }
        let memory = open_memory(pid)?;
        for thread in &image.threads {
            let head = RobustListHead::read(&memory, thread.robust_list.0, thread.robust_list.0);
            let Some(head) = head.ok().filter(|head| !head.is_unused()) else { continue };
            let is_kept = |address: &u64| is_anonymous(&image.layout, *address);
            lists.kept_pages.extend(head_bounds(&head).into_iter().filter(is_kept).map(page_of));
            let locks = head.lock_addresses(&memory).into_iter().filter(is_kept);
            lists.kept_pages.extend(locks.take(2 * PRIVATE_LOCKS_MAX).map(page_of));
            lists.heads.insert(thread.tid, head);
        }
        Ok(lists)
    }

    /// Keeps the list of a thread registered, and returns false if it has none in use. A head in a file mapping is
    /// moved to the thread's page, because the deputy discards its private copies of file pages.
    pub(super) fn keep_registered(
        &self,
        restorer: &mut ProcessRestorer<'_>,
        tid: HomePid,
        slot: u32,
    ) -> Result<bool, BuildError> {
        let Some(head) = self.heads.get(&tid) else { return Ok(false) };
        if head_bounds(head).into_iter().all(|address| self.kept_pages.contains(&page_of(address))) {
            return Ok(true);
        }
        let page = map_thread_page(&mut restorer.remote, restorer.reserved_region, slot)?;
        let Some(page) = page else { return Ok(false) };
        head.write(&restorer.memory, page)?;
        register(&mut restorer.remote, page)?;
        Ok(true)
    }
}

/// Sets the address of a thread's list head, or clears it with 0.
///
/// # Errors
/// Fails if the thread dies.
pub fn register(remote: &mut Injector<'_>, address: u64) -> Result<(), TraceError> {
    let args = [address, HEAD_BYTES];
    remote.call_checked("setting the robust futex list", libc::SYS_set_robust_list, args).map(drop)
}

/// Maps a page for a list head at the program's own address in a deputy. Returns whether the head may be written there,
/// which it must not be if the page belongs to a file or may hold memory that is returning home.
///
/// # Errors
/// Fails if the thread dies.
pub fn map_head_page(remote: &mut Injector<'_>, page: u64) -> Result<bool, TraceError> {
    Ok(match remote.call(libc::SYS_mmap, mmap_args(page, PAGE, READ_WRITE, libc::MAP_FIXED_NOREPLACE))? {
        Ok(_) => true,
        Err(Errno(libc::EEXIST)) if !(STAGING_AREA_START..STAGING_AREA_END).contains(&page) => {
            let maps = procfs::maps(remote.tid()).unwrap_or_default();
            let map = maps.iter().find(|map| (map.start..map.end).contains(&page));
            map.is_some_and(|map| map.inode == 0 && !map.shared && map.protection & READ_WRITE == READ_WRITE)
        }
        Err(_) => false,
    })
}

/// Returns the start addresses of the pages of a page-aligned range.
pub fn each_page(pages: Range<u64>) -> impl Iterator<Item = u64> {
    pages.step_by(PAGE_BYTES)
}

/// Returns the addresses of the first and the last byte of a head.
fn head_bounds(head: &RobustListHead) -> [u64; 2] {
    [head.address, head.address.saturating_add(HEAD_BYTES - 1)]
}

fn is_anonymous(layout: &Layout, address: u64) -> bool {
    address < u64::MAX && layout.vma_at(address).is_some_and(|vma| !vma.is_file_backed())
}

fn page_of(address: u64) -> u64 {
    address & !(PAGE - 1)
}

/// `sizeof(struct robust_list_head)`.
const HEAD_BYTES: u64 = 24;
/// The bit of a link that marks a lock with priority inheritance.
const PI_BIT: u64 = 1;
/// Maximum number of entries of a list that the kernel follows (`ROBUST_LIST_LIMIT`).
const LIST_ENTRIES_MAX: usize = 2048;
/// Maximum number of private locks of one thread whose pages a deputy keeps.
const PRIVATE_LOCKS_MAX: usize = 32;
