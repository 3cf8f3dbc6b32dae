//! The one table of what homing may rely on in each kind of file system.

use std::fs::File;
use std::io::IoSliceMut;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;

use rustix::io::{ReadWriteFlags, preadv2};

use crate::kernel_version::kernel_version;

/// A kind of file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    /// ext2, ext3 and ext4, which have one driver.
    Ext4,
    /// XFS.
    Xfs,
    /// btrfs.
    Btrfs,
    /// tmpfs, which also backs memfds and shared anonymous memory.
    Tmpfs,
    /// overlayfs.
    Overlay,
    /// ZFS.
    Zfs,
    /// NFS.
    Nfs,
    /// SMB.
    Smb,
    /// Another one that is known to need no server.
    OtherLocal,
    /// Any other, such as FUSE.
    Other,
}

/// Something that homing relies on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// No other machine can rename a directory, and checking its permissions waits for no server.
    LocalDirectories,
    /// inotify(7) reports every change of a name.
    WatchedNames,
    /// inotify(7) and file leases reveal every change of a file's attributes and content. Inspecting or closing a file
    /// waits for no server.
    WatchedFiles,
    /// A read of cached data waits for no writer.
    UnlockedReads,
    /// Free space and the absence of quotas make a write all but certain to succeed.
    PredictableWrites,
    /// The change time is set before every change of a file's content, and a file lease reveals every writer.
    ReliableChangeTime,
    /// A change of a file's content has set its change time before this machine's page cache shows it to a new `open`.
    ChangeTimeAtOpen,
    /// An offset in a directory is followed by the same entries in every open, whatever has been added or removed.
    StableOffsets,
    /// Every change of a directory's entries sets its change time.
    DirectoryChangeTime,
}

impl FileSystem {
    /// Returns the file system with this `f_type` of statfs(2). It takes [`FileSystem::OtherLocal`] for any other.
    #[must_use]
    pub fn from_magic(magic: i64) -> FileSystem {
        match magic {
            libc::EXT4_SUPER_MAGIC => FileSystem::Ext4,
            libc::XFS_SUPER_MAGIC => FileSystem::Xfs,
            libc::BTRFS_SUPER_MAGIC => FileSystem::Btrfs,
            libc::TMPFS_MAGIC => FileSystem::Tmpfs,
            libc::OVERLAYFS_SUPER_MAGIC => FileSystem::Overlay,
            ZFS_MAGIC => FileSystem::Zfs,
            libc::NFS_SUPER_MAGIC => FileSystem::Nfs,
            CIFS_MAGIC | SMB2_MAGIC => FileSystem::Smb,
            _ => FileSystem::Other,
        }
    }

    /// Returns the file system with this name in a mount table.
    #[must_use]
    pub fn from_name(name: &[u8]) -> FileSystem {
        match name {
            b"ext2" | b"ext3" | b"ext4" => FileSystem::Ext4,
            b"xfs" => FileSystem::Xfs,
            b"btrfs" => FileSystem::Btrfs,
            b"tmpfs" => FileSystem::Tmpfs,
            b"overlay" => FileSystem::Overlay,
            b"nfs" | b"nfs4" => FileSystem::Nfs,
            b"cifs" | b"smb3" => FileSystem::Smb,
            b"zfs" => FileSystem::Zfs,
            b"f2fs" | b"bcachefs" | b"ramfs" | b"rootfs" | b"squashfs" | b"erofs" => FileSystem::OtherLocal,
            _ => FileSystem::Other,
        }
    }

    /// Returns whether the file system with this name in a mount table is known to write to a disk of this machine.
    pub(crate) fn is_local_disk(name: &[u8]) -> bool {
        use FileSystem::{Btrfs, Ext4, Xfs, Zfs};
        matches!(FileSystem::from_name(name), Ext4 | Xfs | Btrfs | Zfs)
            || matches!(name, b"f2fs" | b"bcachefs" | b"vfat" | b"exfat" | b"ntfs3")
    }

    /// Returns the file system of a file. This can wait for a file server.
    pub fn of_file(file: impl AsFd) -> FileSystem {
        rustix::fs::fstatfs(file).map_or(FileSystem::Other, |system| FileSystem::from_magic(system.f_type))
    }

    /// Returns whether other machines use the same files, so that a file lease says nothing about writers.
    #[must_use]
    pub fn is_network(self) -> bool {
        matches!(self, FileSystem::Nfs | FileSystem::Smb)
    }

    /// Returns whether homing may rely on something here.
    #[must_use]
    pub fn has(self, capability: Capability) -> bool {
        self.why_not(capability).is_none()
    }

    /// Returns why homing may not rely on something here.
    #[must_use]
    pub fn why_not(self, capability: Capability) -> Option<&'static str> {
        use Capability::{
            ChangeTimeAtOpen, DirectoryChangeTime, LocalDirectories, PredictableWrites, ReliableChangeTime,
            StableOffsets, UnlockedReads, WatchedNames,
        };
        Some(match (self, capability) {
            (FileSystem::Xfs, UnlockedReads) => "XFS locks a file for each write",
            (FileSystem::Xfs, PredictableWrites) => "XFS has its own quotas, which homing does not read",
            (FileSystem::Btrfs, PredictableWrites) => "btrfs cannot predict its free space",
            (FileSystem::Tmpfs, ReliableChangeTime | ChangeTimeAtOpen) => {
                "a write through a mapping can leave tmpfs's times unchanged"
            }
            (FileSystem::Btrfs, StableOffsets) => "btrfs omits the entries that are newer than the open",
            (FileSystem::Tmpfs, StableOffsets) if kernel_version() < (6, 14) => {
                "tmpfs counts the entries, or omits those that are newer than the open"
            }
            (
                FileSystem::Overlay | FileSystem::Smb | FileSystem::OtherLocal | FileSystem::Other,
                StableOffsets,
            ) => "the file system may count the entries",
            (FileSystem::Ext4 | FileSystem::Xfs | FileSystem::Btrfs | FileSystem::Tmpfs, _) => return None,
            (FileSystem::Overlay, WatchedNames | DirectoryChangeTime)
            | (FileSystem::Zfs | FileSystem::Nfs, ChangeTimeAtOpen | StableOffsets)
            | (FileSystem::Overlay | FileSystem::Zfs | FileSystem::OtherLocal, LocalDirectories) => {
                return None;
            }
            (FileSystem::Overlay, _) => {
                "overlayfs copies a file up without an event, and its leases miss some writers"
            }
            (FileSystem::Zfs, _) => "a rollback changes the files of ZFS without an event",
            (FileSystem::Nfs | FileSystem::Smb, _) => "other machines can change the files",
            (FileSystem::OtherLocal | FileSystem::Other, _) => {
                "homing does not know how this file system reports changes"
            }
        })
    }

    /// Fills `buffer` from a part of a file that is in the page cache. Returns false if that fails or would wait for a writer.
    #[must_use]
    pub fn read_cached(self, file: &File, buffer: &mut [u8], offset: u64) -> bool {
        if self.has(Capability::UnlockedReads) {
            return file.read_exact_at(buffer, offset).is_ok();
        }
        let length = buffer.len();
        preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) == Ok(length)
    }
}

const ZFS_MAGIC: i64 = 0x2fc1_2fc1;
const CIFS_MAGIC: i64 = 0xff53_4d42;
const SMB2_MAGIC: i64 = 0xfe53_4d42;
