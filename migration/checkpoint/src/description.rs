//! All that a checkpoint holds besides the content of memory.
//!
//! These types are stored data, and so are those of [`ProcessImage`]. Fields are stored by name: never rename one, and
//! give a new one a default.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use machine::pid::HomePid;
use machine::time_namespace::Clocks;
use migration::cpu::CpuFeatures;
use migration::travel::image::ProcessImage;
use migration::vdso;
use serde::{Deserialize, Serialize};

use crate::listing::Listing;
use crate::system_v::IpcObject;

mod check;
mod network;
mod open_files;
mod origin;
mod tuning;

pub use check::InvalidDescription;
pub(crate) use check::TIMER_ID_MAX;
pub(crate) use network::{TcpConnection, TcpEnd, TcpListener, Terminal};
pub(crate) use open_files::{
    ACL_ATTRIBUTE, FileSignal, Lock, LockKind, SocketOption, UnlinkedAttributes, WATCH_ID_MAX, Watch,
};
pub use origin::{Boot, Origin};
pub(crate) use tuning::{Groups, Mask, MemoryPolicy, ProcessTuning, ThreadTuning};

/// A saved process tree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// Where and when the tree was saved.
    pub origin: Origin,
    /// The CPU features that the programs may use.
    pub cpu: CpuFeatures,
    pub(crate) vdso: vdso::Image,
    /// The programs' clocks when they were frozen.
    pub(crate) clocks: Clocks,
    /// Whether standard input came from another program or a file that is not saved, so that a restore needs the rest of it.
    /// Format 1 does not record that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_input: bool,
    /// The bytes that had been written to that input, and that the program had yet to read. They are not saved.
    #[serde(default, skip_serializing_if = "tuning::is_unset")]
    pub unread_input_bytes: u64,
    /// The processes. The first is the program, and parents precede their children.
    pub processes: Vec<Process>,
    /// The files that are open, mapped or executed.
    pub files: Vec<SavedFile>,
    pub(crate) pipes: Vec<Pipe>,
    pub(crate) socket_pairs: Vec<SocketPair>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) tcp_connections: Vec<TcpConnection>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) terminals: Vec<Terminal>,
    pub(crate) open_files: Vec<OpenFile>,
    pub(crate) temporary: Vec<TemporaryEntry>,
    /// The temporary entries that the tree may need, and that a restore cannot create.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) foreign_temporary: BTreeMap<SavedPath, ForeignEntry>,
    /// The temporary entries that root has noted to have existed in this boot. They are not in the file.
    #[serde(skip)]
    pub(crate) existed_temporary: BTreeSet<SavedPath>,
    /// The parts of the file's content, in order.
    pub(crate) areas: Vec<Area>,
    /// The digest of each block of the content.
    pub(crate) digests: Vec<u64>,
    /// The owner and mode of each [used path](Description::used_paths). Format 1 has none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) owners: BTreeMap<SavedPath, Ownership>,
    /// The inode number of each of the files. Format 1 has none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) inodes: Vec<u64>,
    /// The mapped files with a lock that one of the tree's mappings may or may not have held.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) doubtful_locks: Vec<SavedPath>,
    /// The System V objects that the tree is known or likely to use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) ipc_objects: Vec<IpcObject>,
}

/// The owner, group and mode of a file when it was saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ownership {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The type and the permissions, as in `st_mode`.
    pub(crate) mode: u32,
}

/// A process and its position in the tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub(crate) position: Position,
    /// The command name.
    pub name: String,
    pub(crate) life: Life,
}

/// The IDs of a process, as it sees them itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) pid: HomePid,
    /// The index of the parent, unless that is outside the tree.
    pub(crate) parent: Option<usize>,
    /// Whether it leads a session. Otherwise it is in that of its parent, or of the first process.
    pub(crate) leads_session: bool,
    /// The process group, unless its leader is outside the tree.
    pub(crate) group: Option<HomePid>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Life {
    Running(Box<RunningProcess>),
    /// The process has exited with this wait status, which its parent has yet to collect.
    Zombie(i32),
}

/// The image of a process, and the state that a deputy would have kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RunningProcess {
    pub(crate) image: ProcessImage,
    /// An index of [`Description::files`].
    pub(crate) executable: usize,
    pub(crate) mappings: Vec<FileMapping>,
    /// Sorted by number.
    pub(crate) descriptors: Vec<Descriptor>,
    pub(crate) settings: ProcessSettings,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessSettings {
    pub(crate) directory: SavedPath,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) directory_inode: Option<u64>,
    pub(crate) umask: u32,
    pub(crate) personality: u32,
    /// The soft and hard limits, in the order of [`machine::procfs::RESOURCES`].
    pub(crate) limits: Vec<(Option<u64>, Option<u64>)>,
    pub(crate) is_subreaper: bool,
    pub(crate) parent_death_signal: u32,
    pub(crate) disables_huge_pages: bool,
    /// `ITIMER_REAL` as a `struct itimerval`.
    pub(crate) alarm: [u64; 4],
    /// Sorted by ID.
    pub(crate) timers: Vec<Timer>,
    /// In the order of the image's threads.
    pub(crate) threads: Vec<ThreadSettings>,
    #[serde(default, skip_serializing_if = "tuning::is_unset")]
    pub(crate) tuning: ProcessTuning,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ThreadSettings {
    #[serde(with = "transport::wire::bytes")]
    pub(crate) name: Vec<u8>,
    pub(crate) nice: i32,
    pub(crate) no_new_privs: bool,
    #[serde(default, skip_serializing_if = "tuning::is_unset")]
    pub(crate) tuning: ThreadTuning,
}

/// A timer of timer_create(2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Timer {
    pub(crate) id: u32,
    pub(crate) clock: u32,
    pub(crate) signal: u32,
    pub(crate) value: u64,
    /// The value of `sigev_notify`.
    pub(crate) notify: u32,
    /// The thread that gets the signal, with `SIGEV_THREAD_ID`.
    pub(crate) thread: u32,
    /// A `struct itimerspec`.
    pub(crate) times: [u64; 4],
}

/// The file behind a mapping of the image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileMapping {
    pub(crate) start: u64,
    /// An index of [`Description::files`].
    pub(crate) file: usize,
    pub(crate) offset: u64,
    pub(crate) is_shared: bool,
    /// Whether the process can write to the file through the mapping, now or after `mprotect`.
    pub(crate) may_write: bool,
    /// The index of the locked open file that it was mapped from. Its locks last until both are gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) open_file: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Descriptor {
    pub(crate) number: u32,
    /// An index of [`Description::open_files`].
    pub(crate) open_file: usize,
    pub(crate) closes_on_exec: bool,
}

/// An open file description, which any number of descriptors can share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OpenFile {
    /// The `O_*` flags.
    pub(crate) flags: i32,
    pub(crate) object: Object,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) locks: BTreeSet<Lock>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) signal: Option<FileSignal>,
}

/// The object of an open file description. Indices are those of the lists in [`Description`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Object {
    /// The standard stream with this number of whatever restores the tree.
    Stream(usize),
    File {
        file: usize,
        offset: u64,
        /// Set for a directory that is being read.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        listing: Option<Listing>,
    },
    Pipe(usize),
    Socket {
        pair: usize,
        end: usize,
    },
    Event {
        count: u64,
        is_semaphore: bool,
    },
    /// The entries name descriptors of the first process that has the instance.
    Epoll(Vec<EpollEntry>),
    /// A signalfd with this mask.
    Signals(u64),
    /// A Unix socket that listens, and has no connection to accept.
    Listener {
        /// The `SOCK_*` type.
        kind: u32,
        /// The path, or a NUL and the abstract name.
        address: SavedPath,
        /// The permissions of that path.
        mode: u32,
        /// The group to which those apply, if it is known.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        group: Option<u32>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        options: Vec<SocketOption>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        backlog: Option<u32>,
        /// The process that has called `listen`, if it is a running one of the tree.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        server: Option<HomePid>,
    },
    /// `clear_refs` in `/proc` of a process of the tree, with the first and last byte of each of its write locks. The
    /// steps of `srun` use it. No other process can take these locks while the tree is saved.
    ProcessLocks {
        pid: HomePid,
        ranges: Vec<(u32, u32)>,
    },
    /// A timerfd.
    Timer {
        clock: i32,
        /// The time of the first expiry that has not been read, or 0 if it is disarmed.
        expiry_ns: u64,
        interval_ns: u64,
    },
    /// A pidfd of a running process of the tree.
    Process(HomePid),
    /// An inotify instance without events. The watches are sorted by ID.
    Inotify(Vec<Watch>),
    TcpListener(TcpListener),
    Tcp {
        connection: usize,
        end: usize,
    },
    Terminal {
        terminal: usize,
        is_master: bool,
    },
    /// A Unix socket that only sends: to the system's log at this address, or else without a connection.
    Sender {
        /// The `SOCK_*` type.
        kind: u32,
        address: Option<SavedPath>,
        end: SocketEnd,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EpollEntry {
    pub(crate) fd: u32,
    pub(crate) events: u32,
    pub(crate) data: u64,
}

/// A pipe or FIFO that no other process uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pipe {
    pub(crate) path: Option<SavedPath>,
    pub(crate) capacity: usize,
    #[serde(with = "transport::wire::bytes")]
    pub(crate) content: Vec<u8>,
    /// Whether it is an empty FIFO that has had no writer since its readers have opened it, so that they see no hangup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) awaits_writer: bool,
}

/// Two connected Unix sockets, whose names are not saved. An end that no descriptor refers to is closed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SocketPair {
    /// The `SOCK_*` type.
    pub(crate) kind: u32,
    pub(crate) ends: [SocketEnd; 2],
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SocketEnd {
    #[serde(with = "transport::wire::bytes")]
    pub(crate) unread: Vec<u8>,
    pub(crate) is_shut_for_reading: bool,
    pub(crate) send_buffer_bytes: usize,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) options: Vec<SocketOption>,
    /// The process that `SO_PEERCRED` reports, if it is a running one of the tree.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) peer: Option<HomePid>,
    /// Whether it has a name, as one does that `accept` has returned.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_accepted: bool,
}

/// A file that the tree uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedFile {
    /// The path, or the one that the file had before it was deleted.
    pub path: SavedPath,
    pub(crate) kind: FileKind,
    /// Set for a deleted file, except in format 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) attributes: Option<Box<UnlinkedAttributes>>,
    /// Set if the content of a file that has a path is saved too: for code, or for an output that a rollback rewrites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) copy: Option<CopyPlace>,
    /// Tells the copy in the store from that of another file, if the fingerprint does not cover all the content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) copy_id: Option<u64>,
    /// Whether a process outside the tree had it open for writing. Only a checkpoint for a rollback records that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_other_writer: bool,
}

/// Where the copy of a file is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyPlace {
    /// In the checkpoint's file.
    Content,
    /// In the user's [store](crate::code_store).
    CodeStore,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FileKind {
    Regular {
        fingerprint: Fingerprint,
        writes: Writes,
    },
    Directory,
    /// `/dev/null` and its kin, and the files of `/proc` and `/sys`, which have no content to compare.
    Special,
    /// A deleted file or shared memory, whose content is in the checkpoint.
    Unlinked {
        size: u64,
        mode: u32,
        is_memory: bool,
    },
}

/// How a tree writes to a file. A later variant includes the earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Writes {
    #[default]
    Never,
    /// Only with `O_APPEND`.
    Appended,
    /// Through write-only descriptors that were at its end.
    AtEnd,
    Anywhere,
    /// Through a shared mapping, which need not change its modification time.
    Mapped,
}

/// The properties by which a restore recognises that a file has changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fingerprint {
    pub(crate) size: u64,
    pub(crate) modified: (i64, i64),
    /// `None` if the user cannot read the file.
    pub(crate) digest: Option<u64>,
    /// Whether the digest covers all bytes, and not only the first and the last MiB.
    pub(crate) is_whole: bool,
}

/// A file or directory in `/tmp` or `/dev/shm`, which a reboot may delete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TemporaryEntry {
    pub(crate) path: SavedPath,
    /// The entry itself and all below it, parents first and deleted items last. Empty if that was too much.
    pub(crate) items: Vec<TemporaryItem>,
    /// Whether the tree has used it or mentions it, so that it is not just something that has changed meanwhile.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_named: bool,
    /// Set if the tree's use of it is only inferred, or may only be that of its last restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) guess: Option<Guess>,
    /// Whether the items omit the files that the tree has not touched, because all were too much.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_partial: bool,
    /// Whether some of those are below a directory that the tree may have listed, so that it would not notice their absence, or
    /// the entry has files of other users.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lacks_listed_files: bool,
    /// Why the items are missing, if they are.
    #[serde(default, skip_serializing_if = "Omission::is_default")]
    pub(crate) omission: Omission,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Omission {
    #[default]
    TooLarge,
    Unreadable,
    /// The tree had not used the entry, which has changed since. Only an update has such entries.
    Later,
    /// The entry is on a file system where the agent does not record its use.
    Unrecorded,
}

impl Omission {
    fn is_default(&self) -> bool {
        *self == Omission::default()
    }
}

/// A temporary entry that a checkpoint can only name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ForeignEntry {
    /// An entry of another user.
    Owned {
        owner: u32,
        /// Whether it is a directory whose files are no entries themselves. Nothing can stand in for one.
        has_files: bool,
    },
    /// A mount that may wait for a server. Nothing may look at it.
    RemoteMount,
}

/// How probably a tree has used an entry, where the agent's record does not show it. A later variant is more probable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Guess {
    /// Another program has just created it. A restore can do without it.
    Unlikely,
    /// Nothing rules out a use. A restore without it needs the user's consent.
    Possible,
    /// An unknown process has changed or read it, and the tree can know its name. A drain also waits for it.
    Likely,
}

impl TemporaryEntry {
    /// Returns an entry without items, whose use nothing rules out.
    pub(crate) fn guessed(path: PathBuf) -> TemporaryEntry {
        TemporaryEntry {
            path: path.into(),
            is_named: false,
            guess: Some(Guess::Possible),
            is_partial: false,
            lacks_listed_files: false,
            omission: Omission::default(),
            items: Vec::new(),
        }
    }

    /// Returns whether the tree must not lose the entry without its user's consent.
    pub(crate) fn may_be_used(&self) -> bool {
        self.is_named || self.guess > Some(Guess::Unlikely)
    }

    pub(crate) fn path_of(&self, relative: &SavedPath) -> SavedPath {
        self.path.as_path().with_file_name(relative.as_path()).into()
    }

    /// Returns why the entry has no items, as the words after "it is".
    pub(crate) fn omission(&self) -> Option<&'static str> {
        let why = match self.omission {
            Omission::TooLarge => "too large to be saved",
            Omission::Unreadable => "partly unreadable",
            Omission::Later => "created or changed during the suspension",
            Omission::Unrecorded => "on a file system whose files are not saved",
        };
        self.items.is_empty().then_some(why)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TemporaryItem {
    /// Relative to the directory that contains the entry.
    pub(crate) path: SavedPath,
    /// The type and the permissions, as in `st_mode`.
    pub(crate) mode: u32,
    /// The group to which the permissions apply, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) group: Option<u32>,
    pub(crate) modified: (i64, i64),
    /// The path of an earlier item of which this one is a hard link.
    pub(crate) original: Option<SavedPath>,
    /// The absolute path of another name of this file, in another entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) twin: Option<SavedPath>,
    /// The names and values of its extended attributes in the namespace `user`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) attributes: Vec<(SavedPath, Vec<u8>)>,
    /// Whether it was deleted between the checkpoint and the update that holds it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_deleted: bool,
    /// The inode of a directory of which only some files are saved. It tells an update whether another has taken its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) partial_inode: Option<u64>,
    /// The bytes of a file, or the target of a symbolic link.
    #[serde(with = "transport::wire::bytes")]
    pub(crate) content: Vec<u8>,
}

impl TemporaryItem {
    pub(crate) fn is_directory(&self) -> bool {
        rustix::fs::FileType::from_raw_mode(self.mode).is_dir()
    }
}

/// The part of the content that belongs to one process or file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Area {
    pub(crate) owner: AreaOwner,
    /// The address or offset, and the length, of each range.
    pub(crate) ranges: Vec<(u64, u64)>,
}

/// An index of [`Description::processes`] or [`Description::files`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum AreaOwner {
    Process(usize),
    File(usize),
}

/// A path, which need not be UTF-8.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SavedPath(#[serde(with = "transport::wire::bytes")] Vec<u8>);

impl SavedPath {
    /// Returns the path in the type of the standard library.
    #[must_use]
    pub fn as_path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.0))
    }
}

impl From<PathBuf> for SavedPath {
    fn from(path: PathBuf) -> SavedPath {
        SavedPath(path.into_os_string().into_vec())
    }
}

impl fmt::Display for SavedPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_path().display().fmt(f)
    }
}

impl Description {
    /// Iterates over the temporary files that the tree may need and the checkpoint lacks, each with the reason.
    pub fn unsaved_temporary_files(&self) -> impl Iterator<Item = (&SavedPath, &'static str)> {
        let why = |entry: &TemporaryEntry| {
            entry.omission().or(entry.lacks_listed_files.then_some("only partly saved"))
        };
        let foreign = self.foreign_temporary.iter().map(|(path, entry)| match entry {
            ForeignEntry::Owned { .. } => (path, "another user's"),
            ForeignEntry::RemoteMount => (path, "a mount that is not searched"),
        });
        self.temporary.iter().filter_map(move |entry| Some((&entry.path, why(entry)?))).chain(foreign)
    }

    /// Returns why a reboot would probably destroy a part of the tree's work.
    pub(crate) fn obstacle_to_reboot(&self) -> Option<String> {
        self.temporary.iter().find_map(|entry| {
            let (path, why) = (&entry.path, entry.omission()?);
            match entry.guess {
                None => Some(format!("{path} is {why}, and a reboot may delete it")),
                Some(Guess::Likely) => {
                    Some(format!("it may have used {path}, which is {why}, and a reboot may delete it"))
                }
                Some(Guess::Possible | Guess::Unlikely) => None,
            }
        })
    }

    /// Returns the size of the saved memory and of the deleted files.
    #[must_use]
    pub fn content_bytes(&self) -> u64 {
        self.areas.iter().map(Area::bytes).fold(0, u64::saturating_add)
    }

    /// Returns the size of the saved private memory of the process with this index.
    #[must_use]
    pub fn process_bytes(&self, index: usize) -> u64 {
        self.areas.iter().filter(|area| area.owner == AreaOwner::Process(index)).map(Area::bytes).sum()
    }

    /// Returns the memory that the restored tree occupies.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        let is_in_memory = |area: &&Area| match area.owner {
            AreaOwner::Process(_) => true,
            AreaOwner::File(file) => {
                matches!(self.files[file].kind, FileKind::Unlinked { is_memory: true, .. })
            }
        };
        self.areas.iter().filter(is_in_memory).map(Area::bytes).sum()
    }

    /// Returns the groups of the program that a restore by this process would not give it, as the words after "it has".
    #[must_use]
    pub fn missing_groups(&self) -> Option<String> {
        let saved = self.processes.first()?.running()?.settings.tuning.groups.as_ref()?;
        saved.missing_in(&Groups::own().ok().filter(|_| self.origin.uid != 0)?)
    }

    /// Returns whether the program is known not to read the standard input of its restore.
    #[must_use]
    pub fn has_own_input(&self) -> bool {
        !self.open_files.iter().any(|open| open.object == Object::Stream(0))
    }

    /// Returns whether the tree's standard input was a pipe or a socket from outside, or `None` if it was either a socket or a
    /// terminal. Format 1 has only its flags.
    #[must_use]
    pub fn was_input_piped(&self) -> Option<bool> {
        match self.open_files.iter().find(|open| open.object == Object::Stream(0)) {
            Some(open) if self.is_format_1() && open.flags & libc::O_ACCMODE == libc::O_RDWR => {
                (open.flags & OPENED_BY_NAME != 0).then_some(false)
            }
            Some(_) if self.is_format_1() => Some(true),
            _ => Some(self.needs_input),
        }
    }

    pub(crate) fn is_format_1(&self) -> bool {
        self.owners.is_empty()
    }

    /// Iterates over the paths that must exist at a restore.
    pub(crate) fn used_paths(&self) -> impl Iterator<Item = &Path> {
        let files = self.files.iter().filter(|file| file.is_needed()).map(|file| file.path.as_path());
        files.chain(self.directories()).chain(self.fifos())
    }

    /// Returns whether one of the [used paths](Description::used_paths) is at or below this one.
    pub(crate) fn uses(&self, path: &Path) -> bool {
        self.used_paths().any(|used| used.starts_with(path))
    }

    /// Iterates over the working directories, and those of listening sockets.
    pub(crate) fn directories(&self) -> impl Iterator<Item = &Path> {
        let running = self.processes.iter().filter_map(Process::running);
        let of_sockets = self.open_files.iter().filter_map(|open| match &open.object {
            Object::Listener { address, .. } if address.as_path().is_absolute() => address.as_path().parent(),
            _ => None,
        });
        running.map(|process| process.settings.directory.as_path()).chain(of_sockets)
    }

    pub(crate) fn fifos(&self) -> impl Iterator<Item = &Path> {
        self.pipes.iter().flat_map(|pipe| &pipe.path).map(SavedPath::as_path)
    }

    /// Returns the PID of a process's parent, if that is in the tree.
    #[must_use]
    pub fn parent_pid(&self, process: &Process) -> Option<u32> {
        Some(self.processes[process.position.parent?].pid())
    }
}

impl Area {
    pub(crate) fn bytes(&self) -> u64 {
        self.ranges.iter().map(|(_, length)| *length).fold(0, u64::saturating_add)
    }
}

impl Process {
    /// Returns the PID by which the process knows itself.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.position.pid.get()
    }

    /// Returns the number of threads, which is 0 for a zombie.
    #[must_use]
    pub fn thread_count(&self) -> usize {
        self.running().map_or(0, |running| running.image.threads.len())
    }

    pub(crate) fn running(&self) -> Option<&RunningProcess> {
        match &self.life {
            Life::Running(running) => Some(running),
            Life::Zombie(_) => None,
        }
    }
}

impl SavedFile {
    /// Returns whether a restore opens the file by its path.
    #[must_use]
    pub fn is_needed(&self) -> bool {
        !matches!(self.kind, FileKind::Unlinked { .. })
    }

    /// Returns whether the tree only reads the file, and can continue with a copy of it.
    #[must_use]
    pub fn has_copy_of_code(&self) -> bool {
        self.copy.is_some() && !self.is_output()
    }

    /// Returns whether the tree can write to the file.
    #[must_use]
    pub fn is_output(&self) -> bool {
        matches!(self.kind, FileKind::Regular { writes, .. } if writes != Writes::Never)
    }
}

/// `O_LARGEFILE`, which open(2) always adds. No socket has it.
const OPENED_BY_NAME: i32 = 0o100_000;
