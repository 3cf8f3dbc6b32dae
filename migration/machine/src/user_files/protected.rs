//! Paths that are used by name, which is safe only if no other user can change where they lead.
//!
//! Such a path is *protected*: all on its way belongs to root or to the caller, and other users can write only to sticky
//! directories on it. It stays so unless root or the caller changes it.

use std::fs::{self, DirBuilder, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{self, Path, PathBuf};

use rustix::process::geteuid;

use super::PathFd;
use super::entry::{Entry, Links, is_foreign, is_sticky};

/// Checks that a file's path is protected, and that no other user can write to the file.
///
/// # Errors
/// `PermissionDenied` with the part that another user can change, and the errors of open(2).
pub fn check_protected(path: &Path) -> io::Result<PathFd> {
    let entry = locate_protected(&path::absolute(path)?)?;
    entry.check_hard_link()?;
    let file = entry.into_file()?;
    if is_writable_by_others(file.metadata()) { Err(writable_by_others(&file)) } else { Ok(file) }
}

/// Checks a file that is to be executed by name. For root it must be [protected](check_protected). Other users run
/// their colleagues' programs, but not one that another user has put under that name into a directory like `/tmp`.
///
/// # Errors
/// As for [`check_protected`].
pub fn check_program(path: &Path) -> io::Result<()> {
    if geteuid().is_root() {
        return check_protected(path).map(drop);
    }
    let refuse_planted = |entry: &Entry| {
        entry.planter().map_or(Ok(()), |uid| Err(entry.refusal(&format!("belongs to uid {uid}"))))
    };
    Entry::locate_by(&path::absolute(path)?, Links::Always, refuse_planted)?.into_file().map(drop)
}

/// Makes sure that no other user has entries in a directory, or can get any. It need not exist, but is created if another
/// user could create it. An empty one that others can write to, such as a new tmpfs, is closed to them.
///
/// # Errors
/// As for [`check_protected`].
pub fn reserve_directory(path: &Path) -> io::Result<()> {
    let Some(directory) = reserve(path)?.filter(|found| is_writable_by_others(found.metadata())) else {
        return Ok(());
    };
    let is_empty = || directory.entries().is_ok_and(|mut entries| entries.next().is_none());
    let set_mode = |mode| fs::set_permissions(directory.proc_fd_path(), Permissions::from_mode(mode));
    if is_empty() {
        set_mode(DIRECTORY_MODE)?;
        if is_empty() {
            return Ok(());
        }
        set_mode(directory.metadata().mode())?;
    }
    Err(writable_by_others(&directory))
}

/// Makes sure that no other user can redirect or replace a file that the caller creates at this path.
///
/// # Errors
/// As for [`check_protected`].
pub fn reserve_parent(path: &Path) -> io::Result<()> {
    let path = path::absolute(path)?;
    reserve(path.parent().unwrap_or(&path))?.as_ref().map_or(Ok(()), check_directory)
}

/// Returns what is at a protected path, or `None` if only root or the caller can create it.
fn reserve(path: &Path) -> io::Result<Option<PathFd>> {
    let (mut prefix, mut found) = (PathBuf::new(), None);
    for component in path::absolute(path)?.components() {
        prefix.push(component);
        let mut entry = locate_protected(&prefix)?;
        if entry.file().is_none() {
            if !is_writable_by_others(entry.directory().metadata()) {
                return Ok(None);
            }
            match DirBuilder::new().mode(DIRECTORY_MODE).create(entry.proc_fd_path()) {
                Ok(()) => fs::set_permissions(entry.proc_fd_path(), Permissions::from_mode(DIRECTORY_MODE))?,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
            entry = locate_protected(&prefix)?;
        }
        found = Some(entry.into_file()?);
    }
    Ok(found)
}

fn locate_protected(path: &Path) -> io::Result<Entry> {
    Entry::locate_by(path, Links::Never, |entry| {
        check_directory(entry.directory())?;
        entry.file().map_or(Ok(()), check_owner)
    })
}

fn check_directory(directory: &PathFd) -> io::Result<()> {
    check_owner(directory)?;
    // In a sticky directory, only the owner of an entry can replace it.
    if is_writable_by_others(directory.metadata()) && !is_sticky(directory.metadata()) {
        return Err(writable_by_others(directory));
    }
    Ok(())
}

fn check_owner(file: &PathFd) -> io::Result<()> {
    match is_foreign(file.metadata()) {
        true => Err(refusal(file, &format!("belongs to uid {}", file.metadata().uid()))),
        false => Ok(()),
    }
}

/// An ACL that lets another user write shows in the group's bits.
fn is_writable_by_others(file: &Metadata) -> bool {
    file.mode() & (libc::S_IWGRP | libc::S_IWOTH) != 0
}

fn writable_by_others(file: &PathFd) -> io::Error {
    refusal(file, "can be written by its group or by all users")
}

fn refusal(file: &PathFd, predicate: &str) -> io::Error {
    let path = file.real_path().unwrap_or_default();
    io::Error::new(io::ErrorKind::PermissionDenied, format!("{} {predicate}", path.display()))
}

const DIRECTORY_MODE: u32 = 0o755;
