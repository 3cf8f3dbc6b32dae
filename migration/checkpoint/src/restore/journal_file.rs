//! Finds the file of a user's journal of temporary files, in a directory to which all users can write.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::mounts::is_remote;
use crate::ownership::is_own;

/// Opens and locks the user's journal. Other users can take any name, so it has the first one that was free.
pub(super) fn open_journal(directory: &Path) -> io::Result<File> {
    let candidates = (0_u32..).map(|number| directory.join(format!("{}{number}", own_prefix())));
    let mut options = File::options();
    options.read(true).write(true).create(true).mode(0o600).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    for path in find_journal(directory)?.into_iter().chain(candidates) {
        let is_taken = || {
            // Another user's FUSE mount denies even its attributes.
            is_remote(&path)
                || fs::symlink_metadata(&path).map_or_else(
                    |error| error.kind() == io::ErrorKind::PermissionDenied,
                    |found| !is_journal(&found),
                )
        };
        if is_taken() {
            continue;
        }
        match options.open(&path) {
            Ok(file) if is_journal(&file.metadata()?) => return file.lock().map(|()| file),
            Err(error) if !is_taken() => return Err(error),
            _ => {}
        }
    }
    Err(io::ErrorKind::AlreadyExists.into())
}

/// Returns the path of the user's journal, if there is one.
pub(super) fn find_journal(directory: &Path) -> io::Result<Option<PathBuf>> {
    let (entries, prefix) = (fs::read_dir(directory)?.flatten(), own_prefix());
    let named = entries.filter(|entry| entry.file_name().as_bytes().starts_with(prefix.as_bytes()));
    let existing = named
        .filter(|entry| !is_remote(&entry.path()) && entry.metadata().is_ok_and(|found| is_journal(&found)));
    Ok(existing.map(|entry| entry.path()).min())
}

fn own_prefix() -> String {
    format!("{JOURNAL_PREFIX}{}-", rustix::process::geteuid().as_raw())
}

fn is_journal(metadata: &fs::Metadata) -> bool {
    is_own(metadata) && metadata.is_file() && metadata.nlink() == 1
}

/// How the names of the journals start, and those of files that are still being written.
pub(crate) const JOURNAL_PREFIX: &str = ".homing-restored-";

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn the_journal_is_found_again_beside_a_name_that_was_taken() {
        let root = tempfile::tempdir().unwrap();
        let taken = root.path().join(format!("{JOURNAL_PREFIX}{}-0", rustix::process::geteuid().as_raw()));
        symlink("elsewhere", &taken).unwrap();
        open_journal(root.path()).unwrap().write_all(b"kept").unwrap();
        fs::remove_file(taken).unwrap();
        assert_eq!(io::read_to_string(open_journal(root.path()).unwrap()).unwrap(), "kept");
    }
}
