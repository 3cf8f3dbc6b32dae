//! The namespaces that a tree gets if this node's PIDs or clocks do not suit it.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use machine::exit::error_chain;
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::namespaces::{self, Flags};
use machine::sys::{confine, pidfd, signal, spawn};
use machine::time_namespace::{ClockOffsets, Clocks};
use machine::user_files::{Credentials, PathFd};
use machine::user_process::{Namespace, PinnedProcess};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::mount::{self, FsMountFlags, FsOpenFlags, MountAttrFlags, MountPropagationFlags, MoveMountFlags};
use rustix::process::{Pid, test_kill_process_group};

use super::{Plan, SkeletonError};
use crate::link::Link;

/// Creates a time namespace in which the tree's clocks continue, unless this node's do that. This process stays outside.
pub(super) fn create_time_namespace(plan: &Plan) -> Result<Option<OwnedFd>, SkeletonError> {
    let ahead = plan.clocks.lead_over(Clocks::now()?);
    if plan.is_same_boot && ahead.monotonic_ns <= 0 && ahead.boottime_ns <= 0 {
        return Ok(None);
    }
    let (own, offsets) = (File::open("/proc/self/ns/time")?, ClockOffsets::of("self") + ahead);
    namespaces::unshare(Flags::TIME)?;
    offsets.set_for_children().map_err(SkeletonError::Clocks)?;
    let new = File::open("/proc/self/ns/time_for_children")?;
    namespaces::setns(own.as_fd(), Flags::TIME)?;
    Ok(Some(new.into()))
}

/// A PID namespace for this process's next children, with an init that waits for the first of them.
#[derive(Debug)]
pub(super) struct PidNamespace {
    init: Link,
    /// A copy of the user's mounts, with this namespace's `/proc`.
    pub(super) mounts: Namespace,
}

impl PidNamespace {
    pub(super) fn create(user: &Credentials, mounts: &Namespace) -> Result<PidNamespace, SkeletonError> {
        namespaces::unshare(Flags::PID)?;
        let (init, builder) = Link::pair()?;
        let pid = namespaces::fork_child(|| i32::from(run_init(&builder, user, mounts).is_err()))?;
        drop(builder);
        let mounted: Result<(), String> = init.receive()?;
        mounted.map_err(|why| io::Error::other(format!("cannot mount /proc for a PID namespace: {why}")))?;
        // The PID stays that of the init until this process reaps it.
        Ok(PidNamespace { init, mounts: PinnedProcess::open(pid)?.namespace("mnt")? })
    }

    /// Lets the init wait for the program.
    pub(super) fn start(self, program: LocalPid) -> Result<(), SkeletonError> {
        Ok(self.init.send_fd(pidfd::open(program)?)?)
    }
}

/// Gives the calling process a copy of `mounts` in which `/proc` shows its PID namespace.
fn mount_own_proc(mounts: &Namespace) -> io::Result<()> {
    let context = mount::fsopen("proc", FsOpenFlags::FSOPEN_CLOEXEC)?;
    mount::fsconfig_set_string(&context, "source", "proc")?;
    mount::fsconfig_create(&context)?;
    let restrictions = MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    let proc = mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, restrictions)?;
    mounts.enter()?;
    namespaces::unshare(Flags::MOUNT).map_err(io::Error::other)?;
    // The node's later mounts must still arrive, but the new `/proc` must not leave.
    mount::mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::DOWNSTREAM)?;
    let target = PathFd::open_trusted("/".as_ref())?.open_beneath("proc".as_ref())?;
    let by_descriptors = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(mount::move_mount(proc, "", target, "", by_descriptors)?)
}

/// Runs PID 1, which reaps orphans until the program and all other processes have exited.
fn run_init(builder: &Link, user: &Credentials, mounts: &Namespace) -> io::Result<()> {
    let mounted = mount_own_proc(mounts);
    spawn::close_fds_except(&[builder.as_fd().as_raw_fd()])?;
    rustix::thread::set_name(&CString::new(INIT_NAME)?)?;
    signal::ignore_sigchld()?;
    confine::become_user(user.uid, user.gid, &user.groups)?;
    confine::set_not_dumpable()?;
    builder.send(&mounted.map_err(|error| error_chain(&error)), None)?;
    let program = builder.receive_fd()?;
    rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&program, PollFlags::IN)], None))?;
    let mut pause = POLL_INTERVAL_MIN;
    // This is `kill(-1, 0)`. Not all of the tree descends from this process, so it cannot wait for the rest.
    while test_kill_process_group(Pid::INIT) != Err(rustix::io::Errno::SRCH) {
        std::thread::sleep(pause);
        pause = (pause * 2).min(POLL_INTERVAL_MAX);
    }
    Ok(())
}

/// Returns whether a process has the PIDs and mounts of an init that a restore has started. A user can imitate that
/// init, and then only gets a checkpoint of their own program that may not restore.
pub(crate) fn is_in_restored_namespace(pid: LocalPid) -> bool {
    let namespaces = |pid: u32| ["pid", "mnt"].map(|kind| procfs::namespace(pid, kind));
    let is_init = |other: &u32| procfs::command(*other).is_ok_and(|name| name == INIT_NAME);
    procfs::pids().into_iter().flatten().filter(is_init).any(|init| namespaces(init) == namespaces(pid.get()))
}

/// The command name of that init.
pub(crate) const INIT_NAME: &str = "restored-init";

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
