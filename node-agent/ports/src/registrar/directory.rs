//! The directory of this node's own ports: root's for services, with one below it for each user.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use machine::proc;

use super::mounts;
use crate::names::{HOME, OF_THE_NODE};
use crate::users::is_person;

/// Where a user has his ports, below the directory of their home.
pub(super) fn of_user(uid: u32) -> PathBuf {
    match proc::user_name(uid) {
        _ if uid == 0 => PathBuf::new(),
        // A number there is a process.
        name if name.parse::<u32>().is_ok() || name == OF_THE_NODE => format!("uid{uid}").into(),
        name => name.into(),
    }
}

pub(super) fn prepare(root: &Path, node: &str) -> io::Result<()> {
    let (home, former) = (root.join(node), root.join(HOME).read_link().ok());
    make(&home)?;
    mounts::limit_home(&home);
    if former.as_deref() != Some(Path::new(node)) {
        // It leads elsewhere if this machine had another name. The relay removes that directory.
        former.iter().for_each(|former| mounts::unmount(&root.join(former)));
        let _ = fs::remove_file(root.join(HOME));
        symlink(node, root.join(HOME))?;
    }
    let users: Vec<u32> = proc::user_names().into_keys().filter(|uid| is_person(*uid) || *uid == 0).collect();
    // Users without a tmpfs of their own can fill the shared one, which must not take the ports from everybody.
    let has_directory = |uid: &u32| {
        let made = make_for_user(&home.join(of_user(*uid)), *uid);
        made.inspect_err(|error| tracing::warn!(%error, "user {uid} has no directory of ports")).is_ok()
    };
    let users: Vec<u32> = users.into_iter().filter(has_directory).collect();
    mounts::limit_users(&home, mounts::subdirectories(&home));
    users.iter().try_for_each(|&uid| link_user(root, uid))
}

/// Gives a user a directory, unless something has its name, and the link by which clients find it.
pub(super) fn admit(root: &Path, uid: u32) -> io::Result<()> {
    if root.join(homing_port::user_link(uid)).exists() {
        return Ok(());
    }
    let home = root.join(HOME);
    let path = home.join(of_user(uid));
    make_for_user(&path, uid)?;
    mounts::limit_users(&home, [path]);
    link_user(root, uid)
}

fn make_for_user(path: &Path, uid: u32) -> io::Result<()> {
    if path.symlink_metadata().is_ok() {
        return Ok(());
    }
    make(path).and_then(|()| chown(path, Some(uid), None))
}

/// The last step: a client that finds the link must not bind its socket below a mount that is still to come.
fn link_user(root: &Path, uid: u32) -> io::Result<()> {
    let link = root.join(homing_port::user_link(uid));
    if link.exists() {
        return Ok(());
    }
    // One that leads nowhere is of a directory that root has removed.
    let _ = fs::remove_file(&link);
    symlink(Path::new(HOME).join(of_user(uid)), link)
}

/// Makes what is missing of a directory, for everybody to look into whatever the umask.
pub(crate) fn make(path: &Path) -> io::Result<()> {
    if path.symlink_metadata().is_ok_and(|file| file.is_dir()) {
        return Ok(());
    }
    path.parent().filter(|parent| !parent.exists()).map(make).transpose()?;
    fs::create_dir(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o755))
}
