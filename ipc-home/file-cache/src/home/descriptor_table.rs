//! Reads the descriptor table of a stopped thread.

use std::fs;
use std::os::unix::ffi::OsStringExt;

use machine::pid::LocalPid;
use machine::procfs;
use rustix::fs::{CWD, FileType};
use rustix::process::Resource;

use super::inspect::Inode;
use super::mounts::Mounts;
use crate::protocol::{DescriptorTable, TRACKED_DESCRIPTORS, descriptor_bit};

/// Returns the table, or an empty one that allows nothing if the process has many descriptors. It waits for no file server.
pub(super) fn read(pid: LocalPid, mounts: &Mounts) -> Option<DescriptorTable> {
    let entries = procfs::try_descriptors(pid).ok()?.take(TRACKED_DESCRIPTORS as usize + 1);
    let numbers: Vec<i32> = entries.map(|entry| Some(entry.ok()?.0)).collect::<Option<_>>()?;
    if numbers.len() > TRACKED_DESCRIPTORS as usize {
        return Some(DescriptorTable::default());
    }
    let mut table =
        DescriptorTable { allows_local_opens: can_receive_descriptors(pid), ..Default::default() };
    for fd in numbers {
        let bit = descriptor_bit(fd);
        table.used |= bit;
        let inode = Inode::at(CWD, &format!("/proc/{pid}/fd/{fd}"));
        let is_local =
            |inode: Inode| inode.file_type != FileType::RegularFile || mounts.get(inode.mount_id).is_some();
        table.remote |= if inode.is_ok_and(is_local) { 0 } else { bit };
        match inode {
            Ok(inode) if inode.file_type == FileType::Directory && bit != 0 => {
                table.directories.push((fd, inode.id()));
            }
            Ok(inode) if inode.file_type != FileType::RegularFile => {}
            // Closing any descriptor of a file releases such a lock, so home would have to see that.
            _ => table.allows_local_opens &= !procfs::may_have_posix_lock(pid, fd),
        }
    }
    Some(table)
}

pub(super) fn path_of(pid: LocalPid, fd: i32) -> Option<Vec<u8>> {
    Some(fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok()?.into_os_string().into_vec())
}

/// Returns whether a process can be made to receive a descriptor over a new socket pair, whichever tracked ones it opens.
fn can_receive_descriptors(pid: LocalPid) -> bool {
    let filters = |task: &str| procfs::status_value(task, "Seccomp_filters").ok();
    let limit = procfs::resource_limit(pid, Resource::Nofile).and_then(|limit| limit.current);
    limit.is_some_and(|limit| limit >= u64::from(4 * TRACKED_DESCRIPTORS))
        && filters(&pid.to_string()) == filters("self")
}
