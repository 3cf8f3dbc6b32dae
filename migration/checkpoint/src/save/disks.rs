//! Makes the files that a tree has written and closed, which are unknown, as durable as its checkpoint.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use machine::procfs::{self, MountLine};
use rustix::fs::{Access, AtFlags, CWD, Mode, OFlags, accessat, open, syncfs};
use rustix::io::Errno;

/// Syncs the local file systems. A file server has got a file's data when it was closed, and may not answer.
pub(super) fn sync_local() -> io::Result<()> {
    let (table, mut synced) = (procfs::mount_table("self")?, HashSet::new());
    // The tree cannot have written at a mount point that is closed to its user, such as `/boot/efi`.
    let is_reachable = |path: &PathBuf| {
        [Access::EXEC_OK, Access::WRITE_OK]
            .into_iter()
            .any(|access| accessat(CWD, path, access, AtFlags::EACCESS) != Err(Errno::ACCESS))
    };
    let disks = MountLine::all(&table).filter(MountLine::is_writable_disk);
    let disks =
        disks.map(|disk| (disk.device, PathBuf::from(OsString::from_vec(disk.unescaped_mount_point()))));
    let disks: Vec<_> = disks.filter(|(_, path)| is_reachable(path)).collect();
    for (device, path) in &disks {
        if !synced.contains(device)
            && let Ok(root) = open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())
        {
            syncfs(root)?;
            synced.insert(device);
        }
    }
    // A user who may search a directory need not be able to read it.
    if disks.iter().any(|(device, _)| !synced.contains(device)) {
        rustix::fs::sync();
    }
    Ok(())
}
