//! Keeps saves and restores away from the mounts below a temporary directory that can wait for a server, such as those of NFS and FUSE.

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
            let is_visible = |item: &TemporaryItem| {
                let path = entry.path_of(&item.path);
                !self.mounts.iter().any(|mount| path.as_path().starts_with(mount.as_path()))
            };
            let (visible, hidden): (Vec<_>, _) = entry.items.iter().cloned().partition(is_visible);
            if !visible.is_empty()
                && (tree.origin.is_this_boot() || tree.existed_temporary.contains(&entry.path))
            {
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
            hidden.items.retain(|item| !item.is_deleted);
            let end = entry.items.partition_point(|item| !item.is_deleted);
            entry.items.splice(end..end, hidden.items);
            entry.lacks_listed_files = true;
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
