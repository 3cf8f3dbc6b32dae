//! Creates and removes saved files, directories, links and FIFOs, each in a directory that is checked and held open.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Component, Path};

use machine::user_files::{Entry, PathFd};
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, Timespec, Timestamps, UTIME_NOW, XattrFlags, mknodat, setxattr, utimensat,
};

use super::Obstacle;
use crate::description::{SavedPath, TemporaryEntry, TemporaryItem};
use crate::ownership::{self, is_own};
use crate::restore::journal_file::JOURNAL_PREFIX;

/// Looks up a temporary file. Fails if it or its directory is another user's.
pub(super) fn find(path: &Path) -> io::Result<Entry> {
    let (parent, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidData)?;
    let place = Entry::in_directory(PathFd::locate(parent)?, name)?;
    let directory = place.directory().metadata();
    let is_trusted = (is_own(directory) || directory.uid() == 0)
        && place.file().is_none_or(|file| is_own(file.metadata()));
    if is_trusted { Ok(place) } else { Err(Obstacle::Foreign.into()) }
}

pub(super) fn remove(place: &Entry) -> io::Result<()> {
    let is_directory = place.file().is_some_and(|file| file.metadata().is_dir());
    if is_directory { fs::remove_dir(place.proc_fd_path()) } else { fs::remove_file(place.proc_fd_path()) }
}

fn link(file: &PathFd, path: &Path) -> io::Result<()> {
    Ok(rustix::fs::linkat(CWD, file.proc_fd_path(), CWD, path, AtFlags::SYMLINK_FOLLOW)?)
}

impl TemporaryEntry {
    /// Creates those of the items that are missing, and adds each to `new_items`.
    pub(super) fn create_missing<'a>(
        &self,
        items: &[&'a TemporaryItem],
        new_items: &mut Vec<(SavedPath, &'a TemporaryItem)>,
    ) -> io::Result<()> {
        for item in items.iter().filter(|item| item.has_plain_path()) {
            let path = self.path_of(&item.path);
            match item.create(path.as_path(), self) {
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound) =>
                {
                    if fs::symlink_metadata(path.as_path()).is_ok_and(|found| !is_own(&found)) {
                        return Err(Obstacle::Foreign.into());
                    }
                    continue;
                }
                created => created?,
            }
            new_items.push((path.clone(), item));
            if !item.is_regular_file() {
                item.finish(path.as_path())?;
            }
        }
        Ok(())
    }
}

impl TemporaryItem {
    pub(super) fn has_size(&self, bytes: u64) -> bool {
        self.original.is_some() || self.content.len() as u64 == bytes
    }

    fn is_regular_file(&self) -> bool {
        FileType::from_raw_mode(self.mode).is_file()
    }

    fn has_plain_path(&self) -> bool {
        self.path.as_path().components().all(|part| matches!(part, Component::Normal(_)))
    }

    /// Creates the item atomically. Unless it is a regular file, it must then be [finished](TemporaryItem::finish).
    fn create(&self, name: &Path, entry: &TemporaryEntry) -> io::Result<()> {
        let place = find(name)?;
        let path = place.proc_fd_path();
        match FileType::from_raw_mode(self.mode) {
            _ if let Some(found) = place.file() => {
                self.narrow_directory(found)?;
                Err(io::ErrorKind::AlreadyExists.into())
            }
            FileType::Directory => DirBuilder::new().mode(0o700).create(path),
            FileType::Symlink => symlink(std::ffi::OsStr::from_bytes(&self.content), path),
            FileType::Fifo => Ok(mknodat(CWD, path, FileType::Fifo, Mode::RUSR, 0)?),
            _ if let Some(original) = self.find_original(entry)? => link(&original, &path),
            _ if let Some(twin) = self.find_twin() => link(&twin, &path),
            _ => {
                let directory = place.directory().proc_fd_path();
                // The errors of a temporary file would name the path through the descriptor.
                let mut file = tempfile::Builder::new()
                    .prefix(JOURNAL_PREFIX)
                    .tempfile_in(directory)
                    .map_err(|error| error.kind())?;
                let original =
                    self.original.as_ref().and_then(|path| entry.items.iter().find(|it| it.path == *path));
                file.as_file_mut().write_all(&original.unwrap_or(self).content)?;
                // After an interruption, the next try leaves what exists as it is.
                self.finish(&name.with_file_name(file.path().file_name().unwrap_or_default()))?;
                Ok(file.persist_noclobber(path).map(drop)?)
            }
        }
    }

    /// Returns the file of which this item is a hard link, unless that name stays deleted.
    fn find_original(&self, entry: &TemporaryEntry) -> io::Result<Option<PathFd>> {
        let Some(original) = &self.original else { return Ok(None) };
        match find(entry.path_of(original).as_path()).and_then(Entry::into_file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// Returns the file under its name in another entry, if that has been restored with this content.
    fn find_twin(&self) -> Option<PathFd> {
        let twin = find(self.twin.as_ref()?.as_path()).ok()?.into_file().ok()?;
        let is_candidate = twin.metadata().is_file() && self.has_size(twin.metadata().len());
        (is_candidate && fs::read(twin.proc_fd_path()).ok()? == self.content).then_some(twin)
    }

    /// Keeps a directory that the user has created again from showing the saved files to more users than before.
    fn narrow_directory(&self, found: &PathFd) -> io::Result<()> {
        let mode = found.metadata().mode() & 0o7777;
        let narrower = mode & (self.mode | 0o7700);
        if self.is_directory() && found.metadata().is_dir() && narrower != mode {
            fs::set_permissions(found.proc_fd_path(), Permissions::from_mode(narrower))?;
        }
        Ok(())
    }

    /// Gives a new item its attributes. A directory stays writable.
    fn finish(&self, path: &Path) -> io::Result<()> {
        self.restore_extended_attributes(path)?;
        self.restore_attributes(path, if self.is_directory() { 0o700 } else { 0 })
    }

    /// Must be called while the new item is still writable.
    fn restore_extended_attributes(&self, path: &Path) -> io::Result<()> {
        for (name, value) in &self.attributes {
            let file = find(path)?.into_file()?;
            match setxattr(file.proc_fd_path(), name.as_path(), value, XattrFlags::empty()) {
                // The program's own calls fail in the same way on this file system.
                Err(rustix::io::Errno::OPNOTSUPP) => {}
                set => set?,
            }
        }
        Ok(())
    }

    pub(super) fn restore_attributes(&self, path: &Path, added_mode: u32) -> io::Result<()> {
        let file = find(path)?.into_file()?;
        if !file.metadata().is_symlink() {
            ownership::set_group_and_mode(&file, self.group, self.mode & 0o7777 | added_mode)?;
        }
        let time = Timespec { tv_sec: self.modified.0, tv_nsec: self.modified.1 };
        // An old access time would invite cleaners.
        let times =
            Timestamps { last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_NOW }, last_modification: time };
        Ok(utimensat(CWD, file.proc_fd_path(), &times, AtFlags::empty())?)
    }
}
