//! The later states of a checkpoint's temporary files, and whether they are current.
//!
//! The update of the present boot is kept apart from that of the earlier ones. Each new one is derived from the latter, so a state
//! that has come and gone in this boot leaves no trace.

use std::fs::{self, File, Permissions};
use std::io::{self, Seek};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;

use super::TaskRecord;

/// A fact about the saved temporary files. It is a bit in the checkpoint's mode, which a full disk can still store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// The files have changed since they were saved, or are not being watched.
    Behind = 0o100,
    /// A boot has ended while this task or another of its user was behind.
    Outdated = 0o010,
}

impl TaskRecord {
    pub(crate) fn has_mark(&self, mark: Mark) -> bool {
        fs::metadata(self.checkpoint_path()).is_ok_and(|file| file.mode() & mark as u32 != 0)
    }

    /// Sets or clears a mark, without a sync. Returns the checkpoint if that has changed it.
    pub(crate) fn set_mark(&self, mark: Mark, is_set: bool) -> io::Result<Option<File>> {
        let checkpoint = self.open_checkpoint()?;
        let old = checkpoint.metadata()?.mode();
        let new = if is_set { old | mark as u32 } else { old & !(mark as u32) };
        if new == old {
            return Ok(None);
        }
        checkpoint.set_permissions(Permissions::from_mode(new)).map(|()| Some(checkpoint))
    }

    pub(crate) fn set_mark_durably(&self, mark: Mark) -> io::Result<()> {
        self.set_mark(mark, true)?.map_or(Ok(()), |checkpoint| checkpoint.sync_all())
    }

    /// Opens the state in which the last boot has left the temporary files, unless the checkpoint has that.
    pub(crate) fn open_update(&self) -> io::Result<Option<File>> {
        self.open_if_exists(UPDATE_FILE)
    }

    /// Opens the update that a power cut would leave.
    pub(crate) fn open_latest_update(&self) -> io::Result<Option<File>> {
        self.open_if_exists(LATEST_FILE)?.map_or_else(|| self.open_update(), |latest| Ok(Some(latest)))
    }

    /// Makes the update from the boot that has ended the one that counts.
    pub(crate) fn promote_update(&self) -> io::Result<()> {
        match fs::rename(self.dir.join(LATEST_FILE), self.dir.join(UPDATE_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            renamed => renamed.and_then(|()| self.sync_file(UPDATE_FILE)),
        }
    }

    /// Durably stores `update` as this boot's, unless it is that already. An empty one means that this boot needs none.
    /// `check_size` gets the size that the checkpoint and its updates would have.
    ///
    /// It takes no lock, because a resumption may need that. The end of the suspension removes the new file, so that it replaces nothing.
    pub(crate) fn store_update(
        &self,
        suspension: u32,
        mut update: File,
        check_size: impl FnOnce(u64) -> io::Result<()>,
    ) -> io::Result<()> {
        match (self.open_if_exists(LATEST_FILE)?, update.metadata()?.len()) {
            (None, 0) => return Ok(()),
            (Some(_), 0) => self.remove_if_exists(LATEST_FILE)?,
            (Some(latest), _) if checkpoint::file::is_same_update(&latest, &update) => return Ok(()),
            (_, bytes) => {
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

    fn open_if_exists(&self, name: &str) -> io::Result<Option<File>> {
        match File::open(self.dir.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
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
            assert_eq!((stored.is_ok(), text(record.open_latest_update()).is_some()), (is_stored, is_stored));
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
        assert_eq!(text(record.open_latest_update()).unwrap(), "passing");
        store(&record, b"");
        assert_eq!(text(record.open_latest_update()).unwrap(), "first");
    }

    #[test]
    fn an_equal_update_is_not_stored_again() {
        let dir = tempfile::tempdir().unwrap();
        let record = TaskRecord::suspended_for_test(dir.path(), 1);
        let files = [1, 1, 2].map(|byte| {
            store(&record, &[byte; 5000]);
            record.open_latest_update().unwrap().unwrap()
        });
        let [first, second, third] = files.map(|file| file.metadata().unwrap().ino());
        assert!(first == second && second != third, "{first} {second} {third}");
    }
}
