//! Files in which a warden leaves state for its agent or for a later warden.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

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
    path: PathBuf,
    _file: File,
}

impl TransientLock {
    /// Returns `None` if another warden holds the lock.
    pub(crate) fn try_take(path: PathBuf) -> io::Result<Option<TransientLock>> {
        let file = File::create(&path)?;
        Ok(file.try_lock().is_ok().then(|| TransientLock { path, _file: file }))
    }
}

impl Drop for TransientLock {
    fn drop(&mut self) {
        // A file that remains is not locked, and so has no effect.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Extension of the epoch file, which is next to the control socket and holds the committed and the highest epoch. The agent
/// removes it once the process has exited.
pub const EPOCH_FILE_EXTENSION: &str = "epoch";
