//! Decides from the mount table what can be promised on each mount, without asking its file system.

use std::collections::{HashMap, HashSet};
use std::io;

use machine::file_system::{Capability, FileSystem};
use machine::pid::LocalPid;
use machine::procfs::{self, MountLine};

use crate::protocol::Name;

/// The mounts that a thread sees. One is *supported* if inotify(7) reports every change of a name on it.
#[derive(Debug, Default)]
pub(super) struct Mounts {
    /// Every mount, with the reason if it is not supported.
    by_id: HashMap<u64, (Mount, Option<&'static str>)>,
    /// The last component of every mount point. A listing shows the file that such a mount covers.
    mount_point_names: HashSet<Name>,
    /// The mount points of the supported mounts.
    mount_points: Vec<Vec<u8>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mount {
    pub(super) file_system: FileSystem,
    /// Whether a read can change a file's access time.
    pub(super) updates_atime: bool,
    /// Whether the mount's root has a name elsewhere, by which it can be removed without an event.
    pub(super) is_subtree: bool,
}

impl Mounts {
    /// Reads the mounts that a thread sees.
    pub(super) fn read(tid: LocalPid) -> io::Result<Mounts> {
        Ok(Mounts::parse(&procfs::mount_table(tid)?))
    }

    /// Parses a table in the format of proc_pid_mountinfo(5).
    fn parse(table: &[u8]) -> Mounts {
        let lines: Vec<MountLine<'_>> = MountLine::all(table).collect();
        // Opening a file in /dev/shm can bring the family that maps it home.
        let shm_devices: Vec<_> =
            lines.iter().filter(|line| line.mount_point == b"/dev/shm").map(|line| line.device).collect();
        let refusal = |line: &MountLine<'_>| {
            line.why_uncached().or(shm_devices.contains(&line.device).then_some("the mount is /dev/shm"))
        };
        let supported = lines.iter().filter(|line| refusal(line).is_none());
        let names = lines.iter().filter_map(|line| {
            Some(line.unescaped_mount_point().rsplit(|byte| *byte == b'/').next()?.to_vec())
        });
        Mounts {
            by_id: lines.iter().map(|line| (line.id, (Mount::from_line(line), refusal(line)))).collect(),
            mount_points: supported.map(MountLine::unescaped_mount_point).collect(),
            mount_point_names: names.collect(),
        }
    }

    /// Returns a mount if it is supported.
    pub(super) fn get(&self, id: u64) -> Option<Mount> {
        self.by_id.get(&id).and_then(|(mount, refusal)| refusal.is_none().then_some(*mount))
    }

    pub(super) fn is_local(&self, id: u64) -> bool {
        self.by_id.get(&id).is_some_and(|(mount, _)| mount.file_system.has(Capability::LocalDirectories))
    }

    pub(super) fn why_unsupported(&self, id: u64) -> Option<&'static str> {
        self.by_id.get(&id)?.1
    }

    /// Returns whether there is a supported mount below the entry `name` of the directory with this path.
    pub(super) fn has_mount_below(&self, directory: &[u8], name: &[u8]) -> bool {
        let prefix = [directory.strip_suffix(b"/").unwrap_or(directory), b"/", name, b"/"].concat();
        self.mount_points.iter().any(|mount_point| mount_point.starts_with(&prefix))
    }

    pub(super) fn may_be_mount_point(&self, name: &[u8]) -> bool {
        self.mount_point_names.contains(name)
    }
}

impl Mount {
    fn from_line(line: &MountLine<'_>) -> Mount {
        Mount {
            file_system: line.file_system,
            updates_atime: line.updates_atime(),
            is_subtree: line.root != b"/",
        }
    }

    /// Returns whether attributes and content can be promised, besides names.
    pub(super) fn has_stable_files(self) -> bool {
        self.file_system.has(Capability::WatchedFiles)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_mounts_with_usual_options_are_supported() {
        let mounts = Mounts::parse(
            b"1 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n\
            2 1 0:40 / /net\xff rw,relatime - nfs4 server:/ rw\n\
            3 1 0:41 / /a\\040-\\040ext4 rw,relatime - fuse.ext4 ext4 rw\n\
            4 1 0:42 / /strict rw - tmpfs tmpfs rw\n\
            5 1 0:43 / /dev/shm rw,relatime - tmpfs tmpfs rw\n\
            6 1 0:43 /part /shm-again rw,relatime - tmpfs tmpfs rw\n\
            7 1 0:44 / /links rw,relatime,nosymfollow - tmpfs tmpfs rw\n\
            8 1 0:45 / /merged rw,noatime - overlay overlay rw\n\
            9 1 254:0 /usr /bound ro - ext4 /dev/vda rw\n",
        );
        let mount =
            |file_system, updates_atime, is_subtree| Some(Mount { file_system, updates_atime, is_subtree });
        assert_eq!([2, 3, 4, 5, 6, 7].map(|id| mounts.get(id)), [None; 6]);
        assert_eq!(
            [1, 8, 9].map(|id| mounts.get(id)),
            [
                mount(FileSystem::Ext4, true, false),
                mount(FileSystem::Overlay, false, false),
                mount(FileSystem::Ext4, false, true)
            ]
        );
        assert_eq!([1, 4].map(|id| mounts.why_unsupported(id)), [None, Some("the mount has strictatime")]);
        assert!(mounts.may_be_mount_point(b"a - ext4") && mounts.may_be_mount_point(b"net\xff"));
        assert!(!mounts.may_be_mount_point(b"dev"));
    }
}
