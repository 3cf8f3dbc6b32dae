//! Finds and opens the files below this node's ports directory. Users can change them at any moment, so every access
//! goes through [`machine::user_files`].

use std::collections::{BTreeMap, HashMap};
use std::fs::Metadata;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use machine::accounts::look_up_groups;
use machine::user_files::{Credentials, Entry, PathFd};
use rustix::fs::inotify::{self, WatchFlags};

use crate::names::PortName;
use crate::users::User;

/// An open handle to this node's ports directory.
pub(super) struct PortTree {
    node_dir: PathFd,
    /// Cached credentials of the owners of the symlinks followed so far, by uid and gid.
    symlink_owners: HashMap<(u32, u32), Credentials>,
}

/// The sockets, FIFOs and symlinks found in one user or service directory, at any depth.
#[derive(Default)]
pub(super) struct DirectoryWalk {
    pub(super) entries: BTreeMap<PortName, Metadata>,
    /// Whether the walk stopped early, because there are more than [`WALK_FILES_MAX`] files of any kind.
    pub(super) is_truncated: bool,
    file_count: usize,
}

impl PortTree {
    pub(super) fn open(node_dir: &Path) -> io::Result<PortTree> {
        Ok(PortTree { node_dir: PathFd::open_trusted(node_dir)?, symlink_owners: HashMap::new() })
    }

    /// Opens the socket or FIFO that a name refers to. A symlink is followed only to a socket that the link's owner can
    /// reach and owns; root's links may point to any socket, but not through another user's link. It waits
    /// for the file system that a link leads to.
    pub(super) fn open_port(&mut self, name: &PortName) -> Option<PathFd> {
        let entry = self.node_dir.open_beneath(name.path()).ok()?;
        let (kind, uid, gid) = (entry.metadata().file_type(), entry.metadata().uid(), entry.metadata().gid());
        if !kind.is_symlink() {
            return (kind.is_socket() || kind.is_fifo()).then_some(entry);
        }
        let credentials =
            || User { groups: look_up_groups(uid), ..User::new(uid, gid).with_local_groups() }.into();
        let owner = self.symlink_owners.entry((uid, gid)).or_insert_with(credentials);
        let socket = if uid == 0 {
            Entry::locate_as(owner, &self.node_dir.real_path().ok()?.join(name.path()))
                .ok()?
                .into_file()
                .ok()?
        } else {
            let directory = self.node_dir.open_beneath(Path::new(".").join(name.path()).parent()?).ok()?;
            directory.resolve_as(owner, &entry.link_target().ok()?).ok()?
        };
        let file = socket.metadata();
        (file.file_type().is_socket() && [0, file.uid()].contains(&uid)).then_some(socket)
    }

    /// Opens the port with this name. A symlink does not count as a port.
    pub(super) fn open_port_nofollow(&self, name: &PortName) -> Option<PathFd> {
        let entry = self.node_dir.open_beneath(name.path()).ok()?;
        let kind = entry.metadata().file_type();
        (kind.is_socket() || kind.is_fifo()).then_some(entry)
    }

    /// Returns the top-level names in this node's ports directory, which only root can create.
    pub(super) fn top_level_names(&self, watcher: Option<&OwnedFd>) -> Vec<PortName> {
        list_names(&self.node_dir, None, watcher).flatten().collect()
    }

    /// Returns the attributes of a file, without following links.
    pub(super) fn metadata(&self, name: &PortName) -> Option<Metadata> {
        self.node_dir.open_beneath(name.path()).ok().map(|file| file.metadata().clone())
    }

    /// Finds the sockets, FIFOs and symlinks at and below `name`, and adds the directories to the inotify instance
    /// `watcher`.
    pub(super) fn walk(&self, name: &PortName, watcher: Option<&OwnedFd>) -> DirectoryWalk {
        let mut walk = DirectoryWalk::default();
        self.walk_into(name.clone(), watcher, &mut walk);
        walk
    }

    fn walk_into(&self, name: PortName, watcher: Option<&OwnedFd>, walk: &mut DirectoryWalk) {
        let Ok(file) = self.node_dir.open_beneath(name.path()) else { return };
        if !file.metadata().is_dir() {
            return walk
                .entries
                .extend(may_be_port(file.metadata()).then(|| (name, file.metadata().clone())));
        }
        for child in list_names(&file, Some(&name), watcher) {
            walk.file_count += 1;
            walk.is_truncated = walk.file_count > WALK_FILES_MAX;
            match child {
                _ if walk.is_truncated => return,
                Some(child) => self.walk_into(child, watcher, walk),
                None => {}
            }
        }
    }
}

/// Returns whether a file is a socket, FIFO or symlink, any of which may be a port.
pub(super) fn may_be_port(file: &Metadata) -> bool {
    file.file_type().is_socket() || file.file_type().is_fifo() || file.is_symlink()
}

/// Lists a directory. Yields `None` for each file whose path is not a valid port name.
fn list_names<'a>(
    directory: &PathFd,
    parent: Option<&'a PortName>,
    watcher: Option<&OwnedFd>,
) -> impl Iterator<Item = Option<PortName>> + use<'a> {
    if let Some(watcher) = watcher {
        let changes = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::ATTRIB;
        // Without the watch, the next periodic scan finds the change.
        let _ = inotify::add_watch(watcher, directory.proc_fd_path(), changes);
    }
    directory.entries().into_iter().flatten().flatten().map(move |entry| {
        let path = parent.map_or(Path::new(""), PortName::path).join(entry.file_name());
        PortName::try_from(path.into_os_string().into_string().ok()?).ok()
    })
}

/// Maximum number of files of any kind that are read below one user or service directory.
pub(super) const WALK_FILES_MAX: usize = 2048;
