//! Makes the files that a tree has written and closed, which are unknown, as durable as its checkpoint.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;

use machine::procfs::{self, MountLine};

/// Syncs the local file systems. A file server has got a file's data when it was closed, and may not answer.
pub(super) fn sync_local() -> io::Result<()> {
    let (table, mut synced) = (procfs::mount_table("self")?, HashSet::new());
    let disks: Vec<MountLine<'_>> = MountLine::all(&table).filter(MountLine::is_writable_disk).collect();
    for disk in &disks {
        let open = || File::open(OsStr::from_bytes(&disk.unescaped_mount_point()));
        if !synced.contains(disk.device) && open().is_ok_and(|root| rustix::fs::syncfs(root).is_ok()) {
            synced.insert(disk.device);
        }
    }
    // The user cannot open every mount point.
    if disks.iter().any(|disk| !synced.contains(disk.device)) {
        rustix::fs::sync();
    }
    Ok(())
}
