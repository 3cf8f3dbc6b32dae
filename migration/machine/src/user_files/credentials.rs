//! Running file operations with the permissions of a user.

use std::io;

use rustix::process::{Gid, Uid, getegid, geteuid, getgroups};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use crate::pid::KernelPid;
use crate::procfs;
use crate::sys::confine;

/// The IDs by which the kernel checks access to files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    /// User ID.
    pub uid: u32,
    /// Primary group ID.
    pub gid: u32,
    /// Supplementary group IDs.
    pub groups: Vec<u32>,
}

impl Credentials {
    /// Returns the IDs with which a process accesses files.
    ///
    /// # Errors
    /// When the process is gone.
    pub fn of_process(pid: impl KernelPid) -> io::Result<Credentials> {
        Credentials::from_status(&procfs::read_text(format!("/proc/{pid}/status"))?)
    }

    /// Returns the IDs that a user has after logging in. This waits for the name service.
    #[must_use]
    pub fn look_up(uid: u32) -> Credentials {
        let groups = crate::accounts::look_up_groups(uid);
        Credentials { uid, gid: groups.first().copied().unwrap_or(NOGROUP), groups }
    }

    pub(crate) fn from_status(status: &str) -> io::Result<Credentials> {
        let ids = |key| -> Option<Vec<u32>> {
            procfs::parse_status(status, key)?.split_whitespace().map(|id| id.parse().ok()).collect()
        };
        // The file system ID follows the real, effective and saved ones.
        let fs_id = |key| ids(key)?.get(3).copied();
        match (fs_id("Uid"), fs_id("Gid"), ids("Groups")) {
            (Some(uid), Some(gid), Some(groups)) => Ok(Credentials { uid, gid, groups }),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Runs `work` with these effective IDs and without capabilities. Other threads are not affected.
    ///
    /// The real and saved IDs stay root's, so the user can neither signal nor trace the thread. `work` must not start a
    /// thread or a process, which would inherit the IDs. As with any change of IDs, the kernel clears the thread's
    /// parent-death signal. The process is not dumpable afterwards.
    ///
    /// # Errors
    /// Returns the error of `work`; EPERM if the caller is neither root nor that user; EINVAL for the ID -1.
    ///
    /// # Panics
    /// Panics if the previous IDs cannot be restored.
    pub fn run_as<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        if self.uid == geteuid().as_raw() {
            return work();
        }
        // For setresuid(2), -1 means "unchanged".
        if [self.uid, self.gid].iter().chain(&self.groups).any(|id| *id == u32::MAX) {
            return Err(rustix::io::Errno::INVAL.into());
        }
        let (uid, gid, groups) = (geteuid(), getegid(), getgroups()?);
        set_thread_groups(&self.groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
        let _restore = RestoreIdsGuard { uid, gid, groups };
        set_thread_res_gid(None, Gid::from_raw(self.gid), None)?;
        set_thread_res_uid(None, Uid::from_raw(self.uid), None)?;
        work()
    }
}

/// Returns whether the calling thread acts as root, and not only as the root of a user namespace.
#[must_use]
pub fn is_machines_root() -> bool {
    geteuid().is_root() && sees_all_users()
}

/// Returns whether a user ID may stand for any user, root included, whom this process's user namespace does not map.
pub(super) fn is_unmapped(uid: u32) -> bool {
    uid == OVERFLOW_UID && !sees_all_users()
}

fn sees_all_users() -> bool {
    procfs::read_small_file("/proc/self/uid_map")
        .is_none_or(|map| map.split_whitespace().eq(["0", "0", "4294967295"]))
}

/// Guard that restores the thread's previous IDs on drop.
struct RestoreIdsGuard {
    uid: Uid,
    gid: Gid,
    groups: Vec<Gid>,
}

impl Drop for RestoreIdsGuard {
    fn drop(&mut self) {
        set_thread_res_uid(None, self.uid, None)
            .and_then(|()| set_thread_res_gid(None, self.gid, None))
            .and_then(|()| set_thread_groups(&self.groups))
            .expect("a thread can always return to its saved IDs");
        // The ID change has reset the dumpable flag to fs.suid_dumpable. The call fails only for an invalid argument.
        let _ = confine::set_not_dumpable();
    }
}

const OVERFLOW_UID: u32 = 65534;
const NOGROUP: u32 = 65534;
