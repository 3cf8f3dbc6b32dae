//! Gives one output its saved content, and keeps its later content under another name.
//!
//! A truncation destroys what another program has just written, so it needs an [`Exclusion`] that all writers respect. Without
//! one, the file is renamed, and a copy takes its place. A write that nothing has shown then lands in the renamed file.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use machine::accounts::user_name;
use machine::user_files::PathFd;
use rustix::fs::OFlags;
use tempfile::TempPath;

use super::draft::{self, PRIVATE_MODE};
use super::exclusion::{Exclusion, Version};
use super::{OpenGuard, RestoreError};
use crate::content::{self, ContentIndex, Store};
use crate::description::{AreaOwner, Description, Fingerprint, SavedFile};
use crate::file::CheckpointFile;
use crate::restore::locks;

/// An output that differs from the saved one.
#[derive(Clone, Copy)]
pub(super) struct Output<'a> {
    pub(super) index: usize,
    pub(super) saved: &'a SavedFile,
    pub(super) fingerprint: Fingerprint,
    /// Whether only the bytes at its end are new.
    pub(super) has_grown: bool,
}

/// An output whose copy has been made, and which is still unchanged.
pub(super) struct Plan<'a> {
    output: Output<'a>,
    /// The version of the file at its path before the copy, if there was a file.
    seen: Option<Version>,
    /// The name for its later content.
    aside: PathBuf,
    method: Method,
}

enum Method {
    /// The copy has the later content, unless that need not be kept.
    Cut { copy: Option<TempPath>, is_database: bool },
    /// The copy has the saved content.
    Replace(TempPath),
}

impl<'a> Output<'a> {
    /// Makes the copy. Fails if another program uses the output. With `keeps_rest`, `aside` will have its later content.
    pub(super) fn plan(
        self,
        checkpoint: &CheckpointFile,
        (aside, keeps_rest): (PathBuf, bool),
        guard: &OpenGuard,
    ) -> io::Result<Plan<'a>> {
        let (tree, path) = (&checkpoint.description, self.path());
        let seen = Version::at(path);
        let Some(found) = self.locate(tree)? else {
            let mode = tree.owners.get(&self.saved.path).map_or(PRIVATE_MODE, |owner| owner.mode & 0o777);
            let fill = |file: &File| self.rewrite(checkpoint, file, &|| {}).and_then(|()| self.finish(file));
            return Ok(Plan {
                output: self,
                seen,
                method: Method::Replace(draft::create(&aside, mode, fill)?),
                aside,
            });
        };
        let is_complete = Exclusion::take(&found, guard)?.is_complete;
        if !is_complete && found.metadata().nlink() > 1 {
            let why =
                "it has other hard links, whose writers cannot be seen here; remove those until the job runs";
            return Err(io::Error::other(why));
        }
        // SQLite refuses to write to a database that has another inode. It locks for each write, and the user has been asked to
        // close the idle connections, whose caches would outlast the cut.
        let is_database = locks::database_of(path).is_some();
        let method = if is_complete || is_database {
            let offset = if self.has_grown { self.fingerprint.size } else { 0 };
            let copy = keeps_rest.then(|| draft::of_later_content(&found, offset, &aside)).transpose();
            let explain = |error| {
                io::Error::other(format!("cannot keep its later content in {}: {error}", aside.display()))
            };
            Method::Cut { copy: copy.map_err(explain)?, is_database }
        } else {
            let copy = draft::create(&aside, PRIVATE_MODE, |file| self.fill_copy(checkpoint, &found, file));
            Method::Replace(copy.map_err(|error| self.cannot_replace(&error))?)
        };
        Ok(Plan { output: self, seen, aside, method })
    }

    pub(super) fn path(&self) -> &'a Path {
        self.saved.path.as_path()
    }

    /// Returns the file at the output's path, unless that is missing, or is a link to a file that must keep its content.
    fn locate(&self, tree: &Description) -> io::Result<Option<PathFd>> {
        let path = self.path();
        let is_only_output = |found: Metadata| {
            found.is_file() && (found.nlink() == 1 || tree.inodes.get(self.index) == Some(&found.ino()))
        };
        let pin = || tree.pin(path, true).map_err(|state| io::Error::other(state.describe(path)));
        (self.has_grown || path.symlink_metadata().is_ok_and(is_only_output)).then(pin).transpose()
    }

    /// Gives `copy` the attributes of `found`, and the saved content.
    fn fill_copy(&self, checkpoint: &CheckpointFile, found: &PathFd, copy: &File) -> io::Result<()> {
        let (original, metadata) = (found.reopen(OFlags::RDONLY | OFlags::NONBLOCK)?, found.metadata());
        let pinned = draft::copy_attributes(&original, self.path(), copy)?;
        if checkpoint.description.ownership_change(self.path(), &pinned, true).is_some() {
            let (owner, group, mode) = (user_name(metadata.uid()), metadata.gid(), metadata.mode() & 0o7777);
            return Err(io::Error::other(format!(
                "it needs the owner {owner}, the group {group} and the mode {mode:o}"
            )));
        }
        if self.has_grown {
            draft::copy_part(&original, 0..self.fingerprint.size, copy)?;
        } else {
            self.rewrite(checkpoint, copy, &|| {})?;
        }
        self.finish(copy)
    }

    fn cannot_replace(&self, error: &io::Error) -> io::Error {
        let size = self.fingerprint.size;
        let by_hand =
            if self.has_grown { format!(" truncate it to {size} bytes yourself,") } else { String::new() };
        io::Error::other(format!(
            "its writers cannot all be seen here, so a copy must replace it, but none can be made beside it: {error}; put that right,{by_hand} or requeue the job"
        ))
    }

    /// Writes the saved content, except its holes.
    fn rewrite(&self, checkpoint: &CheckpointFile, file: &File, on_progress: &dyn Fn()) -> io::Result<()> {
        file.set_len(self.fingerprint.size)?;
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

impl<'a> Plan<'a> {
    pub(super) fn path(&self) -> &'a Path {
        self.output.path()
    }

    /// Fails if another program has changed or opened the output since the plan was made. A missing output has no exclusion.
    pub(super) fn exclude_others<'g>(
        &self,
        tree: &Description,
        guard: &'g OpenGuard,
    ) -> io::Result<Option<Exclusion<'g>>> {
        let found = self.output.locate(tree)?;
        let now =
            found.as_ref().map_or_else(|| Version::at(self.path()), |found| Some(found.metadata().into()));
        if now != self.seen {
            return Err(io::Error::other("another program has just changed it"));
        }
        let exclusion = found.map(|found| Exclusion::take(&found, guard)).transpose()?;
        let is_complete = exclusion.as_ref().is_some_and(|exclusion| exclusion.is_complete);
        if matches!(self.method, Method::Cut { is_database: false, .. }) && !is_complete {
            return Err(io::Error::other("another program has just opened it"));
        }
        Ok(exclusion)
    }

    /// Gives the output its saved content.
    pub(super) fn carry_out(self, checkpoint: &CheckpointFile, guard: &OpenGuard) -> io::Result<()> {
        let exclusion = self.exclude_others(&checkpoint.description, guard)?;
        let Plan { output, seen, aside, method } = self;
        match method {
            Method::Cut { copy, .. } => {
                let exclusion = exclusion.ok_or(io::ErrorKind::NotFound)?;
                copy.map(|copy| copy.persist_noclobber(&aside)).transpose()?;
                if output.has_grown {
                    exclusion.file.set_len(output.fingerprint.size)?;
                } else {
                    // A database stays recognisable, in case this is interrupted.
                    let has_magic = locks::database_of(output.path()) == Some(output.path());
                    exclusion.file.set_len(if has_magic { locks::SQLITE_MAGIC.len() as u64 } else { 0 })?;
                    output.rewrite(checkpoint, &exclusion.file, &|| exclusion.renew())?;
                }
                output.finish(&exclusion.release())
            }
            Method::Replace(copy) => {
                // SMB cannot rename a file that is open.
                drop(exclusion);
                replace(output.path(), copy, seen.map(|_| aside.as_path()))
            }
        }
    }
}

/// Renames what is at `path` to `aside`, if that is given, and puts `copy` there. NFS cannot exchange names, and a plain rename
/// would destroy a file that another program has just created.
fn replace(path: &Path, copy: TempPath, aside: Option<&Path>) -> io::Result<()> {
    aside.iter().try_for_each(|aside| fs::rename(path, aside))?;
    copy.persist_noclobber(path).map_err(|failure| {
        if failure.error.kind() == io::ErrorKind::AlreadyExists {
            return io::Error::other("another program has just created it anew");
        }
        drop(aside.map(|aside| fs::rename(aside, path)));
        failure.error
    })
}
