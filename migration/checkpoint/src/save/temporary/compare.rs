//! Compares the temporary files of a suspended tree with their saved state, which is all that a power cut leaves of them.

use std::fs;
use std::os::unix::fs::MetadataExt;

use serde::{Deserialize, Serialize};

use crate::description::{Description, TemporaryEntry, TemporaryItem};
use crate::fingerprint::modified;

/// How the temporary files of a tree relate to their saved state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// None is saved that the tree may need.
    NoFiles,
    /// All are as they were saved.
    Same,
    /// One has been changed, added or deleted.
    Changed,
}

/// Reads neither a file nor a directory, so it leaves their access times.
pub(in crate::save) fn compare(tree: &Description) -> Comparison {
    let saved = tree.temporary.iter().filter(|entry| entry.may_be_used() && !entry.items.is_empty());
    let (is_this_boot, mut result) = (tree.origin.is_this_boot(), Comparison::NoFiles);
    for entry in saved {
        // An entry that could not be created after a reboot is not deleted.
        let has_existed = is_this_boot || tree.existed_temporary.contains(&entry.path);
        if has_existed && !entry.items.iter().all(|item| is_as_saved(entry, item)) {
            return Comparison::Changed;
        }
        result = Comparison::Same;
    }
    result
}

/// A new name shows in the time of its directory.
fn is_as_saved(entry: &TemporaryEntry, item: &TemporaryItem) -> bool {
    let Ok(found) = fs::symlink_metadata(entry.path_of(&item.path).as_path()) else { return item.is_deleted };
    !item.is_deleted
        && (found.mode(), modified(&found)) == (item.mode, item.modified)
        && (!found.is_file() || item.has_size(found.len()))
}
