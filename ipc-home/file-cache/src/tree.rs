//! The promised part of the file system, and path resolution in it. The guest answers from this tree, and home keeps a
//! copy to know what it has promised.

use std::collections::HashMap;

use machine::pid::HomePid;

use crate::protocol::{Attributes, Context, DirectoryId, Entry, NAME_BYTES_MAX, Name, Update};

/// Directories by path, and the contexts of threads.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    root: Option<DirectoryId>,
    directories: HashMap<DirectoryId, Directory>,
    threads: HashMap<HomePid, Promised<Option<Context>>>,
}

#[derive(Debug)]
struct Directory {
    parent: Option<(DirectoryId, Name)>,
    /// Number of the update that added the directory.
    since: u64,
    /// Whether a name that is not in `entries` is missing.
    is_listed: bool,
    entries: HashMap<Name, Promised<Entry>>,
    attributes: Option<Promised<Box<Attributes>>>,
}

/// A value with the number of the update that set it.
#[derive(Debug)]
struct Promised<T> {
    value: T,
    since: u64,
}

/// The end of a path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Found<'a> {
    Directory(DirectoryId, Option<&'a Attributes>),
    File(DirectoryId, &'a [u8], Option<&'a Attributes>),
    Symlink(&'a [u8]),
    /// Resolution fails with this errno.
    Error(i32),
}

/// The reason why the tree cannot resolve a path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Gap<'a> {
    /// The root, the thread's context or its working directory is unknown.
    Context,
    /// This name in this directory is unknown.
    Entry(DirectoryId, &'a [u8]),
    /// A lookup at home would not help.
    Unusable,
}

impl Tree {
    pub(crate) fn has_root(&self) -> bool {
        self.root.is_some()
    }

    pub(crate) fn has_directory(&self, id: DirectoryId) -> bool {
        self.directories.contains_key(&id)
    }

    pub(crate) fn is_root(&self, id: DirectoryId) -> bool {
        self.root == Some(id)
    }

    /// Returns the parent of a directory and its name there.
    pub(crate) fn parent(&self, id: DirectoryId) -> Option<&(DirectoryId, Name)> {
        self.directories.get(&id)?.parent.as_ref()
    }

    pub(crate) fn has_attributes(&self, id: DirectoryId) -> bool {
        self.directories.get(&id).is_some_and(|directory| directory.attributes.is_some())
    }

    pub(crate) fn has_thread(&self, tid: HomePid) -> bool {
        self.threads.contains_key(&tid)
    }

    /// Returns what is promised about a name.
    pub(crate) fn entry(&self, id: DirectoryId, name: &[u8]) -> &Entry {
        self.directories.get(&id).map_or(&Entry::Unknown, |directory| directory.entry(name).0)
    }

    /// Returns the absolute path of a directory.
    pub(crate) fn path_of(&self, mut id: DirectoryId) -> Option<Vec<u8>> {
        let mut names: Vec<&[u8]> = Vec::new();
        while let Some((parent, name)) = &self.directories.get(&id)?.parent {
            names.push(name);
            id = *parent;
        }
        names.reverse();
        Some([b"/", &names.join(&b'/')[..]].concat())
    }

    /// Applies the update with this number. An update that refers to a withdrawn directory has no effect.
    pub(crate) fn apply(&mut self, update: Update, since: u64) {
        match update {
            Update::Reset | Update::Refuse => *self = Tree::default(),
            Update::AddDirectory { id, parent, listing } => self.add_directory(id, parent, listing, since),
            // Such an entry could form a cycle.
            Update::SetEntry(_, _, Entry::Directory(_)) => {}
            Update::SetEntry(id, name, entry) => self.set_entry(id, name, Promised { value: entry, since }),
            Update::SetAttributes(id, attributes) => {
                if let Some(directory) = self.directories.get_mut(&id) {
                    directory.attributes = attributes.map(|value| Promised { value, since });
                }
            }
            Update::SetThread(tid, value) => _ = self.threads.insert(tid, Promised { value, since }),
            Update::ForgetThread(tid) => _ = self.threads.remove(&tid),
            Update::ForgetThreads => self.threads.clear(),
            Update::ForgetSnapshot(..) => {}
        }
    }

    fn add_directory(
        &mut self,
        id: DirectoryId,
        parent: Option<(DirectoryId, Name)>,
        listing: Option<Vec<(Name, Entry)>>,
        since: u64,
    ) {
        match &parent {
            _ if self.has_directory(id) => return,
            None if self.root.is_none() => self.root = Some(id),
            Some((parent, name)) if self.has_directory(*parent) => {
                self.set_entry(*parent, name.clone(), Promised { value: Entry::Directory(id), since });
            }
            _ => return,
        }
        let is_listed = listing.is_some();
        let entries = listing.into_iter().flatten().map(|(name, entry)| {
            let value = if matches!(entry, Entry::Directory(_)) { Entry::Unknown } else { entry };
            (name, Promised { value, since })
        });
        let directory = Directory { parent, since, is_listed, entries: entries.collect(), attributes: None };
        self.directories.insert(id, directory);
    }

    fn set_entry(&mut self, id: DirectoryId, name: Name, entry: Promised<Entry>) {
        let Some(directory) = self.directories.get_mut(&id) else { return };
        let mut removed: Vec<_> = directory.entries.insert(name, entry).into_iter().collect();
        while let Some(entry) = removed.pop() {
            if let Entry::Directory(child) = entry.value
                && let Some(child) = self.directories.remove(&child)
            {
                removed.extend(child.entries.into_values());
            }
        }
    }

    /// Returns a thread's context, if it was promised by update `visible` or earlier.
    pub(crate) fn context(&self, tid: HomePid, visible: u64) -> Result<Context, Gap<'static>> {
        let context = self.threads.get(&tid).ok_or(Gap::Context)?;
        context.value.filter(|_| context.since <= visible).ok_or(Gap::Unusable)
    }

    /// Resolves a path of a thread with this working directory as the kernel would, using the updates up to `visible`.
    pub(crate) fn resolve<'a>(
        &'a self,
        cwd: Option<DirectoryId>,
        path: &'a [u8],
        follows: bool,
        visible: u64,
    ) -> Result<Found<'a>, Gap<'a>> {
        let mut pending = Vec::new();
        let mut id = self.start_path(cwd, path, &mut pending)?;
        let mut links = 0;
        loop {
            let directory = self.directories.get(&id).ok_or(Gap::Context)?;
            let Some(name) = pending.pop() else {
                let attributes = directory.attributes.as_ref();
                if attributes.is_some_and(|attributes| attributes.since > visible) {
                    return Err(Gap::Unusable);
                }
                return Ok(Found::Directory(id, attributes.map(|attributes| &*attributes.value)));
            };
            match name {
                b"." => continue,
                b".." => {
                    id = directory.parent.as_ref().map_or(id, |(parent, _)| *parent);
                    continue;
                }
                _ if name.len() > NAME_BYTES_MAX => return Err(Gap::Unusable),
                _ => {}
            }
            match directory.entry(name) {
                (Entry::Unknown, _) => return Err(Gap::Entry(id, name)),
                (_, since) if since > visible => return Err(Gap::Unusable),
                (Entry::Opaque, _) => return Err(Gap::Unusable),
                (Entry::Missing, _) => return Ok(Found::Error(libc::ENOENT)),
                (Entry::File(_), _) if !pending.is_empty() => return Ok(Found::Error(libc::ENOTDIR)),
                (Entry::File(attributes), _) => return Ok(Found::File(id, name, attributes.as_deref())),
                (Entry::Directory(child), _) => id = *child,
                (Entry::Symlink(target), _) if pending.is_empty() && !follows => {
                    return Ok(Found::Symlink(target));
                }
                (Entry::Symlink(_), _) if links == FOLLOWED_LINKS_MAX => return Err(Gap::Unusable),
                (Entry::Symlink(target), _) => {
                    links += 1;
                    id = self.start_path(Some(id), target, &mut pending)?;
                }
            }
        }
    }

    /// Pushes the components of a path, the first one last, and returns the directory in which it starts.
    fn start_path<'a>(
        &self,
        current: Option<DirectoryId>,
        path: &'a [u8],
        pending: &mut Vec<&'a [u8]>,
    ) -> Result<DirectoryId, Gap<'a>> {
        // A final slash requires a directory, as a final `.` does. They differ only without permission to search.
        if path.ends_with(b"/") {
            pending.push(b".");
        }
        pending.extend(path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty()));
        match path.first() {
            Some(b'/') => self.root.ok_or(Gap::Context),
            Some(_) => current.ok_or(Gap::Unusable),
            None => Err(Gap::Unusable),
        }
    }
}

impl Directory {
    /// Returns an entry, and the number of the update that set it.
    fn entry(&self, name: &[u8]) -> (&Entry, u64) {
        match self.entries.get(name) {
            Some(entry) => (&entry.value, entry.since),
            None if self.is_listed => (&Entry::Missing, self.since),
            None => (&Entry::Unknown, self.since),
        }
    }
}

/// Maximum number of symbolic links in one resolution. It is below the kernel's 40, so that only home reports ELOOP.
const FOLLOWED_LINKS_MAX: u32 = 16;
