//! Lets the wardens of a node add up their use of memory or disk space, without an agent.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use tempfile::TempPath;

/// A sparse file with the claimed size. It counts while it is locked, and so not after a warden's death.
#[derive(Debug)]
pub(crate) struct SizeClaim {
    /// Removed before the file is unlocked. A file that remains does not count.
    path: TempPath,
    file: File,
}

impl SizeClaim {
    /// Creates an empty claim. The extension of `path` names the resource.
    pub(crate) fn create(path: PathBuf) -> io::Result<SizeClaim> {
        let claim = SizeClaim { file: File::create(&path)?, path: TempPath::try_from_path(path)? };
        claim.file.lock()?;
        Ok(claim)
    }

    /// Claims `bytes`, and returns the sum of all claims on the same resource.
    pub(crate) fn resize(&self, bytes: u64) -> io::Result<u64> {
        self.file.set_len(bytes)?;
        let paths = fs::read_dir(self.path.with_file_name("."))?.flatten().map(|entry| entry.path());
        let files = paths.filter(|path| path.extension() == self.path.extension()).flat_map(File::open);
        let held = files.filter(|file| file.try_lock_shared().is_err()).flat_map(|file| file.metadata());
        Ok(held.map(|file| file.len()).fold(0, u64::saturating_add))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_claims_of_living_wardens_add_up() {
        let dir = tempfile::tempdir().unwrap();
        let claim = |name| SizeClaim::create(dir.path().join(name)).unwrap();
        fs::write(dir.path().join("dead.returning"), "stale").unwrap();
        let first = claim("a.returning");
        assert_eq!((first.resize(100).unwrap(), claim("b.returning").resize(20).unwrap()), (100, 120));
        drop(first);
        assert_eq!(claim("c.returning").resize(3).unwrap(), 3);
    }
}
