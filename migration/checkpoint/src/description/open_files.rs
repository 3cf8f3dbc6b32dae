//! The locks, owners and options of open files, and the attributes of deleted ones. These types are stored data too.

use std::collections::{BTreeSet, HashSet};
use std::os::unix::ffi::OsStrExt;

use itertools::Itertools;
use machine::pid::HomePid;
use serde::{Deserialize, Serialize};

use super::{Description, EpollEntry, Object, OpenFile, Process, SavedFile, SavedPath};

/// A lock that was taken through an open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Lock {
    pub(crate) kind: LockKind,
    pub(crate) is_exclusive: bool,
    pub(crate) start: u64,
    /// 0 stands for all that follows the start.
    pub(crate) length: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum LockKind {
    /// A lock of flock(2).
    Flock,
    /// A lock of `F_OFD_SETLK`.
    OpenFile,
    /// A POSIX lock of this process.
    Process(HomePid),
}

/// The signal that an open file sends, as for urgent data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileSignal {
    /// The `F_OWNER_*` kind, and the ID of a thread, process or group of the tree.
    pub(crate) receiver: Option<(u32, HomePid)>,
    /// 0 stands for the default.
    pub(crate) number: u64,
}

/// An option that differs from that of a new socket, as getsockopt(2) reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SocketOption {
    /// The level, unless it is `SOL_SOCKET`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) protocol: Option<i32>,
    pub(crate) number: i32,
    #[serde(with = "transport::wire::bytes")]
    pub(crate) value: Vec<u8>,
}

/// A watch of an inotify instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Watch {
    pub(crate) id: i32,
    /// An index of [`Description::files`].
    pub(crate) file: usize,
    pub(crate) mask: u32,
}

/// The attributes that the copy of a deleted file gets once it has its content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnlinkedAttributes {
    /// The permissions, with the set-ID bits if the file is the user's.
    pub(crate) mode: u32,
    pub(crate) group: u32,
    pub(crate) accessed: (i64, i64),
    pub(crate) modified: (i64, i64),
    /// The `F_SEAL_*` flags.
    pub(crate) seals: u32,
    /// Whether it was created with `O_TMPFILE`, so that the tree may yet give it a name.
    pub(crate) may_be_linked: bool,
    /// The names and values of its ACL and of its extended attributes in the namespace `user`.
    pub(crate) extended: Vec<(SavedPath, Vec<u8>)>,
}

impl OpenFile {
    pub(crate) fn new(flags: i32, object: Object) -> OpenFile {
        OpenFile { flags, object, locks: BTreeSet::new(), signal: None }
    }
}

impl Object {
    /// Returns whether a restore can make the object ready for a moment, which alone disables an epoll entry.
    pub(crate) fn can_be_made_ready(&self) -> bool {
        matches!(
            self,
            Object::Pipe(_)
                | Object::Socket { .. }
                | Object::Listener { .. }
                | Object::Tcp { .. }
                | Object::TcpListener(_)
                | Object::Terminal { .. }
                | Object::Event { .. }
                | Object::Timer { .. }
        )
    }
}

impl EpollEntry {
    /// Returns whether `EPOLLONESHOT` has disabled the entry. Any other one includes `EPOLLHUP`.
    fn has_fired(&self) -> bool {
        self.events & libc::EPOLLHUP.cast_unsigned() == 0
    }
}

impl SavedFile {
    pub(crate) fn memfd_name(&self) -> Option<&[u8]> {
        self.path.as_path().as_os_str().as_bytes().strip_prefix(b"/memfd:")
    }
}

impl Description {
    /// Iterates over the locks, each with the index of its file.
    pub(crate) fn locks(&self) -> impl Iterator<Item = (usize, &Lock)> {
        let files = self.open_files.iter().filter_map(|open| match open.object {
            Object::File { file, .. } => Some((file, &open.locks)),
            _ => None,
        });
        files.flat_map(|(file, locks)| locks.iter().map(move |lock| (file, lock)))
    }

    /// Iterates over the locked files that other programs can open. A lock can protect any other file, so none shows whether
    /// another program has had it.
    pub(crate) fn locked_files(&self) -> impl Iterator<Item = &SavedPath> {
        let files = self.locks().map(|(file, _)| &self.files[file]);
        files.filter(|file| file.is_needed()).map(|file| &file.path).sorted().dedup()
    }

    /// Iterates over the indices of the files that inotify watches.
    pub(crate) fn watched_files(&self) -> impl Iterator<Item = usize> {
        let watches = self.open_files.iter().flat_map(|open| match &open.object {
            Object::Inotify(watches) => watches.as_slice(),
            _ => &[],
        });
        watches.map(|watch| watch.file)
    }

    /// Returns the epoll entries that `EPOLLONESHOT` has disabled, each after the indices of its instance and its target
    /// among the open files.
    pub(crate) fn fired_epoll_entries(&self) -> Vec<(usize, usize, EpollEntry)> {
        let (mut fired, mut seen) = (Vec::new(), HashSet::new());
        for table in self.processes.iter().filter_map(Process::running).map(|process| &process.descriptors) {
            for instance in table.iter().map(|one| one.open_file).filter(|index| seen.insert(*index)) {
                let Object::Epoll(entries) = &self.open_files[instance].object else { continue };
                fired.extend(entries.iter().filter(|entry| entry.has_fired()).filter_map(|entry| {
                    let target = table.binary_search_by_key(&entry.fd, |one| one.number).ok()?;
                    Some((instance, table[target].open_file, *entry))
                }));
            }
        }
        fired
    }
}

/// The highest ID of a watch. The kernel numbers them in sequence, so a restore creates all earlier ones too.
pub(crate) const WATCH_ID_MAX: i32 = 10_000;

/// The extended attribute that holds a file's ACL.
pub(crate) const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
