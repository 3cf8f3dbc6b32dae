//! The messages between home and a guest.

use machine::pid::HomePid;
use serde::{Deserialize, Serialize};

/// A change to what home promises. Updates travel on one ordered stream, and both sides number them from 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Update {
    /// Withdraws all promises.
    Reset,
    /// Withdraws all promises, and home will make no more.
    Refuse,
    /// Adds a directory that the program may search and read.
    AddDirectory {
        /// The new directory.
        id: DirectoryId,
        /// Its identity, unless its file system cannot tell that reliably.
        inode: Option<InodeId>,
        /// Its parent and its name there, or `None` for the root.
        parent: Option<(DirectoryId, Name)>,
        /// All its entries, unless there are too many.
        listing: Option<Vec<(Name, Entry)>>,
    },
    /// Replaces an entry. If that was a directory, everything below it is withdrawn.
    SetEntry(DirectoryId, Name, Entry),
    /// Promises or withdraws the attributes of a directory.
    SetAttributes(DirectoryId, Option<Box<Attributes>>),
    /// Promises a thread's context. `None` means that no call of the thread may be answered.
    SetThread(HomePid, Option<Context>),
    /// Withdraws the context of a thread.
    ForgetThread(HomePid),
    /// Withdraws the contexts of all threads.
    ForgetThreads,
    /// Withdraws the [`Snapshot`] of this descriptor of this process.
    ForgetSnapshot(HomePid, i32),
}

/// A directory at one path. The same inode has another ID at each path, and IDs are not reused until a reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DirectoryId(pub(crate) u64);

/// An inode on a particular mount. No other one gets this identity while it is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct InodeId {
    pub(crate) mount_id: u64,
    pub(crate) device: u64,
    pub(crate) number: u64,
}

/// A name in a directory.
pub(crate) type Name = Vec<u8>;

/// The state of a name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// Home has not looked at the name since it last changed.
    Unknown,
    /// Home cannot make promises about it, as for a mount of NFS.
    Opaque,
    /// The name does not exist.
    Missing,
    /// Anything but a directory or a symbolic link. Only a regular file can have attributes.
    File(Option<Box<Attributes>>),
    /// A symbolic link with this target.
    Symlink(Vec<u8>),
    /// A directory that [`Update::AddDirectory`] has added.
    Directory(DirectoryId),
}

/// The attributes of a file or directory that the program may read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// A `struct stat`.
    pub(crate) stat: Vec<u8>,
    /// Whether `access` with `X_OK` succeeds.
    pub(crate) is_executable: bool,
    pub(crate) held: Option<HeldFile>,
}

/// A file or directory that home holds open until the guest releases it, so that the guest can answer `open`.
#[derive(Clone, derive_more::Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeldFile {
    pub(crate) id: FileId,
    /// All bytes of a file, or the output of getdents64(2) for all entries of a directory.
    #[serde(with = "transport::wire::bytes")]
    #[debug(skip)]
    pub(crate) content: Vec<u8>,
    /// The offset after the last entry of a directory.
    pub(crate) listing_end: Option<u64>,
}

/// Identifies a held file. IDs are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileId(pub(crate) u64);

/// A descriptor of a held file that the guest has given out. Home creates it before the process's next call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalOpen {
    /// The number of the descriptor.
    pub fd: i32,
    /// The file that was opened.
    pub file: FileId,
    /// The flags of open(2), with `O_CLOEXEC` as the program has last set it.
    pub flags: i32,
    pub(crate) offset: u64,
}

/// The attachment that a guest requests for the reply to a call, as of the end of that call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Want {
    /// A [`Snapshot`] of this descriptor, which the call reads.
    Snapshot(i32),
    /// The process's [`DescriptorTable`].
    DescriptorTable,
}

/// The first 64 descriptors of a process, at the end of a call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescriptorTable {
    /// Bit n is set if descriptor n is open.
    pub(crate) used: u64,
    /// The descriptors of directories.
    pub(crate) directories: Vec<(i32, InodeId)>,
    /// Bit n is set if closing descriptor n can wait for a file server, even if it has a duplicate.
    pub(crate) remote: u64,
    /// Whether the guest may give out the free numbers.
    pub(crate) allows_local_opens: bool,
}

/// Returns the bit of a descriptor in a [`DescriptorTable`], or 0 if it is not tracked.
pub(crate) fn descriptor_bit(fd: i32) -> u64 {
    1u64.checked_shl(fd.cast_unsigned()).unwrap_or(0)
}

/// The state of a thread on which its calls depend. It has the same root and permissions as all others with a context.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context {
    /// The working directory, if home can make promises about it.
    pub(crate) cwd: Option<DirectoryId>,
    /// The real and effective user ID.
    pub(crate) uid: u32,
    /// The real and effective group ID.
    pub(crate) gid: u32,
}

/// A promise about the regular file behind a descriptor, for one thread. Its first bytes are sent along.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub(crate) fd: i32,
    /// Number of the last update before the snapshot was taken.
    pub(crate) taken_after: u64,
    /// A `struct stat`.
    pub(crate) stat: Vec<u8>,
    pub(crate) size: u64,
    pub(crate) offset: u64,
    pub(crate) kind: SnapshotKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SnapshotKind {
    /// No other descriptor shares the offset, so the guest may move it.
    ReadOnly,
    /// The file is empty, has no name, and is open for reading and writing at offset 0. Other descriptors may share that
    /// offset, since no answered call changes it or the file.
    Empty,
}

impl Snapshot {
    /// Returns the descriptor of the file.
    #[must_use]
    pub fn fd(&self) -> i32 {
        self.fd
    }

    /// Returns whether the file is so large that the guest reads it in [chunks](Chunk).
    #[must_use]
    pub fn has_chunks(&self) -> bool {
        self.size > SNAPSHOT_BYTES_MAX as u64
    }
}

/// A guest's request for the promises that would have answered a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lookup {
    /// The calling thread.
    pub tid: HomePid,
    pub(crate) path: Vec<u8>,
    /// Whether a symbolic link at the end of the path is followed.
    pub(crate) follows: bool,
    pub(crate) wanted: Wanted,
}

/// The promise that a [`Lookup`] requests about the end of its path, besides the names that lead there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Wanted {
    Names,
    /// This much about the end of the path, if that is a directory.
    Directory(Detail),
    /// This much about a directory or regular file.
    File(Detail),
    /// This much about a regular file, and about the others in its directory.
    FileAndSiblings(Detail),
    /// Only the files that earlier families have used in the directory of a file, which is missed for the first time.
    Remembered(Detail),
}

impl Wanted {
    /// Returns what the missed call has needed.
    pub(crate) fn detail(self) -> Option<Detail> {
        match self {
            Wanted::Names => None,
            Wanted::Directory(detail)
            | Wanted::File(detail)
            | Wanted::FileAndSiblings(detail)
            | Wanted::Remembered(detail) => Some(detail),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Detail {
    Attributes,
    /// Attributes with a [`HeldFile`].
    Content,
}

impl Detail {
    pub(crate) fn is_in(self, attributes: Option<&Attributes>) -> bool {
        attributes.is_some_and(|attributes| self == Detail::Attributes || attributes.held.is_some())
    }
}

/// A change that the guest has made to a descriptor. Home applies it before the process's next call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DescriptorChange {
    /// The descriptor now has this file offset.
    Seek(i32, u64),
    /// The descriptor was closed.
    Close(i32),
    /// A descriptor was duplicated to a free number, or to one that was not the last for its open file description.
    Duplicate {
        /// The first argument of dup3(2).
        old: i32,
        /// Its second argument.
        new: i32,
        /// Whether its flags are `O_CLOEXEC`.
        close_on_exec: bool,
    },
}

/// Identifies [`CHUNK_BYTES`] of a file that has a [`Snapshot`], or all that are left. They are valid as long as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chunk {
    /// The descriptor of the file.
    pub fd: i32,
    /// The position of the first byte.
    pub offset: u64,
}

/// Bytes that the guest has accepted for a descriptor with a grant, which are sent along. A batch without bytes asks for a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteBatch {
    /// The number by which home confirms the batch.
    pub number: u64,
    /// The descriptor to write to.
    pub fd: i32,
}

impl Update {
    /// Estimates the memory that the update takes, on the wire and once it is applied.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.metadata_bytes() + self.held_file().map_or(0, |held| held.content.len())
    }

    pub(crate) fn held_file(&self) -> Option<&HeldFile> {
        match self {
            Update::SetEntry(_, _, Entry::File(attributes)) | Update::SetAttributes(_, attributes) => {
                attributes.as_ref()?.held.as_ref()
            }
            _ => None,
        }
    }

    pub(crate) fn held_file_mut(&mut self) -> Option<&mut HeldFile> {
        match self {
            Update::SetEntry(_, _, Entry::File(attributes)) | Update::SetAttributes(_, attributes) => {
                attributes.as_mut()?.held.as_mut()
            }
            _ => None,
        }
    }

    /// Like [`Update::size_bytes`], without the content of a held file.
    pub(crate) fn metadata_bytes(&self) -> usize {
        let entry_bytes = |name: &Name, entry: &Entry| match entry {
            Entry::Symlink(target) => OVERHEAD_BYTES + name.len() + target.len(),
            Entry::File(Some(attributes)) => OVERHEAD_BYTES + name.len() + attributes.stat.len(),
            _ => OVERHEAD_BYTES + name.len(),
        };
        OVERHEAD_BYTES
            + match self {
                Update::AddDirectory { parent, listing, .. } => {
                    let entries = listing.iter().flatten().map(|(name, entry)| entry_bytes(name, entry));
                    parent.as_ref().map_or(0, |(_, name)| name.len()) + entries.sum::<usize>()
                }
                Update::SetEntry(_, name, entry) => entry_bytes(name, entry),
                Update::SetAttributes(_, Some(attributes)) => attributes.stat.len(),
                _ => 0,
            }
    }
}

/// Estimated memory of an entry or update, apart from its strings.
pub(crate) const OVERHEAD_BYTES: usize = 80;

/// Maximum total size of the updates between two resets, apart from the content of held files.
pub(crate) const PROMISED_BYTES_MAX: usize = 16 << 20;

/// Maximum total size of the held files.
pub(crate) const HELD_BYTES_MAX: usize = 64 << 20;

/// Number of descriptors in a [`DescriptorTable`].
pub(crate) const TRACKED_DESCRIPTORS: u32 = u64::BITS;

/// The flags with which a held file can be opened, besides `O_RDONLY`.
pub(crate) const LOCAL_OPEN_FLAGS: i32 =
    libc::O_CLOEXEC | libc::O_DIRECTORY | libc::O_NOCTTY | libc::O_NOFOLLOW | libc::O_NONBLOCK | O_LARGEFILE;

/// The kernel's value, which it adds to every `open`. The C library defines it as 0.
pub(crate) const O_LARGEFILE: i32 = 0o100_000;

/// Maximum number of a file's bytes in a snapshot, and maximum size of a held file.
pub(crate) const SNAPSHOT_BYTES_MAX: usize = 128 << 10;

/// Size of a [`Chunk`].
pub const CHUNK_BYTES: u64 = 128 << 10;

/// Maximum size of a [`WriteBatch`].
pub const BATCH_BYTES_MAX: usize = 256 << 10;

/// The kernel's limits for a path with its final NUL, and for one of its components.
pub(crate) const PATH_BYTES_MAX: usize = 4096;
pub(crate) const NAME_BYTES_MAX: usize = 255;
