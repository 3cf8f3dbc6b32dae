//! Detects the restrictions and rights of threads that a restore would drop, such as Landlock, which `/proc` does not show.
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
use rustix::thread::{
    CapabilitySet, CapabilitySets, CoreSchedulingScope, core_scheduling_cookie, set_capabilities,
    set_thread_res_uid,
};

use super::SaveError;
use crate::description::ThreadSettings;
use crate::link::Link;

mod keys;

/// Returns the first obstacle of a process. `threads` are the settings of its threads.
pub(super) fn find_obstacle(
    frozen: &mut FrozenProcess,
    threads: &[ThreadSettings],
    area: &RecoveryArea,
    waiter: &Waiter,
) -> Result<Option<&'static str>, SaveError> {
    let tids = || frozen.threads.iter().map(|thread| thread.task.tid());
    if tids().any(|tid| has_other_namespace(frozen.pid, tid)) {
        return Ok(Some(NAMESPACE_REASON));
    }
    if tids().any(has_own_cookie) {
        return Ok(Some("it has a cookie for core scheduling (PR_SCHED_CORE)"));
    }
    let own_label = read_label("self", "current");
    if tids().any(|tid| has_own_label(tid, &own_label)) {
        return Ok(Some(LABEL_REASON));
    }
    if let Some(reason) = find_domain(frozen, threads, area, waiter)? {
        return Ok(Some(reason));
    }
    Ok(keys::has_own_keys(frozen, area, waiter)?.then_some(KEYS_REASON))
}

/// Returns whether a thread has another cookie for core scheduling than a restored one would inherit.
fn has_own_cookie(tid: LocalPid) -> bool {
    // The call fails on a machine without core scheduling.
    let cookie =
        |tid: LocalPid| core_scheduling_cookie(tid.to_rustix(), CoreSchedulingScope::Thread).unwrap_or(0);
    cookie(tid) != 0 && cookie(tid) != cookie(LocalPid::own())
}

/// Checks the namespaces that a single thread can have, and the cgroup namespace. The process's others are compared elsewhere.
fn has_other_namespace(pid: LocalPid, tid: LocalPid) -> bool {
    let differs = |kind| procfs::namespace(tid, kind) != procfs::namespace(pid, kind);
    procfs::namespace(tid, "cgroup") != procfs::namespace("self", "cgroup")
        || tid != pid
            && ["net", "ipc", "uts", "pid_for_children", "time_for_children"].into_iter().any(differs)
}

/// Returns whether a security module confines a thread other than by the label `usual`, which a restored one would have.
fn has_own_label(tid: LocalPid, usual: &str) -> bool {
    is_confined_otherwise(&read_label(tid, "current"), usual)
        || ["exec", "fscreate", "keycreate", "sockcreate"]
            .iter()
            .any(|kind| !read_label(tid, kind).is_empty())
}

/// Under SELinux and AppArmor, logins and services that are not confined still differ in their labels.
fn is_confined_otherwise(label: &str, usual: &str) -> bool {
    // An SELinux user can be called `unconfined_u` in a confined domain, so only the type counts.
    let domain = label.split(':').nth(2).unwrap_or(label);
    label != usual && !domain.contains("unconfined")
}

/// Returns an empty string if no security module has such labels.
fn read_label(task: impl std::fmt::Display, kind: &str) -> String {
    procfs::read_text(format!("/proc/{task}/attr/{kind}")).unwrap_or_default()
}

/// Returns the obstacle if a thread of the process is in a Landlock domain.
fn find_domain(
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
            drop_privileges()?;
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

pub(super) fn drop_privileges() -> rustix::io::Result<()> {
    let (uid, none) = (geteuid(), CapabilitySet::empty());
    set_thread_res_uid(uid, uid, uid)?;
    set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })
}

const INIT_PID: u32 = 1;

const NAMESPACE_REASON: &str = "it has another cgroup namespace, or a thread with a namespace of its own";

const LABEL_REASON: &str =
    "it has an AppArmor profile or an SELinux context that a restored program would not have";

const KEYS_REASON: &str = "it has keys outside its user's keyring, which a restored program would lack; if it needs none, start it with `keyctl session -`";

const RESTRICTED_REASON: &str =
    "it is in a sandbox, such as Landlock's, that a restored program would not have";

const OTHER_GROUP_REASON: &str =
    "it has another primary group than this command, so a sandbox cannot be ruled out; use sg(1)";

const MAY_BE_RESTRICTED_REASON: &str = "it has no_new_privs in a PID namespace, so it may be in a Landlock sandbox that a restored program would not have";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_label_that_confines_is_an_obstacle() {
        let service = "system_u:system_r:unconfined_service_t:s0";
        assert!(!is_confined_otherwise("unconfined_u:unconfined_r:unconfined_t:s0", service));
        assert!(is_confined_otherwise("unconfined_u:unconfined_r:sandbox_t:s0", service));
        assert!(is_confined_otherwise("/usr/bin/man (enforce)\n", "unconfined\n"));
        assert!(!is_confined_otherwise("docker-default (enforce)\n", "docker-default (enforce)\n"));
    }
}
