//! Watches a temporary directory and the directories below it.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use machine::shares::{QuotaClaim, Quotas};
use machine::sys::fanotify::directories::{DirectoryHandle, DirectoryWatcher, Interest};
use machine::user_files::PathFd;
use rustix::fs::{Dir, FileType, OFlags};

#[derive(Debug)]
pub(super) struct Directories {
    pub(super) watchers: Arc<Watchers>,
    /// The directory is opened for each lookup, because a descriptor would keep it from being unmounted.
    path: PathBuf,
    /// Its device and inode.
    identity: (u64, u64),
    top: DirectoryHandle,
    /// The watched directories below it, with their relative paths and owners.
    below: HashMap<DirectoryHandle, (PathBuf, u32, QuotaClaim)>,
    quotas: Quotas,
    /// The names that have been listed in each user's directories. One rename can cost a whole tree, and the events of all
    /// users wait meanwhile.
    listed: HashMap<u32, usize>,
    listed_since: Instant,
}

/// The groups that watch the directories. Every write causes a modification, so those are left to merge in a queue of their own.
#[derive(Debug)]
pub(super) struct Watchers {
    names: DirectoryWatcher,
    modifications: DirectoryWatcher,
}

/// How completely a tree is watched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    SinceCreation,
    /// A directory was filled before it was watched.
    FromNowOn,
    /// One of its files has also been read by then.
    AfterRead,
}

impl Directories {
    pub(super) fn new(path: &Path) -> io::Result<Directories> {
        let (watchers, opened) = (Watchers::new()?, PathFd::open_trusted(path)?);
        Ok(Directories {
            top: watchers.watch(&opened)?.0,
            watchers: Arc::new(watchers),
            path: path.to_owned(),
            identity: identity(&opened),
            below: HashMap::new(),
            quotas: Quotas::new(DIRECTORIES_MAX, DIRECTORIES_MAX / 2),
            listed: HashMap::new(),
            listed_since: Instant::now(),
        })
    }

    /// Watches only the top directory again, and returns the names in it.
    pub(super) fn reset(&mut self) -> io::Result<Vec<OsString>> {
        self.watchers.clear()?;
        self.below.clear();
        self.list_top()
    }

    pub(super) fn list_top(&self) -> io::Result<Vec<OsString>> {
        let (_, listing) = self.watchers.watch(&self.open("".as_ref())?)?;
        Ok(names(listing).map(|(name, _)| name).take(LISTED_NAMES_MAX).collect())
    }

    /// Returns the relative path of a watched directory, which is empty for the top one.
    pub(super) fn path_of(&self, directory: &DirectoryHandle) -> Option<&Path> {
        if *directory == self.top { Some("".as_ref()) } else { Some(&self.below.get(directory)?.0) }
    }

    pub(super) fn remove_deleted(&mut self, directory: &DirectoryHandle) {
        self.below.remove(directory);
    }

    /// Forgets a user's directories that have been deleted without an event.
    pub(super) fn remove_missing(&mut self, uid: u32) {
        let mut below = std::mem::take(&mut self.below);
        below.retain(|_, (path, owner, _)| *owner != uid || self.open(path).is_ok());
        self.below = below;
    }

    /// Watches the directories at and below a relative path. Fails if that exceeds a limit. Only if the tree `is_recent` does it
    /// look for files that have been read.
    pub(super) fn watch_tree(&mut self, path: PathBuf, is_recent: bool) -> io::Result<Coverage> {
        if self.listed_since.elapsed() > LISTING_PERIOD {
            (self.listed, self.listed_since) = (HashMap::new(), Instant::now());
        }
        let (mut remaining, mut found, mut coverage) = (vec![path], 1, Coverage::SinceCreation);
        while let Some(path) = remaining.pop() {
            let directory = match self.open(&path) {
                // If it has been renamed, another event follows.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Ok(file) if !file.metadata().is_dir() => continue,
                opened => opened?,
            };
            let owner = directory.metadata().uid();
            let claim = self.quotas.claim(owner, 1).map_err(io::Error::other)?;
            // It is listed after the mark, so no new directory is missed.
            let (handle, listing) = self.watchers.watch(&directory)?;
            let is_new = self.below.insert(handle, (path.clone(), owner, claim)).is_none();
            let listed = self.listed.entry(owner).or_default();
            for (name, kind) in names(listing) {
                if is_new && coverage != Coverage::AfterRead {
                    let is_read =
                        is_recent && kind != FileType::Directory && has_been_read(&directory, &name);
                    coverage = if is_read { Coverage::AfterRead } else { Coverage::FromNowOn };
                }
                if *listed >= LISTED_NAMES_MAX || found > TREE_DIRECTORIES_MAX {
                    return Err(io::ErrorKind::QuotaExceeded.into());
                }
                *listed += 1;
                if matches!(kind, FileType::Directory | FileType::Unknown) {
                    (found, *listed) = (found + 1, *listed + DIRECTORY_COST_NAMES);
                    remaining.push(path.join(name));
                }
            }
        }
        Ok(coverage)
    }

    /// Opens a path below the directory. It enters no other mount, whose server a user could stall.
    pub(super) fn open(&self, relative: &Path) -> io::Result<PathFd> {
        let top = PathFd::open_trusted(&self.path)?;
        if identity(&top) != self.identity {
            return Err(io::Error::other("another file system has been mounted there"));
        }
        top.open_on_same_mount(&Path::new(".").join(relative))
    }
}

impl Watchers {
    fn new() -> io::Result<Watchers> {
        Ok(Watchers {
            names: DirectoryWatcher::new(Interest::Names)?,
            modifications: DirectoryWatcher::new(Interest::Modifications)?,
        })
    }

    pub(super) fn of(&self, kind: Interest) -> &DirectoryWatcher {
        match kind {
            Interest::Names => &self.names,
            Interest::Modifications => &self.modifications,
        }
    }

    /// Watches a directory, and opens it for a listing that leaves its age as cleaners see it.
    fn watch(&self, directory: &PathFd) -> io::Result<(DirectoryHandle, Dir)> {
        let opened = directory.reopen(OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOATIME)?;
        self.modifications.watch(opened.as_fd())?;
        Ok((self.names.watch(opened.as_fd())?, Dir::new(opened)?))
    }

    fn clear(&self) -> io::Result<()> {
        Ok(self.names.clear().and(self.modifications.clear())?)
    }
}

fn identity(directory: &PathFd) -> (u64, u64) {
    (directory.metadata().dev(), directory.metadata().ino())
}

fn has_been_read(directory: &PathFd, name: &OsStr) -> bool {
    let file = directory.open_on_same_mount(name.as_ref());
    file.is_ok_and(|file| file.metadata().is_file() && checkpoint::save::is_read_since(file.metadata(), 0))
}

fn names(listing: Dir) -> impl Iterator<Item = (OsString, FileType)> {
    let entries = listing.map_while(Result::ok).filter(|entry| ![c".", c".."].contains(&entry.file_name()));
    entries.map(|entry| (OsStr::from_bytes(entry.file_name().to_bytes()).to_owned(), entry.file_type()))
}

/// Maximum number of watched directories, each of which keeps its inode in the kernel's memory.
const DIRECTORIES_MAX: u64 = 20_000;

/// Maximum number of directories in a tree that exists before it is watched.
const TREE_DIRECTORIES_MAX: usize = 1000;

/// Maximum number of names that are listed for one user in a period.
const LISTED_NAMES_MAX: usize = 100_000;
const LISTING_PERIOD: Duration = Duration::from_secs(10);

/// Watching a directory takes about as long as listing this many names.
const DIRECTORY_COST_NAMES: usize = 20;
