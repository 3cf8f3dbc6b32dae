//! Keeps the record of one temporary directory up to date with the kernel's events.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use machine::shares::{QuotaClaim, Quotas};
use machine::sys::fanotify::directories::{DirectoryEvent, DirectoryHandle, DirectoryWatcher, Overflow};
use machine::user_files::PathFd;
use rustix::fs::{Dir, FileType, OFlags};

use super::entry::Entry;
use super::lineage::{Actor, Lineages};

#[derive(Debug)]
pub(super) struct Record {
    pub(super) watcher: Arc<DirectoryWatcher>,
    /// The directory is opened for each lookup, because a descriptor would keep it from being unmounted.
    path: PathBuf,
    /// Its device and inode.
    identity: (u64, u64),
    top: DirectoryHandle,
    /// The watched directories below it, with their relative paths.
    directories: HashMap<DirectoryHandle, (PathBuf, QuotaClaim)>,
    pub(super) entries: HashMap<OsString, Entry>,
    pub(super) lineages: Lineages,
    record_quotas: Quotas,
    directory_quotas: Quotas,
}

impl Record {
    /// Starts watching a directory. Its present entries are unknown until [`Record::scan`].
    pub(super) fn new(path: &Path) -> io::Result<Record> {
        let (watcher, opened) = (DirectoryWatcher::new()?, PathFd::open_trusted(path)?);
        Ok(Record {
            top: watch(&watcher, &opened)?.0,
            watcher: Arc::new(watcher),
            path: path.to_owned(),
            identity: identity(&opened),
            directories: HashMap::new(),
            entries: HashMap::new(),
            lineages: Lineages::new(),
            record_quotas: Quotas::new(RECORDS_MAX, RECORDS_MAX / 2),
            directory_quotas: Quotas::new(DIRECTORIES_MAX, DIRECTORIES_MAX / 2),
        })
    }

    /// Watches all that exists now, whose use until now is not known completely.
    pub(super) fn scan(&mut self) -> io::Result<()> {
        self.watcher.clear()?;
        self.directories.clear();
        let mut earlier = std::mem::take(&mut self.entries);
        let (_, listing) = watch(&self.watcher, &self.open("".as_ref())?)?;
        for (name, _) in names(listing).take(LISTED_NAMES_MAX) {
            self.entries.extend(earlier.remove_entry(&name));
            self.look_up_entry(&name);
            self.entries.get_mut(&name).into_iter().for_each(Entry::record_gap);
        }
        Ok(())
    }

    /// Applies the oldest events. Returns false if there were none.
    pub(super) fn apply_events(&mut self) -> io::Result<bool> {
        let events = self.watcher.read()?;
        // The processes come first, because they may be about to exit.
        let mut with_actor = |event: DirectoryEvent| {
            let is_use = event.is_added() || event.is_opened();
            (is_use.then(|| self.lineages.identify(event.pid)), event)
        };
        let events: Vec<_> = events.into_iter().map(|event| event.map(&mut with_actor)).collect();
        let has_events = !events.is_empty();
        for event in events {
            match event {
                Ok((actor, event)) => self.apply(&event, actor.as_ref()),
                Err(Overflow) => self.scan()?,
            }
        }
        Ok(has_events)
    }

    fn apply(&mut self, event: &DirectoryEvent, actor: Option<&Actor>) {
        let name = if event.directory == self.top {
            let Some(name) = &event.name else { return };
            self.apply_to_entry(event, name);
            name.clone()
        } else {
            let Some(name) = self.apply_below_entry(event) else { return };
            name
        };
        if let (Some(entry), Some(actor)) = (self.entries.get_mut(&name), actor) {
            entry.record_use(actor, &self.record_quotas);
        }
    }

    /// The kernel merges events, and the name may have changed again, so the directory decides what exists.
    fn apply_to_entry(&mut self, event: &DirectoryEvent, name: &OsStr) {
        let is_known = self.entries.contains_key(name);
        if event.is_added() || event.is_removed() && is_known {
            self.look_up_entry(name);
        }
    }

    /// Returns the name of the entry below which the event has happened.
    fn apply_below_entry(&mut self, event: &DirectoryEvent) -> Option<OsString> {
        let (path, _) = self.directories.get(&event.directory)?;
        let entry = path.iter().next()?.to_owned();
        match &event.name {
            Some(name) if event.is_added() && event.is_directory() => {
                self.watch_tree(&entry, path.join(name))
            }
            None if event.is_removed() => drop(self.directories.remove(&event.directory)),
            _ => {}
        }
        Some(entry)
    }

    /// Adds, replaces or removes the entry with this name.
    fn look_up_entry(&mut self, name: &OsStr) {
        let earlier = self.entries.remove(name);
        let Ok(file) = self.open(name.as_ref()) else { return };
        let Some(mut entry) = Entry::new(&file, &self.record_quotas) else { return };
        if let Some(earlier) = earlier {
            entry.succeed(earlier);
        }
        // Following a link causes no event, and a restore cannot open a FIFO to claim it.
        if !file.metadata().is_file() && !file.metadata().is_dir() {
            entry.set_unwatched();
        }
        self.entries.insert(name.to_owned(), entry);
        if file.metadata().is_dir() {
            self.watch_tree(name, name.into());
        }
    }

    /// Watches a directory at or below an entry, and the owner's directories in it.
    fn watch_tree(&mut self, entry: &OsStr, path: PathBuf) {
        let Some(owner) = self.entries.get(entry).map(|entry| entry.owner) else { return };
        match (self.try_watch_tree(owner, path), self.entries.get_mut(entry)) {
            (Ok(true), Some(entry)) => entry.record_gap(),
            (Err(_), Some(entry)) => entry.set_unwatched(),
            _ => {}
        }
    }

    /// Returns whether a directory was filled before it was watched.
    fn try_watch_tree(&mut self, owner: u32, path: PathBuf) -> io::Result<bool> {
        let (mut remaining, mut listed, mut watched, mut is_late) = (vec![path], 0, 0, false);
        while let Some(path) = remaining.pop() {
            let directory = match self.open(&path) {
                // If it has been renamed, another event follows.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened?,
            };
            if !directory.metadata().is_dir() || directory.metadata().uid() != owner {
                continue;
            }
            let claim = self.directory_quotas.claim(owner, 1).map_err(io::Error::other)?;
            // It is listed after the mark, so no new directory is missed.
            let (handle, listing) = watch(&self.watcher, &directory)?;
            let is_new = self.directories.insert(handle, (path.clone(), claim)).is_none();
            watched += 1;
            for (name, kind) in names(listing) {
                listed += 1;
                is_late |= is_new;
                if listed > LISTED_NAMES_MAX || watched + remaining.len() > TREE_DIRECTORIES_MAX {
                    return Err(io::ErrorKind::QuotaExceeded.into());
                }
                if matches!(kind, FileType::Directory | FileType::Unknown) {
                    remaining.push(path.join(name));
                }
            }
        }
        Ok(is_late)
    }

    /// Opens a path below the directory. It enters no other mount, whose server a user could stall.
    fn open(&self, relative: &Path) -> io::Result<PathFd> {
        let top = PathFd::open_trusted(&self.path)?;
        if identity(&top) != self.identity {
            return Err(io::Error::other("another file system has been mounted there"));
        }
        top.open_on_same_mount(&Path::new(".").join(relative))
    }
}

fn identity(directory: &PathFd) -> (u64, u64) {
    (directory.metadata().dev(), directory.metadata().ino())
}

/// Watches a directory, and opens it for a listing that leaves its age as cleaners see it.
fn watch(watcher: &DirectoryWatcher, directory: &PathFd) -> io::Result<(DirectoryHandle, Dir)> {
    let opened = directory.reopen(OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOATIME)?;
    Ok((watcher.watch(opened.as_fd())?, Dir::new(opened)?))
}

fn names(listing: Dir) -> impl Iterator<Item = (OsString, FileType)> {
    let entries = listing.map_while(Result::ok).filter(|entry| ![c".", c".."].contains(&entry.file_name()));
    entries.map(|entry| (OsStr::from_bytes(entry.file_name().to_bytes()).to_owned(), entry.file_type()))
}

/// Maximum number of entries and of their recorded users.
const RECORDS_MAX: u64 = 200_000;

/// Maximum number of watched directories, each of which keeps its inode in the kernel's memory.
const DIRECTORIES_MAX: u64 = 20_000;

/// Maximum number of directories and of all names in a tree that exists before it is watched.
const TREE_DIRECTORIES_MAX: usize = 1000;
const LISTED_NAMES_MAX: usize = 100_000;
