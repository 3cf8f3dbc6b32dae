//! Removes old entries from the store, so that there is room for new ones.

use std::cmp::Reverse;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use migration::travel::pages::PAGE;

use super::{ADDED_FILE_PREFIX, PageStore, USAGE_FILE, open_count};

struct Part {
    dir: PathBuf,
    /// The entries, with the least recently used one last.
    entries: Vec<Entry>,
    pages: u64,
}

struct Entry {
    path: PathBuf,
    used_at: SystemTime,
    pages: u64,
}

impl PageStore {
    /// Removes the entries that have not been used for an hour. Then removes the least recently used entries of the
    /// largest parts until every part has an eighth of its share free, and corrects the counts of pages.
    ///
    /// # Errors
    /// Fails if a directory cannot be listed, or a file cannot be removed or written.
    pub fn sweep(&self, now: SystemTime) -> io::Result<()> {
        let dirs = fs::read_dir(&self.root)?.flatten().filter(|dir| dir.file_name() != USAGE_FILE);
        let mut parts = dirs.map(|dir| Part::list(dir.path())).collect::<io::Result<Vec<Part>>>()?;
        let is_expired =
            |entry: &Entry| now.duration_since(entry.used_at).is_ok_and(|age| age >= UNUSED_TIME_MAX);
        for part in &mut parts {
            while part.entries.last().is_some_and(is_expired) {
                part.remove_oldest()?;
            }
        }
        let mut total: u64 = parts.iter().map(|part| part.pages).sum();
        while let Some(largest) = parts.iter_mut().max_by_key(|part| part.pages)
            && largest.pages > self.allowed_pages(largest.pages, total) / 8 * 7
        {
            total -= largest.remove_oldest()?;
        }
        // Pages that were written since the listing are counted by the next sweep.
        parts.iter().try_for_each(Part::save_usage)?;
        open_count(&self.root.join(USAGE_FILE))?.set_len(total)
    }
}

impl Part {
    /// Lists the entries of a part, and resets the counts of what its users have added.
    fn list(dir: PathBuf) -> io::Result<Part> {
        let mut entries = Vec::new();
        for file in fs::read_dir(&dir)?.flatten().filter(|file| file.file_name() != USAGE_FILE) {
            if file.file_name().to_string_lossy().starts_with(ADDED_FILE_PREFIX) {
                fs::remove_file(file.path())?;
                continue;
            }
            let metadata = file.metadata()?;
            let pages = (metadata.blocks() * STAT_BLOCK_BYTES).div_ceil(PAGE).max(1);
            entries.push(Entry { path: file.path(), used_at: metadata.modified()?, pages });
        }
        entries.sort_by_key(|entry| Reverse(entry.used_at));
        Ok(Part { dir, pages: entries.iter().map(|entry| entry.pages).sum(), entries })
    }

    /// Removes the least recently used entry, and returns its number of pages.
    fn remove_oldest(&mut self) -> io::Result<u64> {
        let Some(entry) = self.entries.pop() else { return Ok(0) };
        fs::remove_file(&entry.path)?;
        self.pages -= entry.pages;
        Ok(entry.pages)
    }

    /// Corrects the part's count of pages, or removes the part if it is empty.
    fn save_usage(&self) -> io::Result<()> {
        if !self.entries.is_empty() {
            return open_count(&self.dir.join(USAGE_FILE))?.set_len(self.pages);
        }
        // Either step can fail if a warden is just adding an entry.
        let _ = fs::remove_file(self.dir.join(USAGE_FILE));
        let _ = fs::remove_dir(&self.dir);
        Ok(())
    }
}

/// Time after which an unused entry is removed.
const UNUSED_TIME_MAX: Duration = Duration::from_secs(3600);

/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;
