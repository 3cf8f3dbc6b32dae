//! Keeps saves and restores away from the mounts below a temporary directory that can wait for a server, such as those of NFS and FUSE.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use machine::file_system::Capability;
use machine::procfs::{MountLine, mount_table};
use rustix::fs::{AtFlags, CWD, Statx, StatxAttributes, StatxFlags, statx};
use rustix::process::geteuid;

use crate::TEMPORARY_DIRECTORIES;
use crate::description::{Description, ForeignEntry, SavedPath, TemporaryEntry, TemporaryItem};
use crate::file::CheckpointFile;

/// The mounts below some directories that this user can reach, without those below a remote one.
#[derive(Debug, Default)]
pub(crate) struct ReachableMounts {
    pub(crate) local: Vec<PathBuf>,
    pub(crate) remote: Vec<PathBuf>,
}

impl ReachableMounts {
    pub(crate) fn below(tops: &[&Path]) -> ReachableMounts {
        let (table, mut mounts) = (mount_table("self").unwrap_or_default(), ReachableMounts::default());
        let path_of =
            |mount: &MountLine<'_>| PathBuf::from(OsString::from_vec(mount.unescaped_mount_point()));
        let is_below =
            |path: &Path| path.parent().is_some_and(|parent| tops.iter().any(|top| parent.starts_with(top)));
        let all =
            MountLine::all(&table).map(|mount| (path_of(&mount), mount)).filter(|(path, _)| is_below(path));
        // A remote mount must come before all that a lookup would reach through it.
        for (path, mount) in all.sorted_by_key(|(path, mount)| (path.clone(), is_local(mount))) {
            // FUSE denies a helper, whose real user is root, the mounts of the user for whom it acts.
            if !mounts.remote.iter().any(|remote| path.starts_with(remote))
                && (mount.is_fuse_of(geteuid().as_raw())
                    || cached_attributes(CWD, path.as_os_str()).is_some())
            {
                if is_local(&mount) { &mut mounts.local } else { &mut mounts.remote }.push(path);
            }
        }
        mounts
    }
}

/// The temporary entries of a checkpoint that remote mounts now hide, even in part. One that is restored in part would count as whole.
#[derive(Debug, Default)]
pub(crate) struct HiddenFiles {
    pub(crate) mounts: Vec<SavedPath>,
    pub(crate) entries: Vec<TemporaryEntry>,
}

impl CheckpointFile {
    /// Takes the temporary entries that a remote mount now hides out of the description. This must precede any look at the files.
    pub fn set_hidden_files_aside(&mut self) {
        let Description { temporary, foreign_temporary, .. } = &mut self.description;
        let HiddenFiles { mounts, entries } = &mut self.hidden;
        for mount in ReachableMounts::below(&TEMPORARY_DIRECTORIES.map(Path::new)).remote {
            let is_hidden = |path: &SavedPath| path.as_path().starts_with(&mount);
            let is_affected = |entry: &TemporaryEntry| {
                is_hidden(&entry.path) || entry.items.iter().any(|item| is_hidden(&entry.path_of(&item.path)))
            };
            entries.extend(temporary.extract_if(.., |entry| is_affected(entry)));
            let items = temporary.iter_mut().flat_map(|entry| &mut entry.items);
            items.for_each(|item| _ = item.twin.take_if(|twin| is_hidden(twin)));
            let foreign = foreign_temporary
                .extract_if(.., |path, it| *it != ForeignEntry::RemoteMount && is_hidden(path));
            if foreign.count() > 0 || entries.iter().any(is_affected) {
                mounts.push(mount.into());
            }
        }
    }
}

impl HiddenFiles {
    /// Puts the visible items of the entries that exist in this boot back into the tree, so that an update reads them again.
    pub(crate) fn return_visible_items(&mut self, tree: &mut Description) {
        for entry in &mut self.entries {
            let is_visible = |name: &SavedPath| {
                let path = entry.path_of(name);
                !self.mounts.iter().any(|mount| path.as_path().starts_with(mount.as_path()))
            };
            let mut items = entry.items.clone();
            split_links(&mut items, is_visible);
            let (visible, hidden): (Vec<_>, _) = items.into_iter().partition(|item| is_visible(&item.path));
            let exists = tree.origin.is_this_boot() || tree.existed_temporary.contains(&entry.path);
            if exists && !visible.is_empty() {
                tree.temporary.push(TemporaryEntry { path: entry.path.clone(), items: visible, ..*entry });
                entry.items = hidden;
            }
        }
    }

    /// Adds the hidden items to an update as they were last saved. The restore asks before the tree gets them.
    pub(crate) fn add_to(self, update: &mut Vec<TemporaryEntry>) {
        for mut hidden in self.entries {
            let Some(entry) = update.iter_mut().find(|entry| entry.path == hidden.path) else {
                update.push(TemporaryEntry { lacks_listed_files: true, ..hidden });
                continue;
            };
            entry.items.append(&mut hidden.items);
            entry.items.sort_by_key(|item| item.is_deleted);
            entry.lacks_listed_files = true;
        }
    }
}

/// Gives each side its own copy of a file with visible and hidden names, because only the visible one is read again.
fn split_links(items: &mut [TemporaryItem], is_visible: impl Fn(&SavedPath) -> bool) {
    let mut copies: BTreeMap<SavedPath, SavedPath> = BTreeMap::new();
    for index in 0..items.len() {
        let path = items[index].path.clone();
        let Some(original) = items[index].original.take_if(|it| is_visible(it) != is_visible(&path)) else {
            continue;
        };
        if let Some(copy) = copies.get(&original) {
            items[index].original = Some(copy.clone());
        } else if let Some(source) = items.iter().find(|item| item.path == original) {
            items[index].content = source.content.clone();
            copies.insert(original, path);
        }
    }
}

/// Returns the attributes of a file in a directory, unless a remote file system is mounted on it.
pub(crate) fn local_attributes(directory: impl AsFd, name: &OsStr) -> Option<Statx> {
    cached_attributes(directory, name).filter(|found| !is_remote_root(found))
}

/// Returns whether a remote file system is mounted on this path.
pub(crate) fn is_remote(path: &Path) -> bool {
    cached_attributes(CWD, path.as_os_str()).is_some_and(|found| is_remote_root(&found))
}

fn is_remote_root(found: &Statx) -> bool {
    found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) && {
        let device = format!("{}:{}", found.stx_dev_major, found.stx_dev_minor);
        MountLine::all(&mount_table("self").unwrap_or_default())
            .any(|mount| mount.device == device.as_bytes() && !is_local(&mount))
    }
}

fn is_local(mount: &MountLine<'_>) -> bool {
    mount.file_system.has(Capability::LocalDirectories)
}

fn cached_attributes(directory: impl AsFd, path: &OsStr) -> Option<Statx> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    statx(directory, path, flags, StatxFlags::BASIC_STATS).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::description::Origin;

    /// Each file's own content is its path.
    fn describe(item: &TemporaryItem) -> String {
        match (&item.original, String::from_utf8_lossy(&item.content)) {
            (Some(original), _) => format!("{} is {original}", item.path),
            (None, content) if content == item.path.to_string() => content.into(),
            (None, content) => format!("{} has {content}", item.path),
        }
    }

    /// Updates the entry `/tmp/w`, whose `sub` is hidden, and returns the items that are read again and those of the update.
    fn update(items: &[(&str, Option<&str>, bool)]) -> [Vec<String>; 2] {
        let saved = |name: &str| SavedPath::from(PathBuf::from(name));
        let item = |&(path, original, is_deleted): &(&str, Option<&str>, bool)| TemporaryItem {
            path: saved(path),
            original: original.map(saved),
            is_deleted,
            twin: None,
            partial_inode: None,
            attributes: Vec::new(),
            mode: 0,
            group: None,
            modified: (0, 0),
            content: if original.is_none() { path.into() } else { Vec::new() },
        };
        let entry = TemporaryEntry {
            items: items.iter().map(item).collect(),
            ..TemporaryEntry::guessed("/tmp/w".into())
        };
        let mut hidden = HiddenFiles { mounts: vec![saved("/tmp/w/sub")], entries: vec![entry] };
        let origin = Origin { boot_id: machine::procfs::boot_id(), ..Origin::default() };
        let mut tree = Description { origin, ..Description::default() };
        let names =
            |tree: &Description| tree.temporary.iter().flat_map(|entry| &entry.items).map(describe).collect();
        hidden.return_visible_items(&mut tree);
        let read = names(&tree);
        hidden.add_to(&mut tree.temporary);
        assert!(tree.temporary[0].lacks_listed_files);
        [read, names(&tree)]
    }

    #[test]
    fn an_update_keeps_hidden_files_with_the_deleted_ones_last() {
        let [read, kept] = update(&[
            ("w", None, false),
            ("w/sub", None, false),
            ("w/sub/open", None, true),
            ("w/gone", None, true),
        ]);
        assert_eq!(read, ["w", "w/gone"]);
        assert_eq!(kept, ["w", "w/sub", "w/gone", "w/sub/open"]);
    }

    #[test]
    fn a_hard_link_into_a_mount_gets_a_copy() {
        let links = [("w/sub/b", Some("w/a"), false), ("w/sub/c", Some("w/a"), false)];
        let [read, kept] = update(
            &[&[("w", None, false), ("w/a", None, false), ("w/sub", None, false)][..], &links].concat(),
        );
        assert_eq!(read, ["w", "w/a"]);
        assert_eq!(kept, ["w", "w/a", "w/sub", "w/sub/b has w/a", "w/sub/c is w/sub/b"]);
    }
}
