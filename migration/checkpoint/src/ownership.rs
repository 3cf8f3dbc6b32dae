//! The owners and groups of the files that a restore creates again. No other user may gain access to them.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::Path;

/// Returns whether a file is this user's. Others can put files into the user's temporary directories.
pub(crate) fn is_own(metadata: &Metadata) -> bool {
    metadata.uid() == rustix::process::geteuid().as_raw()
}

/// Returns the group to which the group bits of a file's mode apply. With an ACL, they are only its mask.
pub(crate) fn group_of(path: &Path, metadata: &Metadata) -> Option<u32> {
    let has_acl = rustix::fs::lgetxattr(path, "system.posix_acl_access", &mut [0_u8; 0][..]).is_ok();
    (!has_acl).then(|| metadata.gid())
}

/// Sets the group and the mode. If the group cannot be set, the file's present one gets no more than other users.
pub(crate) fn set_group_and_mode(path: &Path, group: Option<u32>, mode: u32) -> io::Result<()> {
    let has_group = group.is_some() && lchown(path, None, group).is_ok();
    let mode = if has_group { mode } else { mode & (!0o070 | (mode & 0o007) << 3) };
    fs::set_permissions(path, Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_group_gets_only_what_all_users_get() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let own = group_of(file.path(), &file.path().metadata().unwrap());
        for (group, mode, expected) in [(own, 0o660, 0o660), (None, 0o660, 0o600), (None, 0o664, 0o644)] {
            set_group_and_mode(file.path(), group, mode).unwrap();
            assert_eq!(file.path().metadata().unwrap().mode() & 0o777, expected);
        }
    }
}
