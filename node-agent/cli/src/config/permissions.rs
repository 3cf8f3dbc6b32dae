//! Checks that no other user can change the configuration file, since it decides whom root's agent trusts.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{self, Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub(super) enum UnsafeFile {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is not a regular file")]
    NotRegular,
    #[error("{} belongs to uid {uid}", path.display())]
    ForeignOwner { path: PathBuf, uid: u32 },
    #[error("{} can be written by its group or by all users", path.display())]
    Writable { path: PathBuf },
}

/// Checks the file and the directories above it, both as named and with symbolic links resolved. They must belong to
/// root or to the caller.
pub(super) fn check(file: &Path) -> Result<(), UnsafeFile> {
    let (named, resolved) = (path::absolute(file)?, file.canonicalize()?);
    if !resolved.is_file() {
        return Err(UnsafeFile::NotRegular);
    }
    let trusted = [0, rustix::process::geteuid().as_raw()];
    for path in named.ancestors().chain(resolved.ancestors()) {
        let (entry, target) = (path.symlink_metadata()?, path.metadata()?);
        if let Some(uid) = [entry.uid(), target.uid()].into_iter().find(|uid| !trusted.contains(uid)) {
            return Err(UnsafeFile::ForeignOwner { path: path.to_owned(), uid });
        }
        // In a sticky directory, only the owner of an entry can replace it.
        let is_sticky = target.is_dir() && target.mode() & libc::S_ISVTX != 0;
        if target.mode() & (libc::S_IWGRP | libc::S_IWOTH) != 0 && !is_sticky {
            return Err(UnsafeFile::Writable { path: path.to_owned() });
        }
    }
    Ok(())
}
