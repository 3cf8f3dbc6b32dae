//! The namespaces that a tree gets if this node's PIDs or clocks do not suit it.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::namespaces::{self, Flags};
use machine::sys::{clock, confine, pidfd, signal, spawn};
use machine::time_namespace::ClockOffsets;
use machine::user_files::Credentials;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::process::{Pid, test_kill_process_group};

use super::{Plan, SkeletonError};
use crate::link::Link;

/// Creates a time namespace in which the tree's clocks continue, unless this node's do that. This process stays outside.
pub(super) fn create_time_namespace(plan: &Plan) -> Result<Option<OwnedFd>, SkeletonError> {
    let ahead = ClockOffsets {
        monotonic_ns: plan.clocks.monotonic_ns.saturating_sub(clock::monotonic_ns()?),
        boottime_ns: plan.clocks.boottime_ns.saturating_sub(clock::boottime_ns()?),
    };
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
}

impl PidNamespace {
    pub(super) fn create(user: &Credentials) -> Result<PidNamespace, SkeletonError> {
        namespaces::unshare(Flags::PID | Flags::MOUNT)?;
        // The node's later mounts must still arrive, but the new `/proc` must not leave.
        mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::DOWNSTREAM)
            .map_err(io::Error::from)?;
        let (init, builder) = Link::pair()?;
        namespaces::fork_child(|| i32::from(run_init(&builder, user).is_err()))?;
        Ok(PidNamespace { init })
    }

    /// Mounts the namespace's `/proc`, in which this process can no longer find anything.
    pub(super) fn start(self, program: LocalPid) -> Result<(), SkeletonError> {
        self.init.send_fd(pidfd::open(program)?)?;
        let mounted: Result<(), String> = self.init.receive()?;
        Ok(mounted
            .map_err(|why| io::Error::other(format!("cannot mount /proc for a PID namespace: {why}")))?)
    }
}

/// Runs PID 1, which reaps orphans until the program and all other processes have exited.
fn run_init(builder: &Link, user: &Credentials) -> io::Result<()> {
    spawn::close_fds_except(&[builder.as_fd().as_raw_fd()])?;
    rustix::thread::set_name(&CString::new(INIT_NAME)?)?;
    signal::ignore_sigchld()?;
    let program = builder.receive_fd()?;
    let mounted =
        mount("proc", "/proc", "proc", MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC, None);
    confine::become_user(user.uid, user.gid, &user.groups)?;
    confine::set_not_dumpable()?;
    builder.send(&mounted.map_err(|errno| errno.to_string()), None)?;
    rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&program, PollFlags::IN)], None))?;
    let mut pause = POLL_INTERVAL_MIN;
    // This is `kill(-1, 0)`. Not all of the tree descends from this process, so it cannot wait for the rest.
    while test_kill_process_group(Pid::INIT) != Err(rustix::io::Errno::SRCH) {
        std::thread::sleep(pause);
        pause = (pause * 2).min(POLL_INTERVAL_MAX);
    }
    Ok(())
}

/// Returns whether a process is in a PID namespace that a restore has created.
pub(crate) fn is_in_restored_namespace(pid: LocalPid) -> bool {
    procfs::read_text(format!("/proc/{pid}/root/proc/1/comm")).is_ok_and(|name| name.trim_end() == INIT_NAME)
}

/// The command name of that init.
pub(crate) const INIT_NAME: &str = "restored-init";

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
