//! Decides which mapped or read files a guest may keep in its [page store](crate::store), and names their content.
//!
//! A key contains the file's ctime. It is given only to a file that has no writer and whose ctime is older than the
//! granularity of any timestamp. A later writer of the file must open it first, and the kernel then sets a new ctime
//! before it changes a byte.
//!
//! On NFS, writers cannot be found. The client's kernel keeps its own copy of a file for as long as an `open` finds the
//! same attributes, so a key gives the same close-to-open consistency.
//!
//! A mapped data file has a key only while the warden holds a lease on it, so that no writer can overtake a stored page.
//! Where the ctime is not enough, that key also contains the file's [generation](super::generations).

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
use migration::travel::name_caches::NssCache;
use migration::travel::pages::PAGE;
use rustix::fs::{StatVfsMountFlags, fstatvfs, major, minor};

use super::files::file_mappings;
use super::generations::Generations;
use super::leases::{FileLeases, file_id};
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

    /// Returns the mappings of a process that overlap `range` and whose files have a key.
    pub(crate) fn describe(
        &self,
        pid: LocalPid,
        range: Range<u64>,
        leases: &FileLeases,
    ) -> Vec<MappedContent> {
        let mut maps = file_mappings(pid, range).unwrap_or_default();
        maps.retain(|map| !map.is_shared || leases.has_leases());
        let mut previous: Option<ContentKey> = None;
        let described = maps.into_iter().take(DESCRIBED_MAPPINGS_MAX).filter_map(|map| {
            // The segments of a file are neighbours. The listed numbers are not unique among the subvolumes of btrfs,
            // but there they also differ from those in the key. NFS can repeat both, and has no public keys.
            let is_same_file = |key: &ContentKey| {
                let FileVersion { device, inode, .. } = key.version;
                [major(device), minor(device)] == map.device && inode == map.inode && !map.is_shared
            };
            let key = previous.filter(is_same_file).or_else(|| {
                let inode = PinnedFile::from_mapping(pid, map.range.clone()).ok()?;
                self.key_of_mapping(pid, &inode, map.is_shared, leases)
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
        (address, part): (u64, &Range<u64>),
        is_shared: bool,
        leases: &FileLeases,
    ) -> Option<MappedContent> {
        let range = address..address.checked_add(part.end - part.start)?.checked_next_multiple_of(PAGE)?;
        let Ok(inode) = PinnedFile::from_mapping(pid, range.clone()) else {
            // The kernel has merged the mapping with a neighbour.
            return self.describe(pid, address..address + PAGE, leases).pop();
        };
        let key = self.key_of_mapping(pid, &inode, is_shared, leases)?;
        Some(MappedContent { range, key, offset: part.start })
    }

    /// Returns the key of the current version of a file that the process maps, if it may be stored.
    pub(super) fn key_of_mapping(
        &self,
        pid: LocalPid,
        inode: &PinnedFile,
        is_shared: bool,
        leases: &FileLeases,
    ) -> Option<ContentKey> {
        let key = if is_shared { None } else { self.key_of(pid, inode, SystemTime::now()) };
        key.or_else(|| self.key_of_leased_file(pid, inode, leases))
    }

    /// Returns whether the file of a mapping still has this key.
    pub(super) fn is_current(
        &self,
        pid: LocalPid,
        inode: &PinnedFile,
        key: &ContentKey,
        leases: &FileLeases,
    ) -> bool {
        if key.is_mapped_data {
            self.key_of_leased_file(pid, inode, leases) == Some(*key)
        } else {
            has_version(inode.metadata(), key)
        }
    }

    fn key_of_leased_file(
        &self,
        pid: LocalPid,
        inode: &PinnedFile,
        leases: &FileLeases,
    ) -> Option<ContentKey> {
        leases.has_leases().then_some(())?;
        // This also excludes a memfd, whose lease misses writers, because no process sees its mount.
        let file_system =
            self.mounts.kind_of(pid, inode).filter(|kind| kind.has(Capability::WatchedFiles))?;
        let file = leases.leased_file(file_id(&inode.metadata().ok()?))?;
        (lease::is_intact(file.as_fd()) && NssCache::from_path(&inode.name().ok()?).is_none())
            .then_some(())?;
        let mut version = Self::version(self.boot, &file.metadata().ok()?)?;
        (version.bytes >= MAPPED_DATA_BYTES_MIN).then_some(())?;
        let generations = Generations::of_warden(pid)?;
        // Measured at a fixed time, the age does not give a new file a second key when it has settled.
        let reference_time = generations.created_at().min(SystemTime::now());
        if !(file_system.has(Capability::ReliableChangeTime) && is_settled(version, reference_time)) {
            let mut hasher = DefaultHasher::new();
            (self.boot, generations.created_at(), generations.current(&file)?).hash(&mut hasher);
            version.boot = hasher.finish();
        }
        Some(ContentKey { version, is_public: false, is_mapped_data: true })
    }

    /// Returns the key of a program, a library or a file that only root can write.
    fn key_of(&self, pid: LocalPid, inode: &PinnedFile, now: SystemTime) -> Option<ContentKey> {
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
                key = Some(ContentKey { version, is_public: traits.is_public(), is_mapped_data: false });
            }
        }
        if key.is_some_and(|key| !has_version(inode.metadata(), &key)) {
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
        let key = ContentKey { version, is_public: false, is_mapped_data: false };
        let is_stable = traits.has_reliable_ctime() && lease::is_known_unwritten(file.as_fd());
        (is_stable && has_version(file.metadata(), &key)).then_some(key)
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

/// Returns whether any change after `now` gives the file another ctime.
fn is_settled(version: FileVersion, now: SystemTime) -> bool {
    UNIX_EPOCH + Duration::from_nanos(version.changed_ns) + UNCHANGED_TIME_MIN <= now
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
        is_settled(version, now).then_some(())?;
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

/// Minimum size of a mapped data file that gets a key. A smaller one takes only a fetch or two.
const MAPPED_DATA_BYTES_MIN: u64 = 64 << 10;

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
            assert!(has_version(inode.metadata(), &key));
            fs::write(&path, b"\x7fELF, second edition").unwrap();
            assert!(!has_version(inode.metadata(), &key));
        }
    }
}
