//! The copies of the code that a user's saved jobs run, once for each content.
//!
//! A copy is named after its file's fingerprint, and ends with a digest of all its bytes. It has one link in the user's shared
//! directory, and one in the directory of each checkpoint that needs it. Both are reached only through descriptors from root.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::hash::Hasher;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use machine::procfs;
use machine::units::to_usize;
use twox_hash::XxHash3_64;

use crate::content::{BLOCK_BYTES, Store};
use crate::description::{FileKind, Fingerprint, SavedFile};

/// The directories into which a helper copies the code of one checkpoint. They belong to its user.
#[derive(Debug)]
pub struct CodeStore {
    /// The directory of all the user's checkpoints.
    pub shared: File,
    /// The directory of this checkpoint.
    pub own: File,
    /// The most that new copies may take.
    pub room_bytes: u64,
}

/// Identifies the content of a copy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CopyKey {
    fingerprint: Fingerprint,
    id: Option<u64>,
}

impl SavedFile {
    pub(crate) fn copy_key(&self) -> Option<CopyKey> {
        let FileKind::Regular { fingerprint, .. } = self.kind else { return None };
        Some(CopyKey { fingerprint, id: self.copy_id })
    }
}

impl CopyKey {
    pub(crate) fn size(self) -> u64 {
        self.fingerprint.size
    }
}

/// Returns a number that differs for any other file, and after any change of this one.
pub(crate) fn version_id(file: &Metadata) -> u64 {
    let parts = [file.dev(), file.ino(), file.ctime().cast_unsigned(), file.ctime_nsec().cast_unsigned()];
    XxHash3_64::oneshot(parts.map(u64::to_le_bytes).as_flattened())
}

impl CodeStore {
    /// Keeps the user's other helpers out until this is dropped, so that equal jobs make only one copy.
    pub(crate) fn lock(&self) -> io::Result<()> {
        self.shared.lock()
    }

    /// Gives the checkpoint a copy of a file. Returns false if there is no room for one.
    pub(crate) fn add(&mut self, file: &File, key: CopyKey) -> io::Result<bool> {
        let [shared, own] = [&self.shared, &self.own].map(|directory| path_in(directory, key));
        if own.exists() || fs::hard_link(&shared, &own).is_ok() {
            return Ok(true);
        }
        let Some(room_bytes) = self.room_bytes.checked_sub(key.fingerprint.size) else { return Ok(false) };
        let new = own.with_file_name(NEW_NAME);
        write_copy(file, key.fingerprint.size, &new).inspect_err(|_| drop(fs::remove_file(&new)))?;
        self.room_bytes = room_bytes;
        fs::rename(new, &own)?;
        // An older copy that can have no further link stays with the checkpoints that have it.
        let _ = fs::remove_file(&shared);
        fs::hard_link(own, shared).map(|()| true)
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.own.sync_all().and(self.shared.sync_all())
    }
}

/// Removes the copies in a checkpoint's directory that only the checkpoint before it has needed.
pub(crate) fn remove_others(own: &File, needed: impl Iterator<Item = CopyKey>) -> io::Result<()> {
    let needed: BTreeSet<PathBuf> = needed.map(|key| path_in(own, key)).collect();
    let entries = fs::read_dir(procfs::fd_path(own))?.flatten().map(|entry| entry.path());
    entries.filter(|path| !needed.contains(path)).try_for_each(fs::remove_file)
}

/// Removes the copies in a user's shared directory that no checkpoint needs, unless a helper is using it. Returns the space
/// that the others take.
#[must_use]
pub fn remove_unused(shared: &Path) -> u64 {
    let lock = File::open(shared).ok().filter(|directory| directory.try_lock().is_ok());
    let entries = fs::read_dir(shared).into_iter().flatten().flatten();
    let kept = entries.filter_map(|entry| {
        let copy = entry.metadata().ok()?;
        let is_removed = lock.is_some() && copy.nlink() == 1 && fs::remove_file(entry.path()).is_ok();
        (!is_removed).then_some(copy.blocks() * 512)
    });
    kept.sum()
}

/// Opens the copy of a file in a checkpoint's directory.
pub(crate) fn open(own: &File, key: CopyKey) -> io::Result<File> {
    File::open(path_in(own, key))
}

/// Verifies a copy, and writes its content to `target`.
pub(crate) fn read(copy: &File, target: &Store) -> io::Result<()> {
    let mut recorded = [0; size_of::<u64>()];
    let size = copy.metadata()?.len().saturating_sub(recorded.len() as u64);
    copy.read_exact_at(&mut recorded, size)?;
    let digest = for_each_block(copy, size, |offset, block| target.write(offset, block))?;
    (digest.to_le_bytes() == recorded).then_some(()).ok_or_else(|| io::Error::other("the copy is damaged"))
}

fn write_copy(file: &File, size: u64, path: &Path) -> io::Result<()> {
    let copy = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    let digest = for_each_block(file, size, |offset, block| copy.write_all_at(block, offset))?;
    copy.write_all_at(&digest.to_le_bytes(), size)?;
    copy.sync_data()
}

/// Returns the digest of the first `size` bytes.
fn for_each_block(file: &File, size: u64, visit: impl Fn(u64, &[u8]) -> io::Result<()>) -> io::Result<u64> {
    let (mut buffer, mut digest) = (vec![0; to_usize(BLOCK_BYTES.min(size))], XxHash3_64::new());
    for offset in (0..size).step_by(to_usize(BLOCK_BYTES)) {
        let block = &mut buffer[..to_usize(BLOCK_BYTES.min(size - offset))];
        file.read_exact_at(block, offset)?;
        digest.write(block);
        visit(offset, block)?;
    }
    Ok(digest.finish())
}

fn path_in(
    directory: &File,
    CopyKey { fingerprint: Fingerprint { size, digest, .. }, id }: CopyKey,
) -> PathBuf {
    procfs::fd_path(directory).join(format!("{:016x}-{size}-{:x}", digest.unwrap_or(0), id.unwrap_or(0)))
}

const NEW_NAME: &str = "new";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::description::Writes;

    fn file_with(bytes: &[u8]) -> (File, CopyKey) {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(bytes, 0).unwrap();
        let fingerprint =
            Fingerprint::take(&file.metadata().unwrap(), Some(&file), (Writes::Never, false)).unwrap();
        (file, CopyKey { fingerprint, id: None })
    }

    #[test]
    fn equal_files_take_the_space_of_one_until_no_checkpoint_needs_it() {
        let [shared, first, second] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let mut stores = [(&first, 4), (&second, 0)].map(|(own, room_bytes)| CodeStore {
            shared: File::open(&shared).unwrap(),
            own: File::open(own).unwrap(),
            room_bytes,
        });
        for store in &mut stores {
            let added = [b"code", b"more"].map(|bytes| {
                let (file, key) = file_with(bytes);
                store.add(&file, key).unwrap()
            });
            assert_eq!(added, [true, false]);
        }
        let one = remove_unused(shared.path());
        let left = stores.map(|store| {
            remove_others(&store.own, std::iter::empty()).unwrap();
            remove_unused(shared.path())
        });
        assert!(one > 0 && left == [one, 0], "{one} {left:?}");
    }

    #[test]
    fn files_with_one_partial_fingerprint_get_two_copies() {
        let (directory, (_, key)) = (File::open("/").unwrap(), file_with(b"code"));
        let files = [b"one", b"two"].map(|bytes| file_with(bytes).0);
        let ids = files.each_ref().map(|file| Some(version_id(&file.metadata().unwrap())));
        let [first, second] = ids.map(|id| path_in(&directory, CopyKey { id, ..key }));
        assert_ne!(first, second);
    }

    #[test]
    fn a_damaged_copy_is_not_read() {
        let (directory, (file, key)) = (tempfile::tempdir().unwrap(), file_with(b"code"));
        let own = File::open(&directory).unwrap();
        write_copy(&file, 4, &path_in(&own, key)).unwrap();
        let target = Store::File(tempfile::tempfile().unwrap());
        read(&open(&own, key).unwrap(), &target).unwrap();
        let mut bytes = [0; 4];
        target.read(0, &mut bytes).unwrap();
        assert_eq!(&bytes, b"code");
        File::options().write(true).open(path_in(&own, key)).unwrap().write_all_at(b"C", 0).unwrap();
        read(&open(&own, key).unwrap(), &target).unwrap_err();
    }
}
