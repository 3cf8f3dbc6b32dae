//! Detects Landlock, which `/proc` does not show and a restore would drop.
//!
//! A thread in a Landlock domain may not inspect a process outside it, whatever its rules are. So each thread
//! tries to inspect a process that is open to all others of its user. A restored PID namespace
//! contains no process outside the tree but its init, which only root may inspect.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::namespaces::{fork_child, wait_child};
use machine::sys::{Errno, signal, spawn};
use machine::user_files::Credentials;
use migration::leave::freeze::FrozenProcess;
use migration::process::call_site::RecoveryArea;
use migration::process::tracee::Waiter;
use rustix::process::{DumpableBehavior, getegid, geteuid, set_dumpable_behavior};
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities, set_thread_res_uid};

use super::SaveError;
use crate::description::ThreadSettings;
use crate::link::Link;

/// Returns the obstacle if a thread of the process is in a sandbox. `threads` are the settings of its threads.
pub(super) fn find_obstacle(
    frozen: &mut FrozenProcess,
    threads: &[ThreadSettings],
    area: &RecoveryArea,
    waiter: &Waiter,
) -> Result<Option<&'static str>, SaveError> {
    let has_own_pids = procfs::namespace(frozen.pid, "pid") != procfs::namespace("self", "pid");
    if has_own_pids && !geteuid().is_root() {
        return Ok(threads.iter().any(|thread| thread.no_new_privs).then_some(MAY_BE_RESTRICTED_REASON));
    }
    // A thread without `no_new_privs` may have been restricted while it was root.
    let mut witness = None;
    for index in 0..threads.len() {
        let outsider = match &witness {
            _ if has_own_pids => INIT_PID,
            Some(Witness { pid, .. }) => pid.get(),
            None => witness.insert(Witness::start()?).pid.get(),
        };
        // The kernel checks the permission before it finds that the pointers are null.
        let args = [outsider.into(), 0, 0];
        let result = frozen
            .inject_in_thread(index, area, waiter, |remote| remote.call(libc::SYS_get_robust_list, args))?;
        if result != Err(Errno(libc::EFAULT)) {
            // The witness has the command's group, and the kernel compares those too.
            let has_other_group = Credentials::of_process(frozen.pid)?.gid != getegid().as_raw();
            return Ok(Some(if has_other_group { OTHER_GROUP_REASON } else { RESTRICTED_REASON }));
        }
    }
    Ok(None)
}

/// A child that has the user's IDs, no privileges and no files. It is killed when this is dropped.
#[derive(Debug)]
struct Witness {
    pid: LocalPid,
    /// The child exits when this is closed, in case the helper dies.
    link: Link,
}

impl Witness {
    fn start() -> io::Result<Witness> {
        let (link, helper) = Link::pair()?;
        let serve = || -> io::Result<()> {
            spawn::close_fds_except(&[helper.as_fd().as_raw_fd()])?;
            let (uid, none) = (geteuid(), CapabilitySet::empty());
            set_thread_res_uid(uid, uid, uid)?;
            set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
            set_dumpable_behavior(DumpableBehavior::Dumpable)?;
            helper.send(&(), None)?;
            helper.receive()
        };
        let pid = fork_child(|| i32::from(serve().is_err())).map_err(io::Error::other)?;
        drop(helper);
        let witness = Witness { pid, link };
        witness.link.receive::<()>().map(|()| witness)
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        // The PID is that of the child until it is reaped.
        if signal::kill(self.pid, libc::SIGKILL).is_ok() {
            let _ = wait_child(self.pid);
        }
    }
}

const INIT_PID: u32 = 1;

const RESTRICTED_REASON: &str =
    "it is in a sandbox, such as Landlock's, that a restored program would not have";

const OTHER_GROUP_REASON: &str =
    "it has another primary group than this command, so a sandbox cannot be ruled out; use sg(1)";

const MAY_BE_RESTRICTED_REASON: &str = "it has no_new_privs in a PID namespace, so it may be in a Landlock sandbox that a restored program would not have";
