//! The later states of a checkpoint's temporary files, and whether they are current.
//!
//! The update of the present boot is kept apart from that of the earlier ones. Each new one is derived from the latter, so a state
//! that has come and gone in this boot leaves no trace.

use std::fs::{self, File, Permissions};
use std::io::{self, Seek};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;

use super::TaskRecord;
use crate::if_exists;

/// A fact about a checkpoint or its temporary files. It is a bit in the checkpoint's mode, which a full disk can still store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// The temporary files have been saved after the last program that could change them in this boot.
    Final = 0o100,
    /// A boot has ended while those of this task, or of another of its user, were not final.
    Outdated = 0o010,
    /// The kept processes have received a signal or other input since the checkpoint.
    Disturbed = 0o001,
}

impl TaskRecord {
    pub(crate) fn has_mark(&self, mark: Mark) -> bool {
        fs::metadata(self.checkpoint_path()).is_ok_and(|file| file.mode() & mark as u32 != 0)
    }

    /// Sets or clears a mark, without a sync. Returns whether that has changed it.
    pub(crate) fn set_mark(&self, mark: Mark, is_set: bool) -> io::Result<bool> {
        let checkpoint = self.open_checkpoint()?;
        let old = checkpoint.metadata()?.mode();
        let new = if is_set { old | mark as u32 } else { old & !(mark as u32) };
        if new != old {
            checkpoint.set_permissions(Permissions::from_mode(new))?;
        }
        Ok(new != old)
    }

    pub(crate) fn set_mark_durably(&self, mark: Mark, is_set: bool) -> io::Result<()> {
        if self.set_mark(mark, is_set)? { self.open_checkpoint()?.sync_all() } else { Ok(()) }
    }

    /// Opens the state in which the last boot has left the temporary files, unless the checkpoint has that.
    pub(crate) fn open_update(&self) -> io::Result<Option<File>> {
        if_exists(File::open(self.dir.join(UPDATE_FILE)))
    }

    /// Makes the update from the boot that has ended the one that counts.
    pub(crate) fn promote_update(&self) -> io::Result<()> {
        let renamed = if_exists(fs::rename(self.dir.join(LATEST_FILE), self.dir.join(UPDATE_FILE)))?;
        renamed.map_or(Ok(()), |()| self.sync_file(UPDATE_FILE))
    }

    /// Durably stores `update` as this boot's. An empty one means that this boot needs none.
    /// `check_size` gets the size that the checkpoint and its updates would have.
    ///
    /// It takes no lock, because a resumption may need that. The end of the suspension removes the new file, so that it replaces nothing.
    pub(crate) fn store_update(
        &self,
        suspension: u32,
        mut update: File,
        check_size: impl FnOnce(u64) -> io::Result<()>,
    ) -> io::Result<()> {
        match update.metadata()?.len() {
            0 if !self.dir.join(LATEST_FILE).try_exists()? => return Ok(()),
            0 => self.remove_if_exists(LATEST_FILE)?,
            bytes => {
                let size = |path| fs::metadata(path).map_or(0, |file| file.len());
                check_size(size(self.checkpoint_path()) + size(self.dir.join(UPDATE_FILE)) + bytes)?;
                self.remove_if_exists(NEW_FILE)?;
                self.replace_latest(suspension, &mut update).and(self.remove_if_exists(NEW_FILE))?;
            }
        }
        File::open(&self.dir)?.sync_all()
    }

    fn replace_latest(&self, suspension: u32, update: &mut File) -> io::Result<()> {
        let path = self.dir.join(NEW_FILE);
        let mut new = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        if self.suspended()?.is_none_or(|suspended| suspended.number != suspension) {
            return Err(io::ErrorKind::NotFound.into());
        }
        update.rewind()?;
        io::copy(update, &mut new)?;
        new.sync_all()?;
        fs::rename(path, self.dir.join(LATEST_FILE))
    }

    /// Returns the path of the list of temporary entries that have existed in this boot.
    pub(crate) fn existed_list(&self) -> PathBuf {
        self.dir.join(EXISTED_FILE)
    }

    /// Returns the path of the list of deleted temporary files that have come back for any task of a user.
    pub(crate) fn recreated_list(&self, uid: u32) -> PathBuf {
        self.dir.with_file_name(format!("recreated-{uid}"))
    }

    pub(super) fn update_blocks(&self) -> u64 {
        let files = [UPDATE_FILE, LATEST_FILE].into_iter().flat_map(|name| fs::metadata(self.dir.join(name)));
        files.map(|file| file.blocks()).sum()
    }

    pub(super) fn remove_updates(&self) -> io::Result<()> {
        [NEW_FILE, LATEST_FILE, UPDATE_FILE, EXISTED_FILE]
            .into_iter()
            .try_for_each(|name| self.remove_if_exists(name))
    }
}

const UPDATE_FILE: &str = "temporary-files";
const LATEST_FILE: &str = "temporary-files.latest";
const NEW_FILE: &str = "temporary-files.next";
const EXISTED_FILE: &str = "temporary-files.existed";

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn file_with(bytes: &[u8]) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    fn store(record: &TaskRecord, bytes: &[u8]) {
        record.store_update(1, file_with(bytes), |_| Ok(())).unwrap();
    }

    fn text(file: io::Result<Option<File>>) -> Option<String> {
        file.unwrap().map(|file| io::read_to_string(file).unwrap())
    }

    #[test]
    fn an_update_of_another_suspension_or_beyond_the_quota_is_not_stored() {
        for (suspension, bytes_max, is_stored) in [(1, 3, true), (1, 2, false), (2, 3, false)] {
            let dir = tempfile::tempdir().unwrap();
            let record = TaskRecord::suspended_for_test(dir.path(), 1);
            let check = |bytes| if bytes <= bytes_max { Ok(()) } else { Err(io::Error::other("too large")) };
            let stored = record.store_update(suspension, file_with(b"new"), check);
            assert_eq!((stored.is_ok(), record.dir.join(LATEST_FILE).exists()), (is_stored, is_stored));
            assert!(!record.dir.join(NEW_FILE).exists());
        }
    }

    #[test]
    fn the_update_of_the_last_boot_outlasts_a_passing_state() {
        let dir = tempfile::tempdir().unwrap();
        let record = TaskRecord::suspended_for_test(dir.path(), 1);
        store(&record, b"first");
        assert_eq!(text(record.open_update()), None);
        record.promote_update().unwrap();
        store(&record, b"passing");
        assert_eq!(text(record.open_update()).unwrap(), "first");
        assert_eq!(fs::read(record.dir.join(LATEST_FILE)).unwrap(), b"passing");
        store(&record, b"");
        record.promote_update().unwrap();
        assert_eq!(text(record.open_update()).unwrap(), "first");
    }
}
