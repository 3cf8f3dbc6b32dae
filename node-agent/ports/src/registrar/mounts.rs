//! Small file systems for the directories that users can write, so that no user can fill the run directory.
//!
//! The directory of this node is a tmpfs, and that of each user is another one. The mounts outlive the agent, as the
//! sockets in them do.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use migration::sys::namespaces;

/// Mounts a tmpfs on the directory of this node.
pub(super) fn limit_home(home: &Path) {
    mount_all([home.to_owned()], HOME_LIMITS);
}

/// Mounts a tmpfs on each of these directories in `home` that is not root's. Those beyond [`USER_MOUNTS_MAX`] share that of
/// `home`.
pub(super) fn limit_users(home: &Path, directories: impl IntoIterator<Item = PathBuf>) {
    let mounted = subdirectories(home).filter(|path| is_mount_point(path)).count();
    let is_of_user =
        |path: &PathBuf| path.symlink_metadata().is_ok_and(|file| file.is_dir() && file.uid() != 0);
    let unlimited = directories.into_iter().filter(is_of_user).filter(|path| !is_mount_point(path));
    mount_all(unlimited.take(USER_MOUNTS_MAX.saturating_sub(mounted)), USER_LIMITS);
}

/// Detaches what an agent has mounted below `root`, the directory of all homes, so that it can be removed.
pub fn unmount_all(root: &Path) {
    subdirectories(root).for_each(|home| unmount(&home));
}

/// The same for the directory of one home.
pub(super) fn unmount(home: &Path) {
    for path in subdirectories(home).chain([home.to_owned()]).filter(|path| is_mount_point(path)) {
        if let Err(error) = namespaces::umount(&path) {
            tracing::warn!(?error, "a directory of ports stays mounted");
        }
    }
}

/// Ports work without the mounts, so a failure is only logged.
fn mount_all(directories: impl IntoIterator<Item = PathBuf>, limits: &str) {
    if let Err(error) = directories.into_iter().try_for_each(|path| mount(&path, limits)) {
        tracing::warn!(%error, "the size of the directories of ports is not limited");
    }
}

fn mount(path: &Path, limits: &str) -> io::Result<()> {
    if is_mount_point(path) || std::env::var_os(NO_MOUNTS_VARIABLE).is_some() {
        return Ok(());
    }
    if fs::read_dir(path)?.next().is_some() {
        // A mount would hide the sockets that were made under an agent of an older version.
        tracing::warn!("the size of {} is not limited until an agent finds it empty", path.display());
        return Ok(());
    }
    let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/mnt"));
    if namespace("self")? != namespace("1")? {
        return Err(io::Error::other("users would not see a mount in the agent's own mount namespace"));
    }
    let directory = path.metadata()?;
    let (uid, gid, mode) = (directory.uid(), directory.gid(), directory.mode() & 0o7777);
    namespaces::mount_data_tmpfs(path, &format!("{limits},uid={uid},gid={gid},mode={mode:o}"))
        .map_err(|error| io::Error::other(machine::exit::chain(&error)))
}

pub(super) fn subdirectories(path: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path())
}

fn is_mount_point(path: &Path) -> bool {
    let device = |path: &Path| path.metadata().map(|directory| directory.dev()).ok();
    device(path) != path.parent().and_then(device)
}

/// Set for the agents of `homing dev` that have their own mount namespace, but users outside it.
pub const NO_MOUNTS_VARIABLE: &str = "HOMING_DEV_NO_MOUNTS";

/// Sockets need no blocks; these are for the lock and PID files that servers put beside them.
const USER_LIMITS: &str = "size=4m,nr_inodes=2048";
const HOME_LIMITS: &str = "size=16m,nr_inodes=65536";

/// Each new mount namespace copies all mounts, and `/etc/passwd` may have thousands of users.
const USER_MOUNTS_MAX: usize = 256;
