//! Finds out which other users can change the temporary files of a tree.

use std::collections::{BTreeSet, HashSet};
use std::os::unix::fs::MetadataExt;

use serde::{Deserialize, Serialize};

use crate::description::TemporaryEntry;

/// The users who can change some saved files, apart from their owner and root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherWriters {
    is_anyone: bool,
    groups: BTreeSet<u32>,
}

impl OtherWriters {
    pub(in crate::save) fn of(entries: &[TemporaryEntry]) -> OtherWriters {
        let mut writers = OtherWriters::default();
        for entry in entries {
            let mut closed = HashSet::new();
            for item in entry.items.iter().filter(|item| !item.is_deleted) {
                let path = entry.path_of(&item.path);
                let Ok(found) = path.as_path().symlink_metadata() else { continue };
                let is_hidden = item.path.as_path().parent().is_some_and(|parent| closed.contains(parent));
                if found.is_dir() && (is_hidden || found.mode() & 0o011 == 0) {
                    closed.insert(item.path.as_path());
                } else if !is_hidden && (found.is_dir() || found.is_file()) {
                    // With an ACL, the group's bits are the mask for any users and groups that it names.
                    let has_acl = || rustix::fs::lgetxattr(path.as_path(), ACL_NAME, &mut [0_u8; 0]).is_ok();
                    let has_group = found.mode() & 0o020 != 0;
                    writers.is_anyone |= found.mode() & 0o002 != 0 || has_group && has_acl();
                    writers.groups.extend(has_group.then(|| found.gid()));
                }
            }
        }
        writers
    }

    /// Returns whether a user in these groups is among them.
    #[must_use]
    pub fn include(&self, groups: &[u32]) -> bool {
        self.is_anyone || groups.iter().any(|group| self.groups.contains(group))
    }
}

const ACL_NAME: &str = "system.posix_acl_access";
