//! Reads what is to be promised about files and directories. The caller watches them first.

use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use machine::file_system::FileSystem;
use machine::sys::{lease, stat};
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, RawDir, StatxAttributes, StatxFlags, StatxTimestamp};
use rustix::io::Errno;

use super::SESSION_AGE_MAX;
use super::mounts::{Mount, Mounts};
use crate::protocol::{Entry, InodeId, Name, OVERHEAD_BYTES};

/// An inode on a particular mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Inode {
    pub(super) mount_id: u64,
    /// Each subvolume of btrfs has its own device number, and repeats the inode numbers of the others.
    device: u64,
    number: u64,
    pub(super) file_type: FileType,
    pub(super) is_mount_root: bool,
}

impl Inode {
    /// Identifies the file at a path, or `directory` itself if the path is empty. It waits for no file server.
    pub(super) fn at(directory: impl AsFd, path: &str) -> Result<Inode, Errno> {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
        let wanted = StatxFlags::MNT_ID | StatxFlags::TYPE | StatxFlags::INO;
        let status = rustix::fs::statx(directory, path, flags, wanted)?;
        Ok(Inode {
            mount_id: status.stx_mnt_id,
            device: rustix::fs::makedev(status.stx_dev_major, status.stx_dev_minor),
            number: status.stx_ino,
            file_type: FileType::from_raw_mode(status.stx_mode.into()),
            is_mount_root: status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT),
        })
    }

    pub(super) fn id(self) -> InodeId {
        InodeId { mount_id: self.mount_id, device: self.device, number: self.number }
    }
}

/// The identity and attributes of a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct State([u64; 8], [(i64, u32); 3]);

impl State {
    /// Reads the state without waiting for a file server, since a process's descriptor may refer to any file by now.
    pub(super) fn of(directory: impl AsFd, path: &str) -> Option<State> {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
        let file =
            rustix::fs::statx(directory, path, flags, StatxFlags::BASIC_STATS | StatxFlags::MNT_ID).ok()?;
        let device = rustix::fs::makedev(file.stx_dev_major, file.stx_dev_minor);
        let [links, mode, uid, gid] =
            [file.stx_nlink, file.stx_mode.into(), file.stx_uid, file.stx_gid].map(u64::from);
        let time = |time: StatxTimestamp| (time.tv_sec, time.tv_nsec);
        Some(State(
            [file.stx_mnt_id, device, file.stx_ino, file.stx_size, links, mode, uid, gid],
            [file.stx_atime, file.stx_mtime, file.stx_ctime].map(time),
        ))
    }
}

/// Opens a directory for a listing that leaves its access time alone. Fails unless the calling thread may search and read
/// it, and its names are plain bytes.
pub(super) fn open_for_listing(directory: BorrowedFd<'_>) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOATIME | OFlags::CLOEXEC;
    let opened = rustix::fs::openat(directory, c".", flags, Mode::empty())?;
    // tmpfs has no such flags before Linux 6.0.
    let inode_flags = rustix::fs::ioctl_getflags(&opened).map_or(0, |flags| flags.bits());
    let is_unusual = match FileSystem::of_file(&opened) {
        FileSystem::Xfs => stat::may_xfs_ignore_case(opened.as_fd()),
        FileSystem::Btrfs => Inode::at(&opened, "")?.number == BTRFS_EMPTY_SUBVOL_DIR_OBJECTID,
        _ => false,
    };
    if is_unusual || inode_flags & (FS_CASEFOLD_FL | FS_ENCRYPT_FL) != 0 {
        return Err(Errno::NOTSUP);
    }
    Ok(opened)
}

/// Returns all entries of a directory, or `None` if there are too many.
pub(super) fn list(directory: OwnedFd, mounts: &Mounts) -> Option<Vec<(Name, Entry)>> {
    let (mut listing, mut bytes) = (Vec::new(), 0);
    for entry in Dir::new(directory).ok()? {
        let entry = entry.ok()?;
        let name = entry.file_name().to_bytes();
        let known = match entry.file_type() {
            _ if matches!(name, b"." | b"..") => continue,
            FileType::RegularFile if !mounts.may_be_mount_point(name) => Entry::File(None),
            _ => Entry::Unknown,
        };
        bytes += OVERHEAD_BYTES + name.len();
        if bytes > LISTING_BYTES_MAX {
            return None;
        }
        listing.push((name.to_vec(), known));
    }
    Some(listing)
}

/// Returns whether `fs.protected_symlinks` can forbid following the links in a directory.
pub(super) fn may_protect_symlinks(directory: BorrowedFd<'_>) -> bool {
    let shared = Mode::SVTX | Mode::WOTH;
    rustix::fs::fstat(directory).map_or(true, |status| Mode::from_raw_mode(status.st_mode).contains(shared))
}

/// Returns the output of getdents64(2) for a whole directory and the offset after it, or `None` if that is too large.
pub(super) fn read_dirents(directory: BorrowedFd<'_>) -> Option<(Vec<u8>, u64)> {
    let mut buffer = vec![MaybeUninit::uninit(); DIRENTS_BYTES_MAX];
    let (mut entries, mut records, mut end) = (RawDir::new(directory, &mut buffer), Vec::new(), None);
    while let Some(entry) = entries.next() {
        let entry = entry.ok()?;
        let (name, start) = (entry.file_name().to_bytes_with_nul(), records.len());
        let length = (DIRENT_NAME_OFFSET + name.len()).next_multiple_of(size_of::<u64>());
        let file_type =
            if entry.file_type() == FileType::Unknown { 0 } else { entry.file_type().as_raw_mode() >> 12 };
        records.extend(entry.ino().to_le_bytes());
        records.extend(end.insert(entry.next_entry_cookie()).to_le_bytes());
        records.extend(u16::try_from(length).ok()?.to_le_bytes());
        records.push(u8::try_from(file_type).ok()?);
        records.extend(name);
        records.resize(start + length, 0);
        (records.len() <= DIRENTS_BYTES_MAX).then_some(())?;
    }
    Some((records, end.filter(|end| *end != 0)?))
}

/// The attributes of a file or directory.
pub(super) struct Status {
    /// A `struct stat`.
    pub(super) stat: Vec<u8>,
    pub(super) size: u64,
    /// Whether a read during this session can update the access time.
    pub(super) is_access_time_due: bool,
}

pub(super) fn status(file: BorrowedFd<'_>, mount: Mount) -> Option<Status> {
    let (status, bytes) = (rustix::fs::fstat(file).ok()?, stat::fstat_bytes(file).ok()?);
    let accessed = (status.st_atime, status.st_atime_nsec);
    let changed = (status.st_mtime, status.st_mtime_nsec).max((status.st_ctime, status.st_ctime_nsec));
    let session_end = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() + SESSION_AGE_MAX;
    let age = session_end.as_secs().cast_signed().saturating_sub(status.st_atime);
    let is_old = age >= RELATIME_AGE.as_secs().cast_signed();
    let is_access_time_due = mount.updates_atime && (accessed <= changed || is_old);
    Some(Status { stat: bytes.to_vec(), size: status.st_size.cast_unsigned(), is_access_time_due })
}

/// Reads the attributes of a watched regular file that is open for reading. Returns `None` if it may be open for writing,
/// because a write through a mapping causes no event.
pub(super) fn status_without_writers(file: BorrowedFd<'_>, mount: Mount) -> Option<Status> {
    lease::is_known_unwritten(file).then(|| status(file, mount))?
}

/// Offset of the name in a `struct linux_dirent64`.
const DIRENT_NAME_OFFSET: usize = 19;

/// Maximum size of the entries of a held directory. It is the size of the C library's buffer.
const DIRENTS_BYTES_MAX: usize = 32 << 10;

/// The inode number of all the empty directories that stand for nested subvolumes in a snapshot.
const BTRFS_EMPTY_SUBVOL_DIR_OBJECTID: u64 = 2;

/// From `linux/fs.h`.
const FS_ENCRYPT_FL: u32 = 0x800;
const FS_CASEFOLD_FL: u32 = 0x4000_0000;

/// The age from which `relatime` updates an access time.
const RELATIME_AGE: Duration = Duration::from_secs(24 * 60 * 60);

/// Maximum size of a listing, which is about 5,000 entries. Larger directories are promised name by name.
const LISTING_BYTES_MAX: usize = 512 << 10;
