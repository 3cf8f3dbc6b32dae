//! Flags that survive an agent restart: whether this node is closed by `homing block`, `homing reclaim` or `homing
//! drain`.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

/// A persistent flag, which is set as long as its file exists.
#[derive(Debug)]
pub(crate) struct PersistentFlag {
    file: PathBuf,
    is_set: bool,
}

impl PersistentFlag {
    /// Loads the flag as the previous agent left it.
    pub(crate) fn load(file: PathBuf) -> PersistentFlag {
        let is_set = file.exists();
        PersistentFlag { file, is_set }
    }

    pub(crate) fn is_set(&self) -> bool {
        self.is_set
    }

    /// Returns whether the flag was set less than `age` ago.
    pub(super) fn was_set_within(&self, age: Duration) -> bool {
        let set = self.file.metadata().and_then(|file| file.modified());
        // A modification time in the future means that the clock was set back; treat it as now.
        set.is_ok_and(|set| set.elapsed().unwrap_or_default() < age)
    }

    /// Sets or clears the flag, by creating or removing its file.
    ///
    /// # Errors
    /// Fails if the file cannot be created or removed; the flag is then unchanged.
    pub(crate) fn set(&mut self, set: bool) -> io::Result<()> {
        if set == self.is_set {
            return Ok(());
        }
        let result = if set { fs::write(&self.file, b"") } else { fs::remove_file(&self.file) };
        match result {
            Err(error) if !set && error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
        self.is_set = set;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let flag = || PersistentFlag::load(dir.path().join("blocked"));
        assert!(!flag().is_set());
        flag().set(true).unwrap();
        assert!(flag().is_set());
        let mut reloaded = flag();
        reloaded.set(false).unwrap();
        reloaded.set(false).unwrap();
        assert!(!reloaded.is_set() && !flag().is_set());
    }
}
