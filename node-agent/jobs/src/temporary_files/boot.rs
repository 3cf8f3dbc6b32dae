//! Closes the last boot for the suspended tasks, before any of their files is created or compared in this one.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use checkpoint::description::Boot;

use super::warn;
use crate::record::{Mark, TaskRecord};

/// Does nothing if it has been done in this boot.
pub(super) fn begin(records_dir: &Path) {
    let (path, boot) = (records_dir.join(BOOT_FILE), Boot::current());
    let last = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice::<Boot>(&bytes).ok());
    if last.is_some_and(|last| last.is_same(&boot)) {
        return;
    }
    let records = TaskRecord::list(records_dir).into_iter();
    let saved: Vec<(u32, TaskRecord)> =
        records.filter_map(|(_, record)| Some((record.checkpoint_usage()?.0, record))).collect();
    // The old files of one task come back for all of its user's tasks.
    let outdated_users: HashSet<u32> = saved
        .iter()
        .filter(|(_, record)| record.promote_update().is_err() || record.has_mark(Mark::Behind))
        .map(|(uid, _)| *uid)
        .collect();
    for (_, record) in saved.iter().filter(|(uid, _)| outdated_users.contains(uid)) {
        if let Err(error) = record.set_mark_durably(Mark::Outdated) {
            warn(record, "cannot note that its temporary files are outdated", &error);
        }
    }
    if let Err(error) = write_boot(&path, &boot) {
        tracing::warn!(%error, "cannot write {}, so a reboot may hold suspended jobs", path.display());
    }
}

/// Writes in place, which needs no free space. A damaged file counts as one from another boot.
fn write_boot(path: &Path, boot: &Boot) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let bytes = serde_json::to_vec(boot)?;
    file.write_all_at(&bytes, 0).and_then(|()| file.set_len(bytes.len() as u64))
}

const BOOT_FILE: &str = "boot";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_that_is_behind_at_the_end_of_a_boot_outdates_its_users_tasks() {
        let dir = tempfile::tempdir().unwrap();
        let records = [1, 2].map(|job| TaskRecord::suspended_for_test(dir.path(), job));
        let are_outdated_at_start = || {
            begin(dir.path());
            records.each_ref().map(|record| record.has_mark(Mark::Outdated))
        };
        assert_eq!(are_outdated_at_start(), [false; 2]);
        records[0].set_mark_durably(Mark::Behind).unwrap();
        assert_eq!(are_outdated_at_start(), [false; 2]);
        fs::write(dir.path().join(BOOT_FILE), r#"{"id":"another"}"#).unwrap();
        assert_eq!(are_outdated_at_start(), [true; 2]);
    }
}
