//! Size-limited tmpfs mounts for the user-writable port directories, so that no user can fill the run directory.
//!
//! This node's directory is one tmpfs, and each user's directory is another. The mounts outlive the agent, like the
//! sockets in them.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use machine::sys::namespaces;

/// Mounts a tmpfs on each of these subdirectories of `node_dir` that root does not own. Directories beyond
/// [`USER_MOUNTS_MAX`] share the tmpfs of `node_dir`.
pub(super) fn mount_user_tmpfs(node_dir: &Path, directories: impl IntoIterator<Item = PathBuf>) {
    let mounted = subdirectories(node_dir).filter(|path| is_mount_point(path)).count();
    let is_user_owned =
        |path: &PathBuf| path.symlink_metadata().is_ok_and(|file| file.is_dir() && file.uid() != 0);
    let unmounted = directories.into_iter().filter(is_user_owned).filter(|path| !is_mount_point(path));
    mount_tmpfs_on_each(unmounted.take(USER_MOUNTS_MAX.saturating_sub(mounted)), USER_TMPFS_OPTIONS);
}

/// Unmounts everything that an agent has mounted below the ports root `root`, so that it can be removed.
pub fn unmount_all(root: &Path) {
    subdirectories(root).for_each(|node_dir| unmount(&node_dir));
}

/// Unmounts one node's directory and the user directories in it.
pub(super) fn unmount(node_dir: &Path) {
    for path in subdirectories(node_dir).chain([node_dir.to_owned()]).filter(|path| is_mount_point(path)) {
        if let Err(error) = namespaces::umount(&path) {
            tracing::warn!(?error, "cannot unmount a ports directory");
        }
    }
}

/// Mounts a tmpfs with these size limits on each directory. Ports work without the mounts, so a failure is only logged.
pub(super) fn mount_tmpfs_on_each(directories: impl IntoIterator<Item = PathBuf>, limits: &str) {
    if let Err(error) = directories.into_iter().try_for_each(|path| mount(&path, limits)) {
        tracing::warn!(%error, "cannot mount a tmpfs; the size of the port directories is not limited");
    }
}

fn mount(path: &Path, limits: &str) -> io::Result<()> {
    if is_mount_point(path) || std::env::var_os(NO_MOUNTS_VARIABLE).is_some() {
        return Ok(());
    }
    if fs::read_dir(path)?.next().is_some() {
        // A mount would hide sockets that were created under an older agent version.
        tracing::warn!("{} is not empty, so no tmpfs is mounted to limit its size", path.display());
        return Ok(());
    }
    let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/mnt"));
    if namespace("self")? != namespace("1")? {
        let why = "the agent has its own mount namespace, so users would not see the mount";
        return Err(io::Error::other(why));
    }
    let directory = path.metadata()?;
    let (uid, gid, mode) = (directory.uid(), directory.gid(), directory.mode() & 0o7777);
    namespaces::mount_data_tmpfs(path, &format!("{limits},uid={uid},gid={gid},mode={mode:o}"))
        .map_err(|error| io::Error::other(machine::exit::error_chain(&error)))
}

pub(super) fn subdirectories(path: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path())
}

fn is_mount_point(path: &Path) -> bool {
    let device = |path: &Path| path.metadata().map(|directory| directory.dev()).ok();
    device(path) != path.parent().and_then(device)
}

/// Environment variable that disables the tmpfs mounts on port directories. It is set for `homing dev` agents that have
/// their own mount namespace while their users are outside it.
pub const NO_MOUNTS_VARIABLE: &str = "HOMING_DEV_NO_MOUNTS";

/// Mount options for a user's tmpfs. Sockets need no blocks; the space is for the lock and PID files that servers put
/// beside them.
const USER_TMPFS_OPTIONS: &str = "size=4m,nr_inodes=2048";
pub(super) const NODE_TMPFS_OPTIONS: &str = "size=16m,nr_inodes=65536";

/// Maximum number of per-user mounts. Each new mount namespace copies all mounts, and `/etc/passwd` may list thousands
/// of users.
const USER_MOUNTS_MAX: usize = 256;
