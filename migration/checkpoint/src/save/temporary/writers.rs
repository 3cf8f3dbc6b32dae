//! Finds out which users can change the temporary files of a tree.

use std::collections::{BTreeSet, HashSet};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::description::TemporaryEntry;

/// The users who can change some saved files, apart from root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writers {
    /// Whether there are any files, which their owner can always change.
    pub include_owner: bool,
    /// Whether they may have changed files that could not be read again.
    pub have_unsaved_changes: bool,
    include_all: bool,
    groups: BTreeSet<u32>,
}

impl Writers {
    pub(in crate::save) fn of(entries: &[TemporaryEntry]) -> Writers {
        let mut writers = Writers::default();
        let is_closed = |found: &Metadata| found.is_dir() && found.mode() & 0o011 == 0;
        for entry in entries {
            writers.include_owner = true;
            let parent = entry.path.as_path().parent().and_then(|path| Some((path, path.metadata().ok()?)));
            let Some((parent, found)) = parent.filter(|(_, found)| !is_closed(found)) else { continue };
            if found.mode() & libc::S_ISVTX == 0 {
                writers.add(parent, &found);
            }
            let mut closed = HashSet::new();
            for item in entry.items.iter().filter(|item| !item.is_deleted) {
                let path = entry.path_of(&item.path);
                let Ok(found) = path.as_path().symlink_metadata() else { continue };
                let is_hidden = item.path.as_path().parent().is_some_and(|parent| closed.contains(parent));
                if is_hidden || is_closed(&found) {
                    closed.insert(item.path.as_path());
                } else if found.is_dir() || found.is_file() {
                    writers.add(path.as_path(), &found);
                }
            }
        }
        writers
    }

    fn add(&mut self, path: &Path, found: &Metadata) {
        // With an ACL, the group's bits are the mask for any users and groups that it names.
        let has_acl = || rustix::fs::lgetxattr(path, ACL_NAME, &mut [0_u8; 0]).is_ok();
        let has_group = found.mode() & 0o020 != 0;
        self.include_all |= found.mode() & 0o002 != 0 || has_group && has_acl();
        self.groups.extend(has_group.then(|| found.gid()));
    }

    /// Returns whether another user, who is in these groups, is among them.
    #[must_use]
    pub fn include_member_of(&self, groups: &[u32]) -> bool {
        self.include_all || groups.iter().any(|group| self.groups.contains(group))
    }
}

const ACL_NAME: &str = "system.posix_acl_access";
