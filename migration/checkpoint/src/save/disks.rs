//! Makes the files that a tree has written and closed, which are unknown, as durable as its checkpoint.

use std::collections::HashSet;
use std::fs::File;
use std::io;

use machine::procfs;

/// Syncs the local file systems. A file server has got a file's data when it was closed, and may not answer.
pub(super) fn sync_local() -> io::Result<()> {
    let (mounts, mut synced) = (procfs::read_text("/proc/self/mountinfo")?, HashSet::new());
    let disks: Vec<(&str, &str)> = mounts.lines().filter_map(parse_disk).collect();
    for (device, mount_point) in &disks {
        if !synced.contains(device)
            && File::open(mount_point).is_ok_and(|root| rustix::fs::syncfs(root).is_ok())
        {
            synced.insert(device);
        }
    }
    // The user cannot open every mount point.
    if disks.iter().any(|(device, _)| !synced.contains(device)) {
        rustix::fs::sync();
    }
    Ok(())
}

/// Returns the device and the mount point in a line of `mountinfo`, if that is a writable local disk.
fn parse_disk(line: &str) -> Option<(&str, &str)> {
    let (mount, file_system) = line.split_once(" - ")?;
    let [_, _, device, _, mount_point, options, ..] = mount.split(' ').collect::<Vec<_>>()[..] else {
        return None;
    };
    (options.starts_with("rw") && LOCAL_TYPES.contains(&file_system.split(' ').next()?))
        .then_some((device, mount_point))
}

const LOCAL_TYPES: [&str; 11] =
    ["ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "vfat", "exfat", "ntfs3"];
