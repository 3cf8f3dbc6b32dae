//! Removes old entries from the store, so that there is room for new ones.

use std::cmp::Reverse;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use machine::procfs;
use migration::travel::pages::PAGE;

use super::{ADDED_FILE_PREFIX, PageStore, USAGE_FILE, open_count, share};

struct Home {
    dir: PathBuf,
    parts: Vec<Part>,
}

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
    /// Removes the entries that have not been used for an hour, or all if memory is short. Then removes the least recently used entries of the
    /// largest parts of the largest homes until every home and part has an eighth of its share free, and corrects the
    /// counts of pages.
    ///
    /// # Errors
    /// Fails if a directory cannot be listed, or a file cannot be removed or written.
    pub fn sweep(&self, now: SystemTime) -> io::Result<()> {
        let homes = subdirectories(&self.root)?.map(|dir| Home::list(dir, self.entry_pages_min));
        let mut homes = homes.collect::<io::Result<Vec<Home>>>()?;
        let is_memory_short = procfs::is_memory_short();
        let is_expired = |entry: &Entry| {
            is_memory_short || now.duration_since(entry.used_at).is_ok_and(|age| age >= UNUSED_TIME_MAX)
        };
        for part in homes.iter_mut().flat_map(|home| &mut home.parts) {
            while part.entries.last().is_some_and(is_expired) {
                part.remove_oldest()?;
            }
        }
        let mut total: u64 = homes.iter().map(Home::pages).sum();
        loop {
            let crowded =
                homes.iter_mut().filter(|home| home.is_crowded(self.allowed_pages(home.pages(), total)));
            let home = crowded.max_by_key(|home| home.pages());
            let Some(part) = home.and_then(|home| home.parts.iter_mut().max_by_key(|part| part.pages)) else {
                break;
            };
            total -= part.remove_oldest()?;
        }
        // Pages that were written since the listing are counted by the next sweep.
        for home in &homes {
            home.parts.iter().try_for_each(|part| save_usage(&part.dir, part.pages))?;
            save_usage(&home.dir, home.pages())?;
        }
        open_count(&self.root.join(USAGE_FILE))?.set_len(total)
    }
}

impl Home {
    fn list(dir: PathBuf, entry_pages_min: u64) -> io::Result<Home> {
        let parts = subdirectories(&dir)?.map(|dir| Part::list(dir, entry_pages_min));
        let parts = parts.collect::<io::Result<Vec<Part>>>()?;
        Ok(Home { dir, parts })
    }

    fn pages(&self) -> u64 {
        self.parts.iter().map(|part| part.pages).sum()
    }

    /// Returns whether the home, which may hold `allowed` pages, or one of its parts has less than an eighth of its
    /// share free.
    fn is_crowded(&self, allowed: u64) -> bool {
        let pages = self.pages();
        pages > allowed / 8 * 7
            || self.parts.iter().any(|part| part.pages > share(allowed, part.pages, pages) / 8 * 7)
    }
}

impl Part {
    /// Lists the entries of a part, and resets the counts of what its users have added.
    fn list(dir: PathBuf, entry_pages_min: u64) -> io::Result<Part> {
        let mut entries = Vec::new();
        for file in fs::read_dir(&dir)?.flatten().filter(|file| file.file_name() != USAGE_FILE) {
            if file.file_name().to_string_lossy().starts_with(ADDED_FILE_PREFIX) {
                fs::remove_file(file.path())?;
                continue;
            }
            let metadata = file.metadata()?;
            let pages = (metadata.blocks() * STAT_BLOCK_BYTES).div_ceil(PAGE).max(entry_pages_min);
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
}

fn subdirectories(dir: &Path) -> io::Result<impl Iterator<Item = PathBuf>> {
    Ok(fs::read_dir(dir)?.flatten().filter(|file| file.file_name() != USAGE_FILE).map(|file| file.path()))
}

/// Corrects the count of pages of a home or a part, or removes its directory if it is empty.
fn save_usage(dir: &Path, pages: u64) -> io::Result<()> {
    if pages > 0 {
        return open_count(&dir.join(USAGE_FILE))?.set_len(pages);
    }
    // Either step can fail if a warden is just adding an entry.
    let _ = fs::remove_file(dir.join(USAGE_FILE));
    let _ = fs::remove_dir(dir);
    Ok(())
}

/// Time after which an unused entry is removed.
const UNUSED_TIME_MAX: Duration = Duration::from_secs(3600);

/// The unit of `st_blocks`.
pub(super) const STAT_BLOCK_BYTES: u64 = 512;
