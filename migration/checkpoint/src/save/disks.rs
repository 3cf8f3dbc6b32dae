//! Makes the files that a tree has written and closed, which are unknown, as durable as its checkpoint.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use machine::procfs::MountLine;
use machine::user_files::PathFd;
use rustix::fs::{Access, AtFlags, CWD, OFlags, accessat, syncfs};

use crate::caller::Mounts;

/// Syncs the local file systems in a mount table. A file server has got a file's data when it was closed, and may not answer.
pub(super) fn sync_local(table: &[u8], mounts: &Mounts) -> io::Result<()> {
    let mut synced = HashSet::new();
    // The tree cannot have written at a mount point that is closed to its user, such as `/boot/efi`.
    let is_reachable = |top: &io::Result<PathFd>| match top {
        Ok(top) => [Access::EXEC_OK, Access::WRITE_OK].into_iter().any(|access| {
            accessat(CWD, top.proc_fd_path(), access, AtFlags::EACCESS) != Err(rustix::io::Errno::ACCESS)
        }),
        Err(error) => error.kind() != io::ErrorKind::PermissionDenied,
    };
    let open = |disk: MountLine<'_>| {
        mounts.root.open_in_root(&PathBuf::from(OsString::from_vec(disk.unescaped_mount_point())))
    };
    let disks =
        MountLine::all(table).filter(MountLine::is_writable_disk).map(|disk| (disk.device, open(disk)));
    let disks: Vec<_> = disks.filter(|(_, top)| is_reachable(top)).collect();
    for (device, top) in &disks {
        if !synced.contains(device)
            && let Ok(top) = top
            && (top.metadata().is_dir() || top.metadata().is_file())
            && let Ok(opened) = top.reopen(OFlags::RDONLY | OFlags::NONBLOCK)
        {
            syncfs(opened)?;
            synced.insert(device);
        }
    }
    // A user who may search a directory need not be able to read it.
    if disks.iter().any(|(device, _)| !synced.contains(device)) {
        rustix::fs::sync();
    }
    Ok(())
}
