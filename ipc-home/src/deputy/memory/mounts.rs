//! Finds the kind of file system that holds a file, without asking that file system.
//!
//! fstat(2) and statfs(2) wait for the server of a FUSE mount, with which a user could stop the warden's event loop.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::time::{Duration, Instant};

use machine::file_system::{Capability, FileSystem};
use machine::pid::LocalPid;
use machine::procfs::{self, MountLine};
use migration::pinned::PinnedFile;
use rustix::fs::{AtFlags, Statx, StatxFlags, statx};

/// The mounts that were looked up recently.
#[derive(Debug, Default)]
pub(crate) struct Mounts {
    known: RefCell<HashMap<MountKey, (Instant, Option<Mount>)>>,
}

/// The kernel reuses mount IDs. The device number tells most successors apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct MountKey {
    id: u64,
    device: [u32; 2],
}

#[derive(Clone, Copy, Debug)]
struct Mount {
    file_system: FileSystem,
    allows_keys: bool,
}

impl Mounts {
    /// Returns the file system of a file, or `None` if its mount allows no keys or the process does not see it.
    pub(super) fn kind_of(&self, pid: LocalPid, inode: &PinnedFile) -> Option<FileSystem> {
        let stat =
            statx(inode, c"", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID).ok()?;
        self.mount_of(pid, &stat)?.kind_for_keys()
    }

    /// Returns the file system of a file that the process has open, or `None` if it does not see that mount.
    pub(crate) fn file_system_of(&self, pid: LocalPid, stat: &Statx) -> Option<FileSystem> {
        Some(self.mount_of(pid, stat)?.file_system)
    }

    fn mount_of(&self, pid: LocalPid, stat: &Statx) -> Option<Mount> {
        let key = MountKey { id: stat.stx_mnt_id, device: [stat.stx_dev_major, stat.stx_dev_minor] };
        let (mut known, now) = (self.known.borrow_mut(), Instant::now());
        if let Some((read_at, kind)) = known.get(&key)
            && now.duration_since(*read_at) < REREAD_INTERVAL
        {
            return *kind;
        }
        // The open file keeps its mount's ID from being reused meanwhile.
        let kind = match procfs::mount_table(pid) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            table => find_mount(&table.unwrap_or_default(), key.id),
        };
        if known.len() >= KNOWN_MOUNTS_MAX {
            known.clear();
        }
        known.insert(key, (now, kind));
        kind
    }
}

impl Mount {
    fn kind_for_keys(self) -> Option<FileSystem> {
        self.allows_keys.then_some(self.file_system)
    }
}

/// Returns the mount with this ID in a mount table.
fn find_mount(table: &[u8], id: u64) -> Option<Mount> {
    let mount = MountLine::all(table).find(|mount| mount.id == id)?;
    // The next image on a loop device can repeat all attributes of a file. Loop devices have the major number 7, but
    // their partitions and btrfs show other numbers.
    let is_loop = mount.device.starts_with(b"7:") || mount.source.starts_with(b"/dev/loop");
    let has_keys = matches!(mount.file_system, FileSystem::Overlay | FileSystem::Tmpfs)
        || mount.file_system.has(Capability::ChangeTimeAtOpen);
    Some(Mount { file_system: mount.file_system, allows_keys: has_keys && !is_loop })
}

/// Time after which a mount is looked up again, because another one may have both its ID and its device number.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of mounts that a warden remembers.
const KNOWN_MOUNTS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    fn find_kind(table: &[u8], id: u64) -> Option<FileSystem> {
        find_mount(table, id)?.kind_for_keys()
    }

    #[test]
    fn only_file_systems_that_reveal_changes_have_a_kind() {
        let table: &[u8] = b"10 1 0:40 / /net\xff rw - nfs4 server:/ rw\n\
            1 1 254:0 / / rw shared:1 - ext4 /dev/vda rw\n\
            2 1 0:41 / /merged rw - overlay overlay rw\n\
            5 1 0:43 / /tank rw - zfs tank rw\n\
            6 1 0:44 / /share rw - cifs //server/share rw\n\
            3 1 0:42 / /a\\040-\\040ext4 rw - fuse.ext4 ext4 rw\n";
        assert_eq!(
            [1, 2, 5, 10].map(|id| find_kind(table, id)),
            [FileSystem::Ext4, FileSystem::Overlay, FileSystem::Zfs, FileSystem::Nfs].map(Some)
        );
        assert_eq!([3, 4, 6].map(|id| find_kind(table, id)), [None; 3]);
    }

    #[test]
    fn images_on_loop_devices_have_no_kind() {
        for line in [
            "1 1 7:0 / /image ro - ext4 /dev/disk/by-label/image ro",
            "1 1 259:3 / /image ro - xfs /dev/loop0p1 ro",
            "1 1 0:50 / /image ro - btrfs /dev/loop1 ro",
        ] {
            assert_eq!(find_kind(line.as_bytes(), 1), None, "{line}");
        }
    }
}
