//! Notices when the files of a kept tree no longer allow a restore of its checkpoint.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::description::Description;

/// The result of the last comparison. Comparing reads the files, so it is repeated only after `stat` has shown a change.
#[derive(Debug, Default)]
pub(super) struct ChangedFiles {
    stamps: Vec<Option<Stamp>>,
    reason: Option<String>,
}

/// A device, an inode, a mode and an owner, and for a regular file its size and `ctime`.
type Stamp = (u64, u64, [u32; 3], Option<(u64, i64, i64)>);

impl ChangedFiles {
    /// Returns whether the reason has changed.
    pub(super) fn update(&mut self, saved: &Description) -> bool {
        let files = saved.files.iter().filter(|file| file.is_needed()).map(|file| file.path.as_path());
        let read = |path: &Path| fs::metadata(path).ok().as_ref().map(stamp);
        let stamps: Vec<_> = files.chain(saved.directories()).chain(saved.fifos()).map(read).collect();
        if stamps == self.stamps {
            return false;
        }
        let reason = saved.first_changed_file();
        // The text has the size of a growing file, and only the first is worth a report.
        let is_new = reason.is_some() != self.reason.is_some();
        *self = ChangedFiles { stamps, reason };
        is_new
    }

    /// Returns why a restore would be refused.
    pub(super) fn reason(&self) -> Option<String> {
        self.reason.clone()
    }
}

fn stamp(file: &Metadata) -> Stamp {
    let content = file.is_file().then(|| (file.len(), file.ctime(), file.ctime_nsec()));
    (file.dev(), file.ino(), [file.mode(), file.uid(), file.gid()], content)
}
