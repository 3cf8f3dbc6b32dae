//! Reads and writes the entries of one family's parts.
//!
//! An entry is a sparse file. It starts with one byte for each page of the original, and the pages follow. A page's
//! byte is set only after the page is complete, so a writer may be killed at any moment. Concurrent writers write the
//! same bytes. An open entry keeps its memory after it was removed, so a family keeps its entries open only briefly.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::{File, Metadata};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

use machine::sys::{Errno, range_lock};
use migration::travel::pages::{PAGE, PAGE_BYTES};
use rustix::buffer::spare_capacity;
use rustix::io::pread;
use transport::NodeId;

use super::sweep::STAT_BLOCK_BYTES;
use super::{ADDED_FILE_PREFIX, ContentKey, PageStore, StoreError};

/// The parts of the page store that one family uses.
#[derive(Debug)]
pub struct FamilyStore {
    store: PageStore,
    home_dir: PathBuf,
    user_part: PathBuf,
    public_part: PathBuf,
    /// The count of the pages that the user has added to the public part.
    added_count: PathBuf,
    /// The entries that were read recently, in the order in which they were opened.
    open_entries: RefCell<VecDeque<OpenEntry>>,
}

#[derive(Debug)]
struct OpenEntry {
    key: ContentKey,
    file: Rc<File>,
    close_at: Instant,
}

/// The result of [`FamilyStore::claim_fetch`].
#[derive(Debug)]
pub enum FetchClaim {
    /// The claim lasts until this file is closed.
    Granted(File),
    /// Another process is fetching the block, and will store it.
    Taken,
    /// The store has no entry for the file.
    Unavailable,
}

impl FamilyStore {
    /// Selects the parts of a user. `home` must be the node that this node's agent has authenticated, because that is
    /// all that separates the homes.
    #[must_use]
    pub fn new(store: PageStore, home: NodeId, uid: u32) -> FamilyStore {
        let home_dir = store.root.join(home.to_hex());
        let user_part = home_dir.join(uid.to_string());
        let public_part = home_dir.join("all");
        let added_count = public_part.join(format!("{ADDED_FILE_PREFIX}{uid}"));
        FamilyStore { store, home_dir, user_part, public_part, added_count, open_entries: RefCell::default() }
    }

    /// Returns the longest run of stored pages that contains the page at `offset` and lies within `window`, with the
    /// offset of its first page. All offsets are those of pages in the original file. The pages are read into
    /// `buffer`, which grows as needed.
    #[must_use]
    pub fn read<'b>(
        &self,
        key: &ContentKey,
        offset: u64,
        window: Range<u64>,
        buffer: &'b mut Vec<u8>,
    ) -> Option<(u64, &'b [u8])> {
        let (entry, run) = self.find_run(key, offset, window)?;
        let bytes = usize::try_from(run.end - run.start).ok()?;
        buffer.resize(bytes.max(buffer.len()), 0);
        entry.read_exact_at(&mut buffer[..bytes], marks_bytes(storable_pages(key)) + run.start).ok()?;
        Some((run.start, &buffer[..bytes]))
    }

    /// Returns a part of a file that starts at a page boundary, if all of it is stored.
    #[must_use]
    pub fn read_all(&self, key: &ContentKey, part: Range<u64>) -> Option<Vec<u8>> {
        let pages = part.start..part.end.checked_next_multiple_of(PAGE)?;
        part.start.is_multiple_of(PAGE).then_some(())?;
        let (entry, _) = self.find_run(key, part.start, pages.clone()).filter(|(_, run)| *run == pages)?;
        let bytes = usize::try_from(part.end - part.start).ok()?;
        let mut content = Vec::with_capacity(bytes);
        pread(&entry, spare_capacity(&mut content), marks_bytes(storable_pages(key)) + part.start).ok()?;
        content.truncate(bytes);
        (content.len() == bytes).then_some(content)
    }

    /// Returns the entry and the offsets of the pages for [`FamilyStore::read`].
    fn find_run(&self, key: &ContentKey, offset: u64, window: Range<u64>) -> Option<(Rc<File>, Range<u64>)> {
        let pages = storable_pages(key);
        let (first, end) = (window.start / PAGE, (window.end / PAGE).min(pages));
        let wanted = usize::try_from((offset / PAGE).checked_sub(first)?).ok()?;
        let mut marks = vec![0; usize::try_from(end.checked_sub(first)?).ok()?];
        let entry = self.open_entry(key)?;
        entry.read_exact_at(&mut marks, first).ok()?;
        if marks.get(wanted) != Some(&PRESENT) {
            return None;
        }
        let before = marks[..wanted].iter().rev().take_while(|mark| **mark == PRESENT).count();
        let from_wanted = marks[wanted..].iter().take_while(|mark| **mark == PRESENT).count();
        Some((entry, offset - before as u64 * PAGE..offset + from_wanted as u64 * PAGE))
    }

    /// Opens an entry for reading and records its use, unless it is still open.
    fn open_entry(&self, key: &ContentKey) -> Option<Rc<File>> {
        let mut open = self.open_entries.borrow_mut();
        if let Some(entry) = open.iter().find(|entry| entry.key == *key) {
            return Some(Rc::clone(&entry.file));
        }
        let file = Rc::new(File::open(self.part(key).join(key.entry_name())).ok()?);
        // The modification time records the last use. If it cannot be set, the entry is merely removed earlier.
        let _ = file.set_modified(SystemTime::now());
        if open.len() == OPEN_ENTRIES_MAX {
            open.pop_front();
        }
        open.push_back(OpenEntry { key: *key, file: Rc::clone(&file), close_at: Instant::now() + OPEN_TIME });
        Some(file)
    }

    /// Closes the entries that have been open for long enough. It must follow each read, and be repeated at the returned time.
    pub fn close_due_entries(&self, now: Instant) -> Option<Instant> {
        let mut open = self.open_entries.borrow_mut();
        while open.pop_front_if(|entry| entry.close_at <= now).is_some() {}
        open.front().map(|entry| entry.close_at)
    }

    /// Stores whole pages of a file, from the page at `offset` on. Pages past the end of the file are left out.
    ///
    /// # Errors
    /// Fails if the part has reached its limit or the entry cannot be written.
    pub fn write(&self, key: &ContentKey, offset: u64, data: &[u8]) -> Result<(), StoreError> {
        let (pages, first) = (storable_pages(key), offset / PAGE);
        let in_file = usize::try_from(pages.saturating_sub(first)).unwrap_or(usize::MAX);
        let count = in_file.min(data.len() / PAGE_BYTES);
        if count == 0 {
            return Ok(());
        }
        // The open entry may have been removed, and would then never get these pages.
        self.open_entries.borrow_mut().retain(|entry| entry.key != *key);
        let part = self.part(key);
        let (path, mut marks) = (part.join(key.entry_name()), vec![0; count]);
        // Programs that start together fetch the same pages, which must be counted only once.
        if File::open(&path).and_then(|entry| entry.read_exact_at(&mut marks, first)).is_ok()
            && marks.iter().all(|mark| *mark == PRESENT)
        {
            return Ok(());
        }
        let is_at_limit = |entry: Metadata| entry.blocks() * STAT_BLOCK_BYTES / PAGE >= self.data_pages_max();
        if key.is_mapped_data && path.metadata().is_ok_and(is_at_limit) {
            return Err(StoreError::Full);
        }
        let added = key.is_public.then_some(self.added_count.as_path());
        let least = if path.exists() { 0 } else { usize::try_from(self.store.entry_pages_min).unwrap_or(0) };
        self.store.reserve(&self.home_dir, part, added, least.max(count + OVERHEAD_PAGES_PER_WRITE))?;
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(0o600);
        let entry = options.open(path)?;
        entry.write_all_at(&data[..count * PAGE_BYTES], marks_bytes(pages) + first * PAGE)?;
        Ok(entry.write_all_at(&vec![PRESENT; count], first)?)
    }

    /// Announces to the other families that the block that starts at `offset` is about to be fetched and stored.
    #[must_use]
    pub fn claim_fetch(&self, key: &ContentKey, offset: u64) -> FetchClaim {
        let entry = File::options().write(true).open(self.part(key).join(key.entry_name()));
        let Some(entry) = entry.ok().filter(|_| offset / PAGE < storable_pages(key)) else {
            return FetchClaim::Unavailable;
        };
        match range_lock::try_lock_byte(entry.as_fd(), offset / PAGE) {
            Ok(()) => FetchClaim::Granted(entry),
            Err(Errno(libc::EAGAIN)) => FetchClaim::Taken,
            Err(_) => FetchClaim::Unavailable,
        }
    }

    /// Returns whether a file that is read is worth storing.
    #[must_use]
    pub fn suits_file(&self, key: &ContentKey) -> bool {
        key.version.bytes / PAGE <= self.data_pages_max()
    }

    /// Returns how many pages of one data file are stored. More would push the file itself and the libraries out.
    fn data_pages_max(&self) -> u64 {
        self.store.limit_pages / 4
    }

    fn part(&self, key: &ContentKey) -> &Path {
        if key.is_public { &self.public_part } else { &self.user_part }
    }
}

/// Returns the number of pages at the start of a file that can be stored.
fn storable_pages(key: &ContentKey) -> u64 {
    key.version.bytes.min(STORED_FILE_BYTES_MAX).div_ceil(PAGE)
}

/// Returns the size of the marks at the start of an entry for this many pages.
fn marks_bytes(pages: u64) -> u64 {
    pages.next_multiple_of(PAGE)
}

/// The mark of a page that is complete.
const PRESENT: u8 = 1;

/// Only this much of the start of a file is stored.
const STORED_FILE_BYTES_MAX: u64 = 16 << 30;

/// Maximum number of entries that a family keeps open.
const OPEN_ENTRIES_MAX: usize = 32;

/// Time after which an entry is closed. Opening it again records its use and notices its removal.
const OPEN_TIME: Duration = Duration::from_secs(1);

/// The pages of marks that one write may add.
const OVERHEAD_PAGES_PER_WRITE: usize = 2;
