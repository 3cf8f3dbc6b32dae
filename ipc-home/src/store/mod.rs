//! The page store, in which a guest keeps the pages of programs, libraries and data, so that they cross the network once.
//!
//! It is a directory on tmpfs that all guest wardens of a node use at the same time, without blocking:
//!
//! ```text
//! usage                  the length of this file is the number of pages that the store holds
//! HOME/                  everything from one home
//!     usage              the same count for the home
//!     UID/, all/         the *part* of one user, and that of the home's public files
//!         usage          the same count for the part
//!         added-UID      in a public part, the pages that this user has added since the last sweep
//!         KEY            an *entry*: some pages of one version of a file
//! ```
//!
//! Wardens add to the counts before they write, so the limits hold without an agent. The agent removes entries and
//! corrects the counts.

mod entries;
mod key;
mod sweep;
#[cfg(test)]
mod tests;

pub use entries::{FamilyStore, FetchClaim};
pub use key::{ContentKey, DESCRIBED_MAPPINGS_MAX, FetchedContents, FileVersion, MappedContent};

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use machine::procfs;
use migration::travel::pages::PAGE;
use rustix::fs::{statfs, statvfs};

/// A node's page store.
#[derive(Clone, Debug)]
pub struct PageStore {
    root: PathBuf,
    limit_pages: u64,
    /// An entry counts as at least this many pages, so that the limit on pages also limits the inodes.
    entry_pages_min: u64,
}

/// The reason why the store does not keep pages.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// On a disk, a crash could leave an entry with pages that are marked as present but were never written.
    #[error("the run directory is not on tmpfs")]
    NotInMemory,
    /// The part may not grow until the agent has removed entries.
    #[error("the user's share of the page store is full")]
    Full,
    /// Programs need the memory more.
    #[error("the machine is short of memory")]
    MemoryShort,
    /// A file operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl PageStore {
    /// Opens the store in the directory of a node's wardens, and creates it if necessary. It may hold a tenth of the
    /// machine's memory, and at most half of its file system. Its entries take at most an eighth of the inodes.
    ///
    /// # Errors
    /// Fails if the directory is not on tmpfs or cannot be written.
    pub fn open(wardens_dir: &Path) -> Result<PageStore, StoreError> {
        if statfs(wardens_dir).map_err(io::Error::from)?.f_type != libc::TMPFS_MAGIC {
            return Err(StoreError::NotInMemory);
        }
        let space = statvfs(wardens_dir).map_err(io::Error::from)?;
        // A tmpfs without a size limit reports no blocks.
        let size = if space.f_blocks == 0 { u64::MAX } else { space.f_blocks.saturating_mul(space.f_frsize) };
        let root = wardens_dir.join(STORE_DIR);
        create_private_dir(&root)?;
        let inodes = if space.f_files == 0 { u64::MAX } else { space.f_files };
        Ok(PageStore::with_limits(root, (procfs::memory_bytes() / 10).min(size / 2) / PAGE, inodes / 8))
    }

    fn with_limits(root: PathBuf, limit_pages: u64, limit_entries: u64) -> PageStore {
        PageStore { root, limit_pages, entry_pages_min: limit_pages.div_ceil(limit_entries.max(1)).max(1) }
    }

    /// Returns how many pages a home may hold: two thirds of what the other homes leave, as in [`machine::shares`].
    /// Its parts divide that in the same way, so a home gains nothing by naming more users.
    fn allowed_pages(&self, home_pages: u64, total_pages: u64) -> u64 {
        share(self.limit_pages, home_pages, total_pages)
    }

    /// Counts pages that are about to be written to a part. Wardens that do so at the same moment can exceed the part's
    /// share by one write each. In a public part, `added` is the user's own count, by which the users share its room.
    fn reserve(
        &self,
        home: &Path,
        part: &Path,
        added: Option<&Path>,
        pages: usize,
    ) -> Result<(), StoreError> {
        let count = |path: &Path| fs::metadata(path).map_or(0, |count| count.len());
        let usages = [self.root.as_path(), home, part].map(|dir| dir.join(USAGE_FILE));
        let [total_pages, home_pages, part_pages] = usages.each_ref().map(|usage| count(usage));
        let allowed = share(self.allowed_pages(home_pages, total_pages), part_pages, home_pages);
        let exceeds_own_share = |own: u64| own + pages as u64 > share(allowed, own, part_pages);
        if part_pages + pages as u64 > allowed || added.map(count).is_some_and(exceeds_own_share) {
            return Err(StoreError::Full);
        }
        if procfs::is_memory_short() {
            return Err(StoreError::MemoryShort);
        }
        if part_pages == 0 {
            create_private_dir(home)?;
            create_private_dir(part)?;
        }
        // Appending is atomic, so no warden's pages go uncounted.
        for path in usages.iter().map(PathBuf::as_path).chain(added) {
            open_count(path)?.write_all(&vec![0; pages])?;
        }
        Ok(())
    }
}

/// Returns two thirds of what the others leave of `limit`, when `own` of the `total` pages are not theirs.
fn share(limit: u64, own: u64, total: u64) -> u64 {
    limit.saturating_sub(total.saturating_sub(own)) / 3 * 2
}

fn open_count(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).open(path)
}

fn create_private_dir(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created,
    }
}

/// Name of the store's directory. Wardens of different versions share it, so another format needs another name.
const STORE_DIR: &str = "pages";

const USAGE_FILE: &str = "usage";

const ADDED_FILE_PREFIX: &str = "added-";
