//! Compares the temporary files of a suspended tree with their saved state, which is all that a power cut leaves of them.

use std::io;

use itertools::Itertools;
use machine::user_files::PathFd;
use serde::{Deserialize, Serialize};

use super::files::walk;
use super::update::read_again;
use crate::description::{Description, TemporaryEntry, TemporaryItem};

/// How the temporary files of a tree relate to their saved state, and what it takes to find that out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// Whether an update is known to be unnecessary.
    pub is_same: bool,
    /// The number of entries, which is 0 if nothing can ever change.
    pub entries: usize,
    /// The number of files at and below them. Beyond [`Comparison::FILES_MAX`], none is compared.
    pub files: usize,
    /// The size of the files that are saved, or would be.
    pub bytes: usize,
}

impl Comparison {
    /// Maximum number of files that are compared.
    pub const FILES_MAX: usize = 20_000;
}

pub(in crate::save) fn compare(tree: &Description) -> io::Result<Comparison> {
    let mut files = 0;
    for path in
        tree.temporary.iter().filter(|entry| !entry.items.is_empty()).map(|entry| entry.path.as_path())
    {
        if let Some((Ok(directory), name)) = path.parent().map(PathFd::locate).zip(path.file_name()) {
            files += walk(&directory, name).take(Comparison::FILES_MAX + 1 - files).count();
        }
    }
    let found = (files <= Comparison::FILES_MAX).then(|| read_again(tree)).transpose()?;
    let size = |entries: &Vec<TemporaryEntry>| -> usize {
        entries.iter().flat_map(|entry| &entry.items).map(|item| item.content.len()).sum()
    };
    Ok(Comparison {
        is_same: found.as_ref().is_some_and(|found| are_same(found, &tree.temporary)),
        entries: tree.temporary.len(),
        files,
        bytes: size(&tree.temporary).max(found.as_ref().map_or(0, size)),
    })
}

/// A directory that has been created again lists its files in another order.
pub(in crate::save) fn are_same(one: &[TemporaryEntry], other: &[TemporaryEntry]) -> bool {
    fn parts(entry: &TemporaryEntry) -> (TemporaryEntry, Vec<&TemporaryItem>) {
        let items = entry.items.iter().sorted_by_key(|item| &item.path).collect();
        (TemporaryEntry { path: entry.path.clone(), items: Vec::new(), ..*entry }, items)
    }
    one.iter().map(parts).eq(other.iter().map(parts))
}
