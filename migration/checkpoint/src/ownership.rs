//! The owners and modes of the files that a restore opens or creates again. No other user may gain access to a tree.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use machine::accounts::user_name;
use machine::user_files::PathFd;

use crate::description::{ACL_ATTRIBUTE, Description, Ownership};

impl Ownership {
    pub(crate) fn of(metadata: &Metadata) -> Ownership {
        Ownership { uid: metadata.uid(), gid: metadata.gid(), mode: metadata.mode() }
    }

    /// Describes how `found` differs. With `may_be_narrower`, it may have lost permissions.
    fn difference(self, found: Ownership, may_be_narrower: bool) -> Option<String> {
        let [saved_bits, found_bits] = [self.mode, found.mode].map(|mode| mode & 0o7777);
        let is_narrower = found_bits & !saved_bits == 0 && (found_bits ^ saved_bits) & libc::S_ISVTX == 0;
        let has_group_privilege = found_bits >> 3 & !found_bits & 0o7 != 0;
        if found.uid != self.uid {
            Some(format!("now belongs to {}, and not to {}", user_name(found.uid), user_name(self.uid)))
        } else if (found.mode ^ self.mode) & libc::S_IFMT != 0 {
            Some("is now another kind of file".into())
        } else if found_bits != saved_bits && !(may_be_narrower && is_narrower) {
            Some(format!("now has mode {found_bits:o}, and not {saved_bits:o}"))
        } else {
            (has_group_privilege && found.gid != self.gid)
                .then(|| format!("now has the group {}, and not {}", found.gid, self.gid))
        }
    }
}

impl Description {
    /// Describes why the file that is now at a used path is not the tree's, by its owner and mode.
    pub(crate) fn ownership_change(&self, path: &Path, found: &PathFd, is_written: bool) -> Option<String> {
        let metadata = found.metadata();
        let Some(saved) = self.owners.get(&path.to_owned().into()) else {
            return self.may_be_planted(found, is_written).then(|| {
                format!(
                    "belongs to {}, who may have put it in the place of the program's",
                    user_name(metadata.uid())
                )
            });
        };
        // A restore cannot give a temporary file an ACL, nor a group that its user has left.
        let is_temporary = self.temporary.iter().any(|entry| path.starts_with(entry.path.as_path()));
        saved.difference(Ownership::of(metadata), is_temporary || metadata.is_dir())
    }

    /// Judges a file whose owner was not saved. Any user can take a name below a directory that all can write.
    fn may_be_planted(&self, found: &PathFd, is_written: bool) -> bool {
        let (metadata, saved_at) =
            (found.metadata(), UNIX_EPOCH + Duration::from_millis(self.origin.unix_ms));
        let is_new = match metadata.created() {
            Ok(birth) => birth > saved_at,
            Err(_) => metadata.ctime() >= (self.origin.unix_ms / 1000).cast_signed(),
        };
        let is_public =
            |directory: &Path| fs::metadata(directory).is_ok_and(|it| it.mode() & libc::S_IWOTH != 0);
        ![0, self.origin.uid].contains(&metadata.uid())
            && (is_written || is_new)
            && found.real_path().map_or(true, |path| path.ancestors().skip(1).any(is_public))
    }
}

/// Returns whether a file is this user's. Others can put files into the user's temporary directories.
pub(crate) fn is_own(metadata: &Metadata) -> bool {
    metadata.uid() == rustix::process::geteuid().as_raw()
}

/// Returns the group to which the group bits of a file's mode apply. With an ACL, they are only its mask.
pub(crate) fn group_of(file: &PathFd) -> Option<u32> {
    let has_acl = rustix::fs::getxattr(file.proc_fd_path(), ACL_ATTRIBUTE, &mut [0_u8; 0][..]).is_ok();
    (!has_acl).then(|| file.metadata().gid())
}

/// Sets the group and the mode. If the group cannot be set, the file's present one gets no more than other users.
pub(crate) fn set_group_and_mode(file: &PathFd, group: Option<u32>, mode: u32) -> io::Result<()> {
    let has_group = group.is_some() && chown(file.proc_fd_path(), None, group).is_ok();
    let mode = if has_group { mode } else { mode & (!0o2070 | (mode & 0o007) << 3) };
    fs::set_permissions(file.proc_fd_path(), Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_group_gets_only_what_all_users_get() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let opened = PathFd::locate(file.path()).unwrap();
        for (group, mode, expected) in
            [(group_of(&opened), 0o660, 0o660), (None, 0o660, 0o600), (None, 0o2664, 0o644)]
        {
            set_group_and_mode(&opened, group, mode).unwrap();
            assert_eq!(file.path().metadata().unwrap().mode() & 0o7777, expected);
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn without_saved_owners_another_users_file_in_a_public_directory_is_suspect() {
        let file = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
        let cases = [
            (1, false, true, false),
            (2, false, false, false),
            (2, true, false, true),
            (2, false, true, true),
        ];
        for case @ (owner, is_written, is_new, is_refused) in cases {
            chown(&file, Some(owner), None).unwrap();
            let mut tree = Description::default();
            (tree.origin.uid, tree.origin.unix_ms) =
                (1, if is_new { 0 } else { machine::clock::unix_ms() + 2000 });
            let change =
                tree.ownership_change(file.path(), &PathFd::locate(file.path()).unwrap(), is_written);
            assert_eq!(change.is_some(), is_refused, "{case:?}");
        }
    }

    #[test]
    fn a_file_is_the_same_only_with_its_owner_and_mode() {
        let file = |uid, gid, mode| Ownership { uid, gid, mode: libc::S_IFREG | mode };
        let cases = [
            (file(1, 1, 0o640), [true, true]),
            (file(2, 1, 0o640), [false, false]),
            (file(1, 2, 0o640), [false, false]),
            (file(1, 1, 0o644), [false, false]),
            (file(1, 2, 0o600), [false, true]),
            (Ownership { uid: 1, gid: 1, mode: libc::S_IFIFO | 0o640 }, [false, false]),
        ];
        for (found, expected) in cases {
            let is_same =
                [false, true].map(|narrower| file(1, 1, 0o640).difference(found, narrower).is_none());
            assert_eq!(is_same, expected, "{found:?}");
        }
    }
}
