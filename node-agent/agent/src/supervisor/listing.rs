//! A cached listing of the wardens' directory. The agent searches it several times a second, and it has up to three
//! files for each family.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

/// The files of one directory. It is read again when its modification time has changed.
#[derive(Debug, Default)]
pub(crate) struct DirListing(Mutex<Option<Snapshot>>);

#[derive(Debug)]
struct Snapshot {
    /// The directory's modification time, or `None` if a later change might leave it the same.
    version: Option<SystemTime>,
    read_at: Instant,
    by_extension: HashMap<OsString, Arc<Vec<PathBuf>>>,
}

impl DirListing {
    /// Returns the files in `dir` that have this extension. `dir` must be the same in every call.
    pub(super) fn files(&self, dir: &Path, extension: &str) -> Arc<Vec<PathBuf>> {
        let mut cached = self.0.lock();
        let version = settled_version(dir);
        let current = cached.take().filter(|snapshot| {
            version.is_some() && snapshot.version == version && snapshot.read_at.elapsed() < SNAPSHOT_AGE_MAX
        });
        let snapshot = cached.insert(current.unwrap_or_else(|| Snapshot::read(dir, version)));
        snapshot.by_extension.get(OsStr::new(extension)).cloned().unwrap_or_default()
    }
}

impl Snapshot {
    fn read(dir: &Path, version: Option<SystemTime>) -> Snapshot {
        let mut by_extension: HashMap<OsString, Arc<Vec<PathBuf>>> = HashMap::new();
        let entries = fs::read_dir(dir);
        let version = version.filter(|_| entries.is_ok());
        for path in entries.into_iter().flatten().flatten().map(|entry| entry.path()) {
            let extension = path.extension().unwrap_or_default().to_owned();
            Arc::make_mut(by_extension.entry(extension).or_default()).push(path);
        }
        Snapshot { version, read_at: Instant::now(), by_extension }
    }
}

/// Returns the modification time of a directory, if it is so old that the next change must result in another one.
fn settled_version(dir: &Path) -> Option<SystemTime> {
    // Some file systems record only whole seconds.
    let modified = fs::metadata(dir).ok().filter(|metadata| metadata.mtime_nsec() != 0)?.modified().ok()?;
    modified.elapsed().is_ok_and(|age| age >= TIMESTAMP_STEP_MAX).then_some(modified)
}

/// Upper bound on the granularity of the kernel's file timestamps, which is one timer tick.
const TIMESTAMP_STEP_MAX: Duration = Duration::from_millis(50);

/// Limits how long a step of the wall clock can hide a change.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(120);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_read_again_only_after_a_change() {
        let (dir, listing) = (tempfile::tempdir().unwrap(), DirListing::default());
        let sockets = || listing.files(dir.path(), "sock");
        fs::write(dir.path().join("one.sock"), "").unwrap();
        fs::write(dir.path().join("one.log"), "").unwrap();
        let long_ago = SystemTime::UNIX_EPOCH + Duration::from_millis(1_000_500);
        fs::File::open(dir.path()).unwrap().set_modified(long_ago).unwrap();
        let first = sockets();
        assert_eq!(*first, [dir.path().join("one.sock")]);
        assert!(Arc::ptr_eq(&first, &sockets()));
        for (count, name) in [(2, "two.sock"), (3, "three.sock")] {
            fs::write(dir.path().join(name), "").unwrap();
            assert_eq!(sockets().len(), count);
        }
    }
}
