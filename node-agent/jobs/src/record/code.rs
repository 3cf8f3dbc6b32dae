//! The directories that hold the [copies of a task's code](checkpoint::code_store).

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, fchown};
use std::path::{Path, PathBuf};

use checkpoint::code_store::{self, CodeStore};

use super::{TaskRecord, remove_dir_if_exists};
use crate::if_exists;

/// The checkpoints that a record can have at one time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckpointKind {
    Suspension,
    Periodic,
}

impl TaskRecord {
    /// Opens the directories for a helper of user `uid`, who cannot reach them by a path.
    pub(crate) fn open_code_store(
        &self,
        kind: CheckpointKind,
        uid: u32,
        room_bytes: u64,
    ) -> io::Result<CodeStore> {
        let open = |path: &Path| {
            DirBuilder::new().recursive(true).mode(0o700).create(path)?;
            let directory = File::open(path)?;
            fchown(&directory, Some(uid), None).map(|()| directory)
        };
        Ok(CodeStore {
            own: open(&self.code_dir(kind))?,
            shared: open(&self.shared_code_dir(uid))?,
            room_bytes,
        })
    }

    pub(crate) fn open_code(&self, kind: CheckpointKind) -> io::Result<Option<File>> {
        if_exists(File::open(self.code_dir(kind)))
    }

    /// Returns the space that the code of all checkpoints of a user takes.
    pub(crate) fn code_bytes(&self, uid: u32) -> u64 {
        code_store::remove_unused(&self.shared_code_dir(uid))
    }

    pub(super) fn remove_code(&self, kind: CheckpointKind) -> io::Result<()> {
        let Some(directory) = if_exists(fs::metadata(self.code_dir(kind)))? else { return Ok(()) };
        remove_dir_if_exists(&self.code_dir(kind))?;
        self.code_bytes(directory.uid());
        Ok(())
    }

    fn code_dir(&self, kind: CheckpointKind) -> PathBuf {
        self.dir.join(if kind == CheckpointKind::Periodic { "periodic-code" } else { "code" })
    }

    fn shared_code_dir(&self, uid: u32) -> PathBuf {
        self.dir.join(format!("../{SHARED_PREFIX}{uid}"))
    }
}

/// Frees the code that no checkpoint needs. Returns each user who has a store, and the space that it takes.
pub(crate) fn sweep_code_stores(records_dir: &Path) -> Vec<(u32, u64)> {
    let entries = fs::read_dir(records_dir).into_iter().flatten().flatten();
    let stores = entries.filter_map(|entry| {
        let uid = entry.file_name().to_str()?.strip_prefix(SHARED_PREFIX)?.parse().ok()?;
        Some((uid, code_store::remove_unused(&entry.path())))
    });
    stores.collect()
}

const SHARED_PREFIX: &str = "code-";
