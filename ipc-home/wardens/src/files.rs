//! Files in which a warden leaves state for its agent or for a later warden.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use tempfile::TempPath;

/// Writes a small file atomically, so that readers see either the old or the new content.
///
/// # Errors
/// Fails if the file cannot be written or renamed.
pub(super) fn write_atomically(path: &Path, text: impl AsRef<[u8]>) -> io::Result<()> {
    let temp_path = path.with_added_extension("new");
    std::fs::write(&temp_path, text)
        .and_then(|()| std::fs::rename(&temp_path, path))
        .inspect_err(|_| drop(std::fs::remove_file(&temp_path)))
}

/// An advisory lock among the wardens of a node, whose file exists only while it is held. Two can hold it if they race
/// with its release.
pub(crate) struct TransientLock {
    /// Removed before the file is unlocked. A file that remains is not locked, and so has no effect.
    _path: TempPath,
    _file: File,
}

impl TransientLock {
    /// Returns `None` if another warden holds the lock.
    pub(crate) fn try_take(path: PathBuf) -> io::Result<Option<TransientLock>> {
        let file = File::create(&path)?;
        let Ok(()) = file.try_lock() else { return Ok(None) };
        Ok(Some(TransientLock { _path: TempPath::try_from_path(path)?, _file: file }))
    }
}

/// Extension of the epoch file, which is next to the control socket and holds the committed and the highest epoch. The agent
/// removes it once the process has exited.
pub const EPOCH_FILE_EXTENSION: &str = "epoch";
