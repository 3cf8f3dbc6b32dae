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
use crate::description::{Description, ForeignEntry, Omission, SavedPath, TemporaryEntry};

/// The mounts below some directories that this user can reach, without those below a remote one.
#[derive(Debug, Default)]
pub(crate) struct Mounts {
    pub(crate) local: Vec<PathBuf>,
    pub(crate) remote: Vec<PathBuf>,
}

impl Mounts {
    pub(crate) fn below(tops: &[&Path]) -> Mounts {
        let (table, mut mounts) = (mount_table("self").unwrap_or_default(), Mounts::default());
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

impl Description {
    /// Drops the temporary files that a remote mount now hides, and lets a restore after a reboot ask about them instead. Returns
    /// whether there were any. This must precede any look at the files.
    pub fn drop_hidden_files(&mut self) -> bool {
        let mut has_dropped = false;
        for mount in Mounts::below(&TEMPORARY_DIRECTORIES.map(Path::new)).remote {
            let is_hidden = |path: &SavedPath| path.as_path().starts_with(&mount);
            let count =
                |entries: &[TemporaryEntry]| entries.iter().map(|entry| entry.items.len() + 1).sum::<usize>();
            let count_before = count(&self.temporary);
            self.temporary.retain(|entry| !is_hidden(&entry.path));
            for TemporaryEntry { path, items, .. } in &mut self.temporary {
                let is_hidden_item =
                    |name: &SavedPath| is_hidden(&path.as_path().with_file_name(name.as_path()).into());
                items.retain(|item| {
                    !is_hidden_item(&item.path) && !item.original.as_ref().is_some_and(is_hidden_item)
                });
                items.iter_mut().for_each(|item| _ = item.twin.take_if(|twin| is_hidden(twin)));
            }
            if count(&self.temporary) < count_before {
                self.temporary.push(unsearched_entry(&mount));
                has_dropped = true;
            }
            let foreign = self.foreign_temporary.iter_mut().filter(|(path, _)| is_hidden(path));
            foreign.for_each(|(_, entry)| *entry = ForeignEntry::RemoteMount);
        }
        has_dropped
    }
}

/// Returns the entry that stands for a mount which is newer than a checkpoint. It is beside the mount, since a restore looks at it.
pub(crate) fn unsearched_entry(mount: &Path) -> TemporaryEntry {
    TemporaryEntry { omission: Omission::Later, ..TemporaryEntry::guessed(mount.with_file_name("*")) }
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
