//! Compares the temporary files of a suspended tree with their saved state, which is all that a power cut leaves of them.

use std::fs;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::description::{Description, TemporaryEntry, TemporaryItem};
use crate::fingerprint::modified;
use crate::ownership::is_own;

/// How the temporary files of a tree relate to their saved state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// None is saved that the tree may need.
    NoFiles,
    /// All are as they were saved, and have this many bytes.
    Same(usize),
    /// One has been changed, added or deleted.
    Changed,
}

/// Leaves all access times as they are.
pub(in crate::save) fn compare(tree: &Description) -> Comparison {
    let saved = tree.temporary.iter().filter(|entry| entry.may_be_used() && !entry.items.is_empty());
    let saved: Vec<&TemporaryEntry> = saved.collect();
    let has_changed = |entry: &&TemporaryEntry| {
        let has_existed = tree.origin.is_this_boot() || tree.existed_temporary.contains(&entry.path);
        (has_existed || can_be_created(entry)) && !entry.items.iter().all(|item| is_as_saved(entry, item))
    };
    if saved.is_empty() {
        Comparison::NoFiles
    } else if saved.iter().any(has_changed) {
        Comparison::Changed
    } else {
        let items = tree.temporary.iter().flat_map(|entry| &entry.items);
        Comparison::Same(items.map(|item| item.content.len()).sum())
    }
}

fn can_be_created(entry: &TemporaryEntry) -> bool {
    entry.has_directory() && !fs::symlink_metadata(entry.path.as_path()).is_ok_and(|found| !is_own(&found))
}

/// A new name shows in the time of its directory.
fn is_as_saved(entry: &TemporaryEntry, item: &TemporaryItem) -> bool {
    let path = entry.path_of(&item.path);
    let Some(found) = fs::symlink_metadata(path.as_path()).ok().filter(is_own) else {
        return item.is_deleted;
    };
    !item.is_deleted
        && (found.mode(), modified(&found)) == (item.mode, item.modified)
        && (!found.is_file() || item.original.is_some() || has_content(path.as_path(), &item.content))
}

/// A write through a mapping can leave the modification time.
fn has_content(path: &Path, content: &[u8]) -> bool {
    let (flags, mut found) = (libc::O_NOATIME | libc::O_NOFOLLOW | libc::O_NONBLOCK, Vec::new());
    let file = fs::File::options().read(true).custom_flags(flags).open(path);
    file.and_then(|file| file.take(content.len() as u64 + 1).read_to_end(&mut found)).is_ok()
        && found == content
}
