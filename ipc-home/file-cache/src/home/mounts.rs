//! Decides from the mount table what can be promised on each mount, without asking its file system.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read};

use machine::pid::LocalPid;

use crate::protocol::Name;

/// The mounts on which inotify(7) reports every change of a name.
#[derive(Debug, Default)]
pub(super) struct Mounts {
    by_id: HashMap<u64, Mount>,
    /// The last component of every mount point. A listing shows the file that such a mount covers.
    mount_point_names: HashSet<Name>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mount {
    /// Whether attributes and content can be promised too. On overlayfs, a copy-up changes attributes without an event,
    /// and a file lease misses some writers.
    pub(super) has_stable_files: bool,
    /// Whether a read can change a file's access time.
    pub(super) updates_atime: bool,
    /// Whether the mount's root has a name elsewhere, by which it can be removed without an event.
    pub(super) is_subtree: bool,
}

impl Mounts {
    /// Reads the mounts that a thread sees.
    pub(super) fn read(tid: LocalPid) -> io::Result<Mounts> {
        let mut table = Vec::new();
        File::open(format!("/proc/{tid}/mountinfo"))?.take(TABLE_BYTES_MAX as u64).read_to_end(&mut table)?;
        if table.len() == TABLE_BYTES_MAX {
            return Err(io::Error::other("the mount table is too large"));
        }
        Ok(Mounts::parse(&table))
    }

    /// Parses a table in the format of proc_pid_mountinfo(5).
    fn parse(table: &[u8]) -> Mounts {
        let lines: Vec<Line<'_>> = table.split(|byte| *byte == b'\n').filter_map(Line::parse).collect();
        // Opening a file in /dev/shm can bring the family that maps it home.
        let shm_devices: Vec<_> =
            lines.iter().filter(|line| line.mount_point == b"/dev/shm").map(|line| line.device).collect();
        let supported = lines.iter().filter(|line| !shm_devices.contains(&line.device));
        let names = lines.iter().filter_map(|line| line.mount_point.rsplit(|byte| *byte == b'/').next());
        Mounts {
            by_id: supported.filter_map(|line| Some((line.id, line.mount()?))).collect(),
            mount_point_names: names.map(unescape).collect(),
        }
    }

    pub(super) fn get(&self, id: u64) -> Option<Mount> {
        self.by_id.get(&id).copied()
    }

    pub(super) fn may_be_mount_point(&self, name: &[u8]) -> bool {
        self.mount_point_names.contains(name)
    }
}

struct Line<'a> {
    id: u64,
    device: &'a [u8],
    root: &'a [u8],
    mount_point: &'a [u8],
    options: &'a [u8],
    file_system: &'a [u8],
}

impl Line<'_> {
    fn parse(line: &[u8]) -> Option<Line<'_>> {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let [id, _, device, root, mount_point, options, ref rest @ ..] = fields[..] else { return None };
        let file_system = rest.iter().skip_while(|field| **field != b"-").nth(1)?;
        Some(Line {
            id: str::from_utf8(id).ok()?.parse().ok()?,
            device,
            root,
            mount_point,
            options,
            file_system,
        })
    }

    fn mount(&self) -> Option<Mount> {
        let has = |wanted: &[u8]| self.options.split(|byte| *byte == b',').any(|option| option == wanted);
        let has_stable_files = match self.file_system {
            b"ext4" | b"tmpfs" => true,
            b"overlay" => false,
            _ => return None,
        };
        let updates_atime = !has(b"noatime") && !has(b"ro");
        let is_strictatime = updates_atime && !has(b"relatime");
        let is_usual = !is_strictatime && !has(b"nosymfollow") && !has(b"idmapped");
        is_usual.then_some(Mount { has_stable_files, updates_atime, is_subtree: self.root != b"/" })
    }
}

/// Replaces the kernel's octal escapes.
fn unescape(mut text: &[u8]) -> Name {
    let mut name = Vec::new();
    while let Some((&first, rest)) = text.split_first() {
        let digits = rest.get(..3).filter(|_| first == b'\\');
        let escaped = digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        name.push(escaped.unwrap_or(first));
        text = if escaped.is_some() { &rest[3..] } else { rest };
    }
    name
}

const TABLE_BYTES_MAX: usize = 1 << 20;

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
        let mount = |has_stable_files, updates_atime, is_subtree| {
            Some(Mount { has_stable_files, updates_atime, is_subtree })
        };
        assert_eq!([2, 3, 4, 5, 6, 7].map(|id| mounts.get(id)), [None; 6]);
        assert_eq!(
            [1, 8, 9].map(|id| mounts.get(id)),
            [mount(true, true, false), mount(false, false, false), mount(true, false, true)]
        );
        assert!(mounts.may_be_mount_point(b"a - ext4") && mounts.may_be_mount_point(b"net\xff"));
        assert!(!mounts.may_be_mount_point(b"dev"));
    }
}
