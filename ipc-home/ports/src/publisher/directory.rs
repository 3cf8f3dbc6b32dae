//! This node's ports directory. It belongs to root and holds the ports of services, plus a subdirectory for each user.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use machine::accounts::{known_user_name, local_user_ids, user_name};

use super::mounts;
use crate::names::{HOME_SYMLINK_NAME, NODE_INFO_DIR};
use crate::users::is_human_uid;

/// Returns the user's ports directory, relative to the node's directory.
pub(super) fn user_dir(uid: u32) -> PathBuf {
    match user_name(uid) {
        _ if uid == 0 => PathBuf::new(),
        // Numeric names in that directory are reserved for process mailboxes.
        name if name.parse::<u32>().is_ok() || name == NODE_INFO_DIR => format!("uid{uid}").into(),
        name => name.into(),
    }
}

/// Creates this node's ports directory, the `home` symlink to it, and the directories of the users in `/etc/passwd`.
pub(super) fn create_node_dir(root: &Path, node: &str) -> io::Result<()> {
    let (home, previous) = (root.join(node), root.join(HOME_SYMLINK_NAME).read_link().ok());
    create_public_dir(&home)?;
    mounts::mount_tmpfs_on_each([home.clone()], mounts::NODE_TMPFS_OPTIONS);
    if previous.as_deref() != Some(Path::new(node)) {
        // The link points elsewhere if this machine had another name. The relay removes the old directory.
        previous.iter().for_each(|previous| mounts::unmount(&root.join(previous)));
        let _ = fs::remove_file(root.join(HOME_SYMLINK_NAME));
        symlink(node, root.join(HOME_SYMLINK_NAME))?;
    }
    let users = local_user_ids().into_iter().filter(|uid| is_human_uid(*uid) || *uid == 0);
    // Users without their own tmpfs can fill the shared one. That must not disable ports for all users.
    let has_directory = |uid: &u32| {
        let warn =
            |error: &io::Error| tracing::warn!(%error, "cannot create the ports directory of user {uid}");
        create_user_dir(&home.join(user_dir(*uid)), *uid).inspect_err(warn).is_ok()
    };
    let users: Vec<u32> = users.filter(has_directory).collect();
    mounts::mount_user_tmpfs(&home, mounts::subdirectories(&home));
    users.iter().try_for_each(|&uid| create_user_symlink(root, uid))
}

/// Creates a user's directory, unless its name is taken, and the symlink by which clients find it.
pub(super) fn ensure_user_dir(root: &Path, uid: u32) -> io::Result<()> {
    if root.join(homing_port::user_link(uid)).exists() {
        return Ok(());
    }
    // The directory would keep a numeric name until the next boot.
    known_user_name(uid).map_err(io::Error::other)?;
    let home = root.join(HOME_SYMLINK_NAME);
    let path = home.join(user_dir(uid));
    create_user_dir(&path, uid)?;
    mounts::mount_user_tmpfs(&home, [path]);
    create_user_symlink(root, uid)
}

fn create_user_dir(path: &Path, uid: u32) -> io::Result<()> {
    if path.symlink_metadata().is_ok() {
        return Ok(());
    }
    create_public_dir(path).and_then(|()| chown(path, Some(uid), None))
}

/// Creates the symlink to a user's directory. This must come last, so that a client cannot bind a socket in a directory
/// that is about to be mounted over.
fn create_user_symlink(root: &Path, uid: u32) -> io::Result<()> {
    let link = root.join(homing_port::user_link(uid));
    if link.exists() {
        return Ok(());
    }
    // A dangling link is left over from a directory that root has removed.
    let _ = fs::remove_file(&link);
    symlink(Path::new(HOME_SYMLINK_NAME).join(user_dir(uid)), link)
}

/// Creates a directory and its missing parents with mode 0755, regardless of the umask.
pub(crate) fn create_public_dir(path: &Path) -> io::Result<()> {
    if path.symlink_metadata().is_ok_and(|file| file.is_dir()) {
        return Ok(());
    }
    path.parent().filter(|parent| !parent.exists()).map(create_public_dir).transpose()?;
    fs::create_dir(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o755))
}
