//! Decides which mapped or read files a guest may keep in its [page store](crate::store), and names their content.
//!
//! A key contains the file's ctime. It is given only to a file that has no writer and whose ctime is older than the
//! granularity of any timestamp. A later writer of the file must open it first, and the kernel then sets a new ctime
//! before it changes a byte.
//!
//! On NFS, writers cannot be found. The client's kernel keeps its own copy of a file for as long as an `open` finds the
//! same attributes, so a key gives the same close-to-open consistency.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use machine::file_system::{Capability, FileSystem};
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::{lease, stat};
use migration::pinned::PinnedFile;
use migration::travel::pages::PAGE;
use rustix::fs::{StatVfsMountFlags, fstatvfs, major, minor};

use super::files::file_mappings;
use super::mounts::Mounts;
use crate::store::{ContentKey, DESCRIBED_MAPPINGS_MAX, FileVersion, MappedContent};

/// Gives keys to the files that a family maps.
#[derive(Debug)]
pub(crate) struct ContentKeys {
    boot: u64,
    mounts: Mounts,
    /// The versions that have been examined, with their keys if they may be stored.
    examined: RefCell<HashMap<FileVersion, Option<ContentKey>>>,
}

/// The properties of a file that decide whether it may be stored, and for whom.
#[derive(Clone, Copy, Debug)]
struct FileTraits {
    file_system: FileSystem,
    /// A network file system counts as `nosuid`, which spares its server a request.
    is_nosuid: bool,
    has_birth_time: bool,
    has_subsecond_ctime: bool,
    owner: u32,
    mode: u32,
}

impl ContentKeys {
    pub(crate) fn new() -> ContentKeys {
        let mut boot = DefaultHasher::new();
        procfs::boot_id().hash(&mut boot);
        ContentKeys { boot: boot.finish(), mounts: Mounts::default(), examined: RefCell::default() }
    }

    /// Returns the private mappings of a process that overlap `range` and whose files have a key.
    pub(crate) fn describe(&self, pid: LocalPid, range: Range<u64>) -> Vec<MappedContent> {
        let private = file_mappings(pid, range).unwrap_or_default().into_iter().filter(|map| !map.is_shared);
        let mut previous: Option<ContentKey> = None;
        let described = private.take(DESCRIBED_MAPPINGS_MAX).filter_map(|map| {
            // The segments of a file are neighbours. The listed numbers are not unique among the subvolumes of btrfs,
            // but there they also differ from those in the key. NFS can repeat both, and has no public keys.
            let is_same_file = |key: &ContentKey| {
                let FileVersion { device, inode, .. } = key.version;
                [major(device), minor(device)] == map.device && inode == map.inode
            };
            let key = previous.filter(is_same_file).or_else(|| {
                let inode = PinnedFile::from_mapping(pid, map.range.clone()).ok()?;
                self.key_of(pid, &inode, SystemTime::now())
            })?;
            previous = key.is_public.then_some(key);
            Some(MappedContent { range: map.range, key, offset: map.offset })
        });
        described.collect()
    }

    /// Returns the content of a mapping of this `part` of a file, which the process has just created at `address`.
    ///
    /// The call's descriptor cannot identify the file, because another thread may have replaced it since.
    pub(super) fn describe_new(
        &self,
        pid: LocalPid,
        address: u64,
        part: &Range<u64>,
    ) -> Option<MappedContent> {
        let range = address..address.checked_add(part.end - part.start)?.checked_next_multiple_of(PAGE)?;
        let Ok(inode) = PinnedFile::from_mapping(pid, range.clone()) else {
            // The kernel has merged the mapping with a neighbour.
            return self.describe(pid, address..address + PAGE).pop();
        };
        let key = self.key_of(pid, &inode, SystemTime::now())?;
        Some(MappedContent { range, key, offset: part.start })
    }

    /// Returns the key of the current version of a file that the process maps, if it may be stored.
    pub(super) fn key_of(&self, pid: LocalPid, inode: &PinnedFile, now: SystemTime) -> Option<ContentKey> {
        // This comes first, because all other calls could wait for a user's FUSE server.
        let file_system = self.mounts.kind_of(pid, inode)?;
        // Only a disk has a device number of its own. The next overlay can get the same one, with other images as its
        // layers. Linux before 6.8 has no unique mount IDs.
        let mount_id = if file_system.has(Capability::ReliableChangeTime) {
            0
        } else {
            stat::cached_stat(inode.as_fd(), c"").map_or(0, |file| file.mount_id)
        };
        let metadata = inode.metadata().ok()?;
        let version = Self::version(self.boot.wrapping_add(mount_id), &metadata)?;
        if let Some(key) = self.examined.borrow().get(&version) {
            return *key;
        }
        let traits = FileTraits::of_settled(inode.as_fd(), file_system, &metadata, version, now)?;
        let mut key = None;
        // A server with `root_squash` would refuse again, unlike a warden that is short of descriptors.
        let is_refused = |error: &io::Error| error.kind() == io::ErrorKind::PermissionDenied;
        let opened = traits.has_reliable_ctime().then(|| inode.open(false));
        if let Some(opened) = opened.filter(|opened| !opened.as_ref().is_err_and(is_refused)) {
            let (file, mut magic) = (opened.ok()?, [0; 4]);
            if traits.only_root_writes() || file.read_exact_at(&mut magic, 0).is_ok() && magic == *b"\x7fELF"
            {
                (file_system.is_network() || lease::has_writers(file.as_fd()) == Ok(false)).then_some(())?;
                key = Some(ContentKey { version, is_public: traits.is_public() });
            }
        }
        if key.is_some_and(|key| !self.is_current(inode, &key)) {
            return None;
        }
        let mut examined = self.examined.borrow_mut();
        if examined.len() >= EXAMINED_VERSIONS_MAX {
            examined.clear();
        }
        examined.insert(version, key);
        key
    }

    /// Returns the key of a file that the process has open for reading. It does not open the file again, since that would
    /// withdraw its snapshot.
    pub(crate) fn key_of_open_file(&self, pid: LocalPid, file: &File, now: SystemTime) -> Option<ContentKey> {
        let inode =
            PinnedFile::from_descriptor(LocalPid::own(), file.as_raw_fd().unsigned_abs().into()).ok()?;
        let file_system =
            self.mounts.kind_of(pid, &inode).filter(|kind| kind.has(Capability::ReliableChangeTime))?;
        let metadata = file.metadata().ok()?;
        let version = Self::version(self.boot, &metadata)?;
        let traits = FileTraits::of_settled(file.as_fd(), file_system, &metadata, version, now)?;
        // Data files are never shared, so that no user can tell from a guest's speed what another has read.
        let key = ContentKey { version, is_public: false };
        let is_stable = traits.has_reliable_ctime() && lease::is_known_unwritten(file.as_fd());
        (is_stable && has_version(file.metadata(), &key)).then_some(key)
    }

    /// Returns whether a file still has this key.
    pub(super) fn is_current(&self, inode: &PinnedFile, key: &ContentKey) -> bool {
        has_version(inode.metadata(), key)
    }

    /// Returns the version of a regular file.
    fn version(boot: u64, metadata: &Metadata) -> Option<FileVersion> {
        let born = metadata.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok());
        let changed_ns = metadata.ctime().checked_mul(1_000_000_000)?.checked_add(metadata.ctime_nsec())?;
        metadata.is_file().then_some(FileVersion {
            boot,
            device: metadata.dev(),
            inode: metadata.ino(),
            born_ns: u64::try_from(born.unwrap_or_default().as_nanos()).ok()?,
            changed_ns: u64::try_from(changed_ns).ok()?,
            bytes: metadata.len(),
        })
    }
}

/// Returns whether these are the attributes of the version that a key names.
pub(crate) fn has_version(metadata: io::Result<Metadata>, key: &ContentKey) -> bool {
    metadata.is_ok_and(|metadata| ContentKeys::version(key.version.boot, &metadata) == Some(key.version))
}

impl FileTraits {
    /// Returns the traits of a file, unless it has changed too recently.
    fn of_settled(
        file: BorrowedFd<'_>,
        file_system: FileSystem,
        metadata: &Metadata,
        version: FileVersion,
        now: SystemTime,
    ) -> Option<FileTraits> {
        let age = now.duration_since(UNIX_EPOCH + Duration::from_nanos(version.changed_ns)).ok()?;
        (age >= UNCHANGED_TIME_MIN).then_some(())?;
        Some(FileTraits {
            file_system,
            is_nosuid: file_system.is_network()
                || fstatvfs(file).ok()?.f_flag.contains(StatVfsMountFlags::NOSUID),
            has_birth_time: version.born_ns != 0,
            has_subsecond_ctime: metadata.ctime_nsec() != 0,
            owner: metadata.uid(),
            mode: metadata.mode(),
        })
    }

    /// The group bits are also the upper limit (mask) of an ACL.
    fn only_root_writes(self) -> bool {
        self.owner == 0 && self.mode & (libc::S_IWGRP | libc::S_IWOTH) == 0
    }

    fn is_on_local_disk(self) -> bool {
        self.file_system.has(Capability::ReliableChangeTime)
    }

    /// On overlayfs, a lease does not reveal a writable mapping whose descriptor is closed, so only files that no user can
    /// write qualify. A layer without birth times is an image such as squashfs or erofs, whose timestamps are often fixed. A
    /// server with whole seconds may export such an image, and if its clock is behind, it can give two versions the same time.
    fn has_reliable_ctime(self) -> bool {
        self.is_on_local_disk()
            || self.file_system.has(Capability::ChangeTimeAtOpen) && self.has_subsecond_ctime
            || self.file_system == FileSystem::Overlay && self.only_root_writes() && self.has_birth_time
    }

    /// A user can forge all attributes on an overlay of their own or on removable media, which are mounted `nosuid`.
    /// Such files must not reach other users.
    fn is_public(self) -> bool {
        self.is_on_local_disk()
            && !self.is_nosuid
            && self.only_root_writes()
            && self.mode & libc::S_IROTH != 0
    }
}

/// Minimum time since the last change of a file that gets a key. Some file systems count whole seconds.
const UNCHANGED_TIME_MIN: Duration = Duration::from_secs(2);

/// Maximum number of file versions that a warden remembers.
const EXAMINED_VERSIONS_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    fn pin(path: &Path) -> PinnedFile {
        let file = File::open(path).unwrap();
        PinnedFile::from_descriptor(LocalPid::own(), file.as_raw_fd().unsigned_abs().into()).unwrap()
    }

    #[test]
    fn only_roots_readable_files_on_trusted_mounts_are_public() {
        let library = FileTraits {
            file_system: FileSystem::Ext4,
            is_nosuid: false,
            has_birth_time: true,
            has_subsecond_ctime: true,
            owner: 0,
            mode: 0o644,
        };
        let layer = FileTraits { file_system: FileSystem::Overlay, ..library };
        for file_system in [FileSystem::Ext4, FileSystem::Xfs, FileSystem::Btrfs] {
            let library = FileTraits { file_system, ..library };
            assert!(library.has_reliable_ctime() && library.is_public());
        }
        let exported = FileTraits { file_system: FileSystem::Nfs, ..library };
        assert!(!FileTraits { has_subsecond_ctime: false, ..exported }.has_reliable_ctime());
        for private in [
            layer,
            exported,
            FileTraits { file_system: FileSystem::Zfs, ..library },
            FileTraits { is_nosuid: true, ..library },
            FileTraits { owner: 7, ..library },
            FileTraits { mode: 0o664, ..library },
            FileTraits { mode: 0o640, ..library },
        ] {
            assert!(private.has_reliable_ctime() && !private.is_public(), "{private:?}");
        }
        assert!(!FileTraits { owner: 7, ..layer }.has_reliable_ctime());
        assert!(!FileTraits { has_birth_time: false, ..layer }.has_reliable_ctime());
        assert!(!FileTraits { file_system: FileSystem::Tmpfs, ..library }.has_reliable_ctime());
    }

    #[test]
    fn a_key_needs_an_old_file_without_writers_and_ends_with_a_change() {
        // The directory of the build is more likely than /tmp to be on a disk.
        let dir = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
        let (path, keys) = (dir.path().join("library"), ContentKeys::new());
        fs::write(&path, b"\x7fELF").unwrap();
        let (inode, later) = (pin(&path), SystemTime::now() + 2 * UNCHANGED_TIME_MIN);
        let metadata = inode.metadata().unwrap();
        assert_eq!(keys.key_of(LocalPid::own(), &inode, metadata.modified().unwrap()), None);
        let writer = File::options().write(true).open(&path).unwrap();
        assert_eq!(keys.key_of(LocalPid::own(), &inode, later), None);
        drop(writer);

        let file_system = FileSystem::of_file(&inode);
        let traits = FileTraits {
            file_system,
            is_nosuid: false,
            has_birth_time: metadata.created().is_ok(),
            has_subsecond_ctime: metadata.ctime_nsec() != 0,
            owner: metadata.uid(),
            mode: metadata.mode(),
        };
        let key = keys.key_of(LocalPid::own(), &inode, later);
        let is_on_known_mount = keys.mounts.kind_of(LocalPid::own(), &inode).is_some();
        assert_eq!(key.is_some(), is_on_known_mount && traits.has_reliable_ctime());
        if let Some(key) = key {
            assert!(keys.is_current(&inode, &key));
            fs::write(&path, b"\x7fELF, second edition").unwrap();
            assert!(!keys.is_current(&inode, &key));
        }
    }
}
