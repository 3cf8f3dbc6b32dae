//! Lets a tree continue with its own copies of the code that has been replaced since its checkpoint.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;

use super::RestoreError;
use super::files::{FileState, file_error};
use crate::code_store;
use crate::content::Stores;
use crate::description::{AreaOwner, CopyPlace, Description, FileKind};
use crate::file::CheckpointFile;

/// The policy for code whose whole directory is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingCode {
    /// Use the copy.
    Replace,
    /// Refuse the restore, because the directory may yet be mounted, and the program will load more from it.
    Refuse,
}

impl CheckpointFile {
    /// Turns each file of code that has changed into a deleted one, whose content is that of its copy. `store` is the
    /// checkpoint's [own directory](crate::code_store::CodeStore::own).
    pub fn use_copies_of_changed_code(&mut self, store: Option<&File>, missing: MissingCode) {
        let tree = &mut self.description;
        for index in tree.replaceable_files() {
            let file = &tree.files[index];
            let FileKind::Regular { fingerprint, .. } = file.kind else { continue };
            let lacks_directory = || file.path.as_path().parent().is_some_and(|parent| !parent.exists());
            if matches!(tree.state_of(file), FileState::Unchanged)
                || missing == MissingCode::Refuse && lacks_directory()
            {
                continue;
            }
            if file.copy == Some(CopyPlace::CodeStore) {
                // The restore then reports the change.
                let Some(Ok(copy)) =
                    store.zip(file.copy_key()).map(|(store, key)| code_store::open(store, key))
                else {
                    continue;
                };
                self.stored_code.push((index, copy));
            }
            let mode = tree.owners.get(&file.path).map_or(0o700, |owner| owner.mode & 0o777);
            // The user owns the copy, and may have run the original as any other user.
            let mode = mode | (mode & 0o070) << 3 | (mode & 0o007) << 6;
            tree.files[index].kind = FileKind::Unlinked { size: fingerprint.size, mode, is_memory: false };
        }
    }

    /// Fills the deleted files whose content is in the store.
    pub(super) fn read_stored_code(&self, stores: &Stores) -> Result<(), RestoreError> {
        self.stored_code.iter().try_for_each(|(index, copy)| {
            let read: io::Result<()> =
                stores.get(AreaOwner::File(*index)).and_then(|target| code_store::read(copy, target));
            read.map_err(file_error(
                "use its saved version of",
                self.description.files[*index].path.as_path(),
            ))
        })
    }
}

impl Description {
    /// Returns the indices of the files for which a copy can stand in. A lock or a watch needs the file itself.
    pub(crate) fn replaceable_files(&self) -> BTreeSet<usize> {
        let tied: BTreeSet<usize> = self.locks().map(|(file, _)| file).chain(self.watched_files()).collect();
        let copied = self.files.iter().enumerate().filter(|(_, file)| file.has_copy_of_code());
        copied.map(|(index, _)| index).filter(|index| !tied.contains(index)).collect()
    }
}
