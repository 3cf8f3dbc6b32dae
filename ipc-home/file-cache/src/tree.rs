//! The promised part of the file system, and path resolution in it. The guest answers from this tree, and home keeps a
//! copy to know what it has promised.

use foldhash::HashMap;
use machine::pid::HomePid;

use crate::protocol::{
    Attributes, Context, DirectoryId, Entry, FileId, HeldFile, InodeId, NAME_BYTES_MAX, Name, Update,
};

/// Directories by path, and the contexts of threads.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    root: Option<DirectoryId>,
    directories: HashMap<DirectoryId, Directory>,
    /// One of the directories with each identity.
    by_inode: HashMap<InodeId, DirectoryId>,
    threads: HashMap<HomePid, Promised<Option<Context>>>,
    /// The size of each held file in the tree.
    held: HashMap<FileId, usize>,
    held_bytes: usize,
}

#[derive(Debug)]
struct Directory {
    parent: Option<(DirectoryId, Name)>,
    inode: Option<InodeId>,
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

    pub(crate) fn directory_with(&self, inode: InodeId) -> Option<DirectoryId> {
        self.by_inode.get(&inode).copied()
    }

    pub(crate) fn inode_of(&self, id: DirectoryId) -> Option<InodeId> {
        self.directories.get(&id)?.inode
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    pub(crate) fn entry_count(&self, id: DirectoryId) -> usize {
        self.directories.get(&id).map_or(0, |directory| directory.entries.len())
    }

    /// Returns the names in a directory that may be regular files.
    pub(crate) fn file_names(&self, id: DirectoryId) -> impl Iterator<Item = &Name> {
        let entries = self.directories.get(&id).into_iter().flat_map(|directory| &directory.entries);
        entries.filter(|(_, entry)| matches!(entry.value, Entry::File(_))).map(|(name, _)| name)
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

    /// Applies the update with this number, and returns the held files that it has withdrawn or could not add. An update
    /// that refers to a withdrawn directory has no effect.
    pub(crate) fn apply(&mut self, update: Update, since: u64) -> Vec<FileId> {
        if let Some(HeldFile { id, content, .. }) = update.held_file() {
            self.held_bytes += content.len();
            self.held_bytes -= self.held.insert(*id, content.len()).unwrap_or(0);
        }
        let mut removed = Vec::new();
        match update {
            Update::Reset | Update::Refuse => return std::mem::take(self).held.into_keys().collect(),
            Update::AddDirectory { id, inode, parent, listing } => {
                let is_listed = listing.is_some();
                let entries = listing.into_iter().flatten().map(|(name, entry)| {
                    let value = if entry == Entry::File(None) { entry } else { Entry::Unknown };
                    (name, Promised { value, since })
                });
                let entries = entries.collect();
                let directory = Directory { parent, inode, since, is_listed, entries, attributes: None };
                removed.extend(self.add_directory(id, directory));
            }
            // Such an entry could form a cycle.
            Update::SetEntry(_, _, Entry::Directory(_)) => {}
            Update::SetEntry(id, name, value) => {
                removed.extend(self.set_entry(id, name, Promised { value, since }))
            }
            Update::SetAttributes(id, attributes) => {
                let mut attributes = attributes.map(|value| Promised { value, since });
                if let Some(directory) = self.directories.get_mut(&id) {
                    std::mem::swap(&mut directory.attributes, &mut attributes);
                }
                removed.push(Entry::File(attributes.map(|attributes| attributes.value)));
            }
            Update::SetThread(tid, value) => _ = self.threads.insert(tid, Promised { value, since }),
            Update::ForgetThread(tid) => _ = self.threads.remove(&tid),
            Update::ForgetThreads => self.threads.clear(),
            Update::ForgetSnapshot(..) => {}
        }
        self.drop_entries(removed)
    }

    /// Adds a directory, and returns the entry that it replaces.
    fn add_directory(&mut self, id: DirectoryId, directory: Directory) -> Option<Entry> {
        let replaced = match &directory.parent {
            _ if self.has_directory(id) => return None,
            None if self.root.is_none() => {
                self.root = Some(id);
                None
            }
            Some((parent, name)) if self.has_directory(*parent) => {
                let entry = Promised { value: Entry::Directory(id), since: directory.since };
                self.set_entry(*parent, name.clone(), entry)
            }
            _ => return None,
        };
        self.by_inode.extend(directory.inode.map(|inode| (inode, id)));
        self.directories.insert(id, directory);
        replaced
    }

    /// Returns the entry that was replaced, or the new one if its directory is unknown.
    fn set_entry(&mut self, id: DirectoryId, name: Name, entry: Promised<Entry>) -> Option<Entry> {
        let Some(directory) = self.directories.get_mut(&id) else { return Some(entry.value) };
        Some(directory.entries.insert(name, entry)?.value)
    }

    /// Forgets everything below entries that have been removed, and returns the held files among it.
    fn drop_entries(&mut self, mut removed: Vec<Entry>) -> Vec<FileId> {
        let mut files = Vec::new();
        while let Some(entry) = removed.pop() {
            match entry {
                Entry::File(Some(attributes)) => files.extend(attributes.held.map(|held| held.id)),
                Entry::Directory(id) if let Some(directory) = self.directories.remove(&id) => {
                    if let Some(inode) =
                        directory.inode.filter(|inode| self.directory_with(*inode) == Some(id))
                    {
                        self.by_inode.remove(&inode);
                    }
                    removed.push(Entry::File(directory.attributes.map(|attributes| attributes.value)));
                    removed.extend(directory.entries.into_values().map(|entry| entry.value));
                }
                _ => {}
            }
        }
        self.held_bytes -= files.iter().filter_map(|id| self.held.remove(id)).sum::<usize>();
        files
    }

    /// Returns a thread's context, if it was promised by update `visible` or earlier.
    pub(crate) fn context(&self, tid: HomePid, visible: u64) -> Result<Context, Gap<'static>> {
        let context = self.threads.get(&tid).ok_or(Gap::Context)?;
        context.value.filter(|_| context.since <= visible).ok_or(Gap::Unusable)
    }

    /// Resolves a path as the kernel would, using the updates up to `visible`. A relative path begins at `start`.
    pub(crate) fn resolve<'a>(
        &'a self,
        start: Option<DirectoryId>,
        path: &'a [u8],
        follows: bool,
        visible: u64,
    ) -> Result<Found<'a>, Gap<'a>> {
        let mut pending = Vec::new();
        let mut id = self.start_path(start, path, &mut pending)?;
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
