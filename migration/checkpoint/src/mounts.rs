//! Keeps a save away from the mounts below a temporary directory that can wait for a server, such as those of NFS and FUSE.

use std::ffi::{OsStr, OsString};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use machine::file_system::Capability;
use machine::procfs::{MountLine, mount_table};
use rustix::fs::{AtFlags, CWD, Statx, StatxAttributes, StatxFlags, statx};

/// The mounts below some directories that this user can reach, without those below a remote one.
#[derive(Debug, Default)]
pub(super) struct Mounts {
    pub(super) local: Vec<PathBuf>,
    pub(super) remote: Vec<PathBuf>,
}

impl Mounts {
    pub(super) fn below(tops: &[&Path]) -> Mounts {
        let (table, mut mounts) = (mount_table("self").unwrap_or_default(), Mounts::default());
        let mut all: Vec<(PathBuf, bool)> = MountLine::all(&table)
            .map(|mount| (OsString::from_vec(mount.unescaped_mount_point()).into(), is_local(&mount)))
            .collect();
        all.retain(|(path, _)| {
            path.parent().is_some_and(|parent| tops.iter().any(|top| parent.starts_with(top)))
        });
        // A remote mount must come before all that a lookup would reach through it.
        all.sort();
        for (path, is_local) in all {
            if !mounts.remote.iter().any(|remote| path.starts_with(remote))
                && cached_attributes(CWD, path.as_os_str()).is_some()
            {
                if is_local { &mut mounts.local } else { &mut mounts.remote }.push(path);
            }
        }
        mounts
    }
}

/// Returns the attributes of a file in a directory, unless a remote file system is mounted on it.
pub(super) fn local_attributes(directory: impl AsFd, name: &OsStr) -> Option<Statx> {
    let found = cached_attributes(directory, name)?;
    let is_remote = found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) && {
        let device = format!("{}:{}", found.stx_dev_major, found.stx_dev_minor);
        MountLine::all(&mount_table("self").unwrap_or_default())
            .any(|mount| mount.device == device.as_bytes() && !is_local(&mount))
    };
    (!is_remote).then_some(found)
}

fn is_local(mount: &MountLine<'_>) -> bool {
    mount.file_system.has(Capability::LocalDirectories)
}

fn cached_attributes(directory: impl AsFd, path: &OsStr) -> Option<Statx> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    statx(directory, path, flags, StatxFlags::BASIC_STATS).ok()
}
