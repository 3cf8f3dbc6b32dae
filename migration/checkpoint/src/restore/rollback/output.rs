//! Gives one output its saved content, and keeps its later content under another name.
//!
//! A truncation destroys what another program has just written, so it needs a complete [`Exclusion`]. Without one, the file is
//! renamed, and a copy takes its place. A write that nothing has shown then lands in the renamed file.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use machine::procfs;
use machine::user_files::{self, PathFd};
use rustix::fs::{Mode, OFlags, XattrFlags, fgetxattr, fsetxattr};
use tempfile::TempPath;

use super::exclusion::Exclusion;
use super::{OpenGuard, RestoreError};
use crate::content::{self, ContentIndex, Store};
use crate::description::{AreaOwner, Description, Fingerprint, SavedFile, UnlinkedAttributes};
use crate::file::CheckpointFile;
use crate::ownership::{group_of, set_group_and_mode};

/// An output that differs from the saved one.
#[derive(Clone, Copy)]
pub(super) struct Output<'a> {
    pub(super) index: usize,
    pub(super) saved: &'a SavedFile,
    pub(super) fingerprint: Fingerprint,
    /// Whether only the bytes at its end are new.
    pub(super) has_grown: bool,
}

impl Output<'_> {
    /// Fails if another program uses the output, or it could be neither cut nor replaced.
    pub(super) fn check(&self, tree: &Description, guard: &OpenGuard) -> io::Result<()> {
        let Some(found) = self.locate(tree)? else { return Ok(()) };
        if !Exclusion::take(&found, guard)?.is_complete && found.metadata().nlink() > 1 {
            return Err(self.cannot_replace(&"it has other hard links"));
        }
        Ok(())
    }

    /// Gives the output its saved content. The file `aside` has what that removes, at least if it `keeps_rest`.
    pub(super) fn take_back(
        &self,
        checkpoint: &CheckpointFile,
        (aside, keeps_rest): (&Path, bool),
        guard: &OpenGuard,
    ) -> io::Result<()> {
        let (tree, path) = (&checkpoint.description, self.saved.path.as_path());
        let Some(found) = self.locate(tree)? else {
            let mode = tree.owners.get(&self.saved.path).map_or(PRIVATE_MODE, |owner| owner.mode & 0o777);
            let fill = |file: &File| self.rewrite(checkpoint, file, &|| {});
            return replace(path, self.stage(aside, mode, fill)?, aside);
        };
        if Exclusion::take(&found, guard)?.is_complete {
            return self.cut(checkpoint, &found, keeps_rest.then_some(aside), guard);
        }
        let staged = self.stage(aside, PRIVATE_MODE, |file| self.fill_copy(checkpoint, &found, file));
        let staged = staged.map_err(|error| self.cannot_replace(&error))?;
        // A program that has opened the file meanwhile would go on writing to the renamed one.
        drop(Exclusion::take(&found, guard)?);
        replace(path, staged, aside)
    }

    /// Returns the file at the output's path, unless that is missing, or is a link to a file that must keep its content.
    fn locate(&self, tree: &Description) -> io::Result<Option<PathFd>> {
        let path = self.saved.path.as_path();
        let is_only_output = |found: Metadata| {
            found.is_file() && (found.nlink() == 1 || tree.inodes.get(self.index) == Some(&found.ino()))
        };
        let pin = || tree.pin(path, true).map_err(|state| io::Error::other(state.describe(path)));
        (self.has_grown || path.symlink_metadata().is_ok_and(is_only_output)).then(pin).transpose()
    }

    fn cut(
        &self,
        checkpoint: &CheckpointFile,
        found: &PathFd,
        aside: Option<&Path>,
        guard: &OpenGuard,
    ) -> io::Result<()> {
        let size = self.fingerprint.size;
        if let Some(aside) = aside {
            copy_aside(found, if self.has_grown { size } else { 0 }, aside).map_err(|error| {
                io::Error::other(format!("cannot keep its later content in {}: {error}", aside.display()))
            })?;
        }
        let exclusion = Exclusion::take(found, guard)
            .and_then(Exclusion::require_complete)
            .inspect_err(|_| drop(aside.map(fs::remove_file)))?;
        if self.has_grown {
            exclusion.file.set_len(size)?;
        } else {
            self.rewrite(checkpoint, &exclusion.file, &|| exclusion.renew())?;
        }
        self.finish(&exclusion.release())
    }

    /// Creates the file that is to replace the output. It is removed if it does not.
    fn stage(
        &self,
        aside: &Path,
        mode: u32,
        fill: impl FnOnce(&File) -> io::Result<()>,
    ) -> io::Result<TempPath> {
        let path = aside.with_added_extension("new");
        let file = create(&path, mode)?;
        let staged = TempPath::try_from_path(path)?;
        fill(&file).and_then(|()| self.finish(&file)).map(|()| staged)
    }

    /// Gives `copy` the attributes of `found`, and the saved content.
    fn fill_copy(&self, checkpoint: &CheckpointFile, found: &PathFd, mut copy: &File) -> io::Result<()> {
        let (path, size) = (self.saved.path.as_path(), self.fingerprint.size);
        let original = found.reopen(OFlags::RDONLY | OFlags::NONBLOCK)?;
        UnlinkedAttributes::of(&original, path, found.metadata())?.apply(copy, false)?;
        copy_nfs_acl(&original, copy)?;
        let pinned = PathFd::open_trusted(&procfs::fd_path(copy))?;
        if let Some(how) = checkpoint.description.ownership_change(path, &pinned, true) {
            return Err(io::Error::other(format!("the copy {how}")));
        }
        if !self.has_grown {
            return self.rewrite(checkpoint, copy, &|| {});
        }
        let copied = io::copy(&mut original.take(size), &mut copy)?;
        if copied == size { Ok(()) } else { Err(io::Error::other("another program has truncated it")) }
    }

    fn cannot_replace(&self, why: &dyn std::fmt::Display) -> io::Error {
        let size = self.fingerprint.size;
        let by_hand =
            if self.has_grown { format!(" truncate it to {size} bytes yourself,") } else { String::new() };
        io::Error::other(format!(
            "its writers cannot all be seen here, so a copy must replace it, but {why}; put that right,{by_hand} or requeue the job"
        ))
    }

    fn rewrite(&self, checkpoint: &CheckpointFile, file: &File, on_progress: &dyn Fn()) -> io::Result<()> {
        // The copy omits the file's holes.
        file.set_len(0).and_then(|()| file.set_len(self.fingerprint.size))?;
        let (tree, own) = (&checkpoint.description, AreaOwner::File(self.index));
        let (index, store) = (ContentIndex::new(&tree.areas), Store::File(file.try_clone()?));
        let copy = |offset, block: &mut [u8]| {
            let mut is_needed = false;
            index.for_each_part(offset, block, |owner, _, _| {
                is_needed |= owner == own;
                io::Result::Ok(())
            })?;
            if is_needed {
                checkpoint.read_block(offset, block)?;
                let write = |owner, start, part: &mut [u8]| {
                    if owner == own { store.write(start, part) } else { Ok(()) }
                };
                index.for_each_part(offset, block, write)?;
            }
            Ok::<_, RestoreError>(())
        };
        let report = |_| {
            on_progress();
            Ok(())
        };
        content::for_each_block(tree.content_bytes(), copy, report).map_err(io::Error::other)
    }

    fn finish(&self, file: &File) -> io::Result<()> {
        let (seconds, nanoseconds) = self.fingerprint.modified;
        let since_epoch =
            Duration::from_secs(seconds.unsigned_abs()) + Duration::from_nanos(nanoseconds.unsigned_abs());
        // Only the owner may set the time.
        let _ = file.set_modified(UNIX_EPOCH + since_epoch);
        file.sync_all()
    }
}

/// Renames what is at `path` to `aside`, and puts `staged` there. NFS cannot exchange names, and a plain rename would destroy
/// a file that another program has just created.
fn replace(path: &Path, staged: TempPath, aside: &Path) -> io::Result<()> {
    match fs::rename(path, aside) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    staged.persist_noclobber(path).map_err(|failure| {
        if failure.error.kind() == io::ErrorKind::AlreadyExists {
            return io::Error::other("another program has just created it anew");
        }
        let _ = fs::rename(aside, path);
        failure.error
    })
}

/// A new file inherits the ACL of its directory, which may admit other users.
fn copy_nfs_acl(original: &File, copy: &File) -> io::Result<()> {
    let read = |file| {
        let mut acl = vec![0; NFS_ACL_BYTES_MAX];
        let length = fgetxattr(file, NFS_ACL_ATTRIBUTE, &mut acl[..]).ok()?;
        Some(acl[..length].to_vec())
    };
    match read(original) {
        Some(acl) if read(copy).as_ref() != Some(&acl) => {
            Ok(fsetxattr(copy, NFS_ACL_ATTRIBUTE, &acl, XattrFlags::empty())?)
        }
        _ => Ok(()),
    }
}

/// Copies a file from `offset` on. Those who can read it can read the copy, which may have their work.
pub(super) fn copy_aside(found: &PathFd, offset: u64, aside: &Path) -> io::Result<()> {
    let mut content = found.reopen(OFlags::RDONLY | OFlags::NONBLOCK)?;
    content.seek(SeekFrom::Start(offset))?;
    let mut copy = create(aside, PRIVATE_MODE)?;
    let mode = found.metadata().mode() & 0o777;
    io::copy(&mut content, &mut copy)
        .and_then(|_| PathFd::open_trusted(&procfs::fd_path(&copy)))
        .and_then(|pinned| set_group_and_mode(&pinned, group_of(found), mode))
        .and_then(|()| copy.sync_all())
        .inspect_err(|_| drop(fs::remove_file(aside)))
}

/// Fails if another program has just taken the name.
fn create(path: &Path, mode: u32) -> io::Result<File> {
    let file = user_files::open_output(
        path,
        OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL,
        Mode::RUSR | Mode::WUSR,
    )?;
    file.set_permissions(Permissions::from_mode(mode)).map(|()| file)
}

const PRIVATE_MODE: u32 = 0o600;

const NFS_ACL_ATTRIBUTE: &str = "system.nfs4_acl";
const NFS_ACL_BYTES_MAX: usize = 64 << 10;
