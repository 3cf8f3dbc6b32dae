//! Reserves home's memory for returning families, because the workers of a pool run out of memory at the same time.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// A sparse file with the size of a returning family. It counts while it is locked, and so not after a warden's death.
#[derive(Debug)]
pub(in crate::home) struct MemoryClaim {
    path: PathBuf,
    file: File,
}

impl MemoryClaim {
    /// Claims `bytes` for the warden with this socket, and returns the sum of all claims on the node too.
    pub(crate) fn new(socket: &Path, bytes: u64) -> io::Result<(MemoryClaim, u64)> {
        let path = socket.with_extension(EXTENSION);
        let claim = MemoryClaim { file: File::create(&path)?, path };
        claim.file.lock()?;
        claim.file.set_len(bytes)?;
        let paths = fs::read_dir(socket.with_file_name("."))?.flatten().map(|entry| entry.path());
        let files =
            paths.filter(|path| path.extension().is_some_and(|kind| kind == EXTENSION)).flat_map(File::open);
        let held = files.filter(|file| file.try_lock_shared().is_err()).flat_map(|file| file.metadata());
        Ok((claim, held.map(|file| file.len()).fold(0, u64::saturating_add)))
    }
}

impl Drop for MemoryClaim {
    fn drop(&mut self) {
        // A file that remains does not count.
        let _ = fs::remove_file(&self.path);
    }
}

const EXTENSION: &str = "returning";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_claims_of_living_wardens_add_up() {
        let dir = tempfile::tempdir().unwrap();
        let claim = |name, bytes| MemoryClaim::new(&dir.path().join(name), bytes).unwrap();
        fs::write(dir.path().join("dead.returning"), "stale").unwrap();
        let (first, total) = claim("a.sock", 100);
        assert_eq!((total, claim("b.sock", 20).1), (100, 120));
        drop(first);
        assert_eq!(claim("c.sock", 3).1, 3);
    }
}
