//! The files that home holds open for a guest. They outlive their session until the guest releases them, because a
//! descriptor that the guest has given out must refer to the same file even after it was replaced or made unreadable.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, RawDir, fcntl_setfl};
use rustix::process::{Resource, getrlimit};

use crate::budget::{Budget, Claim};
use crate::protocol::{FileId, HELD_BYTES_MAX, LOCAL_OPEN_FLAGS, LocalOpen};

#[derive(Clone, Debug, Default)]
pub(super) struct HeldFiles(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    /// Each file with the size of its content.
    files: HashMap<FileId, (HeldDescriptor, usize)>,
    /// The released files for which a thread still has to get a descriptor.
    queued: Vec<Weak<File>>,
    bytes: usize,
    last_id: u64,
    claim: Option<Claim>,
}

/// A read-only descriptor of a held file, which was opened with the program's permissions.
#[derive(Clone, Debug)]
pub struct HeldDescriptor(Arc<File>);

impl HeldFiles {
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().files.is_empty()
    }

    /// Counts the files for this user, unless they already count for one. Until then there is no room for any.
    pub(super) fn count_against(&self, budget: &Budget, uid: u32) {
        let mut table = self.0.lock();
        table.claim = table.claim.take().or_else(|| budget.claim(uid).ok());
    }

    pub(super) fn has_room(&self, bytes: usize) -> bool {
        let fits = self.fits_in_fraction(bytes, 1);
        let mut table = self.0.lock();
        let files = table.files.len() + table.queued.len() + 1;
        fits && table.claim.as_mut().is_some_and(|claim| claim.grow_to(files * DESCRIPTOR_BYTES))
    }

    /// Returns whether less than a quarter of the room is taken.
    pub(super) fn is_mostly_empty(&self) -> bool {
        self.fits_in_fraction(0, 4)
    }

    fn fits_in_fraction(&self, bytes: usize, divisor: usize) -> bool {
        // The warden needs descriptors for its other work.
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let files_max = limit.saturating_sub(OTHER_DESCRIPTORS).max(limit / 4).min(FILES_MAX);
        let mut table = self.0.lock();
        table.queued.retain(|file| file.strong_count() > 0);
        let files = (table.files.len() + table.queued.len()) * divisor;
        (table.bytes + bytes) * divisor <= HELD_BYTES_MAX && (files as u64) < files_max
    }

    pub(super) fn insert(&self, file: Arc<File>, bytes: usize) -> FileId {
        let mut table = self.0.lock();
        table.last_id += 1;
        table.bytes += bytes;
        let id = FileId(table.last_id);
        table.files.insert(id, (HeldDescriptor(file), bytes));
        id
    }

    pub(super) fn get(&self, id: FileId) -> Option<HeldDescriptor> {
        self.0.lock().files.get(&id).map(|(file, _)| file.clone())
    }

    pub(super) fn remove(&self, id: FileId) {
        let mut table = self.0.lock();
        let Some((HeldDescriptor(file), bytes)) = table.files.remove(&id) else { return };
        table.bytes -= bytes;
        table.queued.extend((Arc::strong_count(&file) > 1).then(|| Arc::downgrade(&file)));
        if table.files.is_empty() {
            table.claim.iter_mut().for_each(Claim::release);
        }
    }
}

impl HeldDescriptor {
    /// Creates the open file description for a descriptor that the guest has given out. It is always read-only.
    ///
    /// # Errors
    /// Fails if the warden is out of descriptors or memory, or if the guest has sent impossible flags or an impossible offset.
    pub fn open_again(&self, open: LocalOpen) -> io::Result<File> {
        let flags =
            OFlags::from_bits_retain((open.flags & LOCAL_OPEN_FLAGS).cast_unsigned()) | OFlags::CLOEXEC;
        let is_directory = self.0.metadata()?.is_dir();
        let mut file = File::from(if is_directory {
            self.open_directory(flags)?
        } else {
            let link = format!("/proc/self/fd/{}", self.0.as_raw_fd());
            rustix::fs::open(link, flags - OFlags::NOFOLLOW, Mode::empty())?
        });
        if is_directory || open.offset != 0 {
            file.seek(SeekFrom::Start(open.offset))?;
        }
        Ok(file)
    }

    /// Opens the directory and reads its first entries, leaving its access time alone. A listing at the guest reaches home as
    /// a seek to the end, and ext4 lists nothing after a rewind if a descriptor's first `getdents64` was there.
    fn open_directory(&self, flags: OFlags) -> io::Result<OwnedFd> {
        let directory = rustix::fs::openat(&*self.0, c".", flags | OFlags::NOATIME, Mode::empty())?;
        let mut buffer = [MaybeUninit::uninit(); FIRST_ENTRIES_BYTES];
        // The program's own calls report an error, such as that of a removed directory.
        let _ = RawDir::new(&directory, &mut buffer).next();
        fcntl_setfl(&directory, flags)?;
        Ok(directory)
    }
}

/// Room for at least one directory entry.
const FIRST_ENTRIES_BYTES: usize = 512;

/// The size of a held file in the node's budget: the kernel's open file, inode and watch. All held files thereby stay
/// below a sixth of the kernel's default `fs.file-max`.
const DESCRIPTOR_BYTES: usize = 4096;

const FILES_MAX: u64 = 10_000;

/// The number of descriptors that are left for the largest family. Under a low limit, three quarters of it are left.
const OTHER_DESCRIPTORS: u64 = 10_000;
