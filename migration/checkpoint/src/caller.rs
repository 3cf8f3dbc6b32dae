//! Connects a command to the helper that the agent starts for it, and gives the helper the command's surroundings.
//!
//! What a helper starts is no descendant of the command. It must still not escape any limit that applies to the caller.
//! The helper itself never enters the caller's mounts, which a user can have arranged: it only passes them on.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use machine::cgroup;
use machine::pid::LocalPid;
use machine::procfs::{self, RESOURCES, ResourceLimits};
use machine::sys::namespaces::{fork_child, wait_child};
use machine::sys::{confine, inherited, peer};
use machine::user_files::{Credentials, PathFd};
use machine::user_process::{Namespace, PinnedProcess};
use rustix::fs::{AtFlags, StatxFlags, statx};
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};
use rustix::process::{getpriority_process, setpriority_process};
use rustix::thread::{
    CapabilitySet, remove_capability_from_bounding_set, sched_getaffinity, sched_setaffinity,
};

use crate::link::Link;

/// The socket on which a command waits for its helper.
#[derive(Debug)]
pub struct Rendezvous(Link);

impl Rendezvous {
    /// Listens under a random `token`, which the command then sends to the agent.
    ///
    /// # Errors
    /// Fails if the socket cannot be created.
    pub fn listen(token: u64) -> io::Result<Rendezvous> {
        let socket = new_socket()?;
        net::bind(&socket, &address(token)?)?;
        net::listen(&socket, BACKLOG)?;
        Ok(Rendezvous(socket.into()))
    }

    /// Waits for the helper. Connections of other users are ignored.
    ///
    /// # Errors
    /// Fails if the helper does not connect in time.
    pub fn accept(self) -> io::Result<Link> {
        let deadline = Instant::now() + HELPER_START_TIMEOUT;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            if self.0.is_readable_within(left) {
                let socket = net::accept_with(&self.0, SocketFlags::CLOEXEC)?;
                if sockopt::socket_peercred(&socket).is_ok_and(|peer| peer.uid.is_root()) {
                    return Ok(socket.into());
                }
            }
        }
        Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the agent's helper has not started; see the agent's log",
        ))
    }
}

/// The command that a helper works for.
#[derive(Debug)]
pub struct Caller {
    /// The connection to the command.
    pub link: Link,
    /// Its IDs, as the kernel reports them.
    pub user: Credentials,
    process: PinnedProcess,
}

/// The files that a process sees.
#[derive(Debug)]
pub struct Mounts {
    pub(crate) namespace: Namespace,
    pub(crate) root: PathFd,
}

/// Why a helper cannot act like its caller.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum CallerError {
    #[error("this command runs in {0}; run it outside")]
    Isolated(&'static str),
    #[error("the helper cannot take over this command's {0}")]
    Io(&'static str, #[source] io::Error),
}

impl Caller {
    /// Connects to the command that has sent `token`, which must be process `pid` of user `uid`.
    ///
    /// # Errors
    /// Fails if another process listens there, or none.
    pub fn connect(token: u64, pid: LocalPid, uid: u32) -> io::Result<Caller> {
        let (process, socket) = (PinnedProcess::open(pid)?, new_socket()?);
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(HELPER_START_TIMEOUT))?;
        net::connect(&socket, &address(token)?)?;
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, None)?;
        let peer = sockopt::socket_peercred(&socket)?;
        if (peer.pid.as_raw_pid().cast_unsigned(), peer.uid.as_raw()) != (pid.get(), uid) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let user = Credentials { uid, gid: peer.gid.as_raw(), groups: peer::groups(socket.as_fd())? };
        Ok(Caller { link: socket.into(), user, process })
    }

    /// Gives this process the caller's cgroups, limits, priorities, and namespaces other than that of its mounts, which
    /// are returned. This process must be root, with one thread.
    ///
    /// # Errors
    /// Fails if the caller is isolated in a way that cannot be copied.
    pub fn join(&self) -> Result<Mounts, CallerError> {
        let failed = |what| move |error| CallerError::Io(what, error);
        // These come first, because a process that enters a sandbox gets the restrictions of its status with them.
        let mounts = Mounts::of(&self.process).map_err(failed("mounts"))?;
        let namespaces = JOINED_NAMESPACES.into_iter().map(|kind| self.process.namespace(kind));
        let namespaces = namespaces.collect::<io::Result<Vec<_>>>().map_err(failed("namespaces"))?;
        if !namespaces.iter().chain([&mounts.namespace]).all(Namespace::is_made_by_root) {
            return Err(CallerError::Isolated(CONTAINER));
        }
        check_isolation(&self.process)?;
        let status = self.read_status().map_err(failed("state"))?;
        if !mounts.has_whole_root(&self.user).map_err(failed("mounts"))? {
            return Err(CallerError::Isolated("a chroot"));
        }
        inherited::reset().map_err(failed("state"))?;
        cgroup::enter_cgroups_of(&self.process).map_err(failed("cgroups"))?;
        self.copy_limits(&status).map_err(failed("limits"))?;
        namespaces.iter().try_for_each(Namespace::enter).map_err(failed("namespaces"))?;
        // The limits can only be read by PID.
        self.read_status().map_err(failed("state"))?;
        Ok(mounts)
    }

    /// Reads the caller's `status` file, unless it has exited or has become another user.
    fn read_status(&self) -> io::Result<String> {
        let status = self.process.read("status")?;
        let effective = procfs::parse_status(&status, "Uid").and_then(|ids| ids.split_whitespace().nth(1));
        if effective == Some(&self.user.uid.to_string()) {
            Ok(status)
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    }

    fn copy_limits(&self, status: &str) -> io::Result<()> {
        let (limits, pid) = (ResourceLimits::read(self.process.pid())?, Some(self.process.pid().to_rustix()));
        for (resource, _) in RESOURCES {
            confine::set_limit_within_hard(
                None,
                resource,
                limits.get(resource).ok_or(io::ErrorKind::NotFound)?,
            )?;
        }
        // Both fail only if this process is restricted further than the caller.
        let _ = setpriority_process(None, getpriority_process(pid)?);
        let _ = sched_getaffinity(pid).and_then(|cpus| sched_setaffinity(None, &cpus));
        let score = self.process.read("oom_score_adj")?;
        if !score.starts_with('-') {
            fs::write("/proc/self/oom_score_adj", score)?;
        }
        let bounding =
            procfs::parse_status(status, "CapBnd").and_then(|set| u64::from_str_radix(set, 16).ok());
        for dropped in (0..64).map(|number| 1 << number).filter(|bit| bounding.unwrap_or(0) & bit == 0) {
            match remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(dropped)) {
                // This kernel has no such capability.
                Err(rustix::io::Errno::INVAL) => {}
                removed => removed?,
            }
        }
        if procfs::parse_status(status, "NoNewPrivs") != Some("0") {
            confine::set_no_new_privs()?;
        }
        Ok(())
    }
}

/// Checks that a helper could reach a command, and that working for it would not open its sandbox.
///
/// # Errors
/// Fails if the command is isolated, or has exited.
pub fn check_isolation(command: &PinnedProcess) -> Result<(), CallerError> {
    let failed = |error| CallerError::Io("state", error);
    for (kind, place) in [("user", CONTAINER), ("net", "another network namespace"), ("pid", PID_NAMESPACE)] {
        if !command.namespace(kind).map_err(failed)?.is_current() {
            return Err(CallerError::Isolated(place));
        }
    }
    let (status, own) =
        (command.read("status").map_err(failed)?, procfs::status_value("self", "Seccomp_filters"));
    if procfs::parse_status(&status, "Seccomp_filters") != own.ok().as_deref() {
        return Err(CallerError::Isolated("a sandbox with a seccomp filter"));
    }
    Ok(())
}

impl Mounts {
    /// Returns the mounts of the calling process.
    ///
    /// # Errors
    /// Fails without `/proc`.
    pub fn current() -> io::Result<Mounts> {
        Mounts::of(&PinnedProcess::open(LocalPid::own())?)
    }

    pub(crate) fn of(process: &PinnedProcess) -> io::Result<Mounts> {
        Ok(Mounts { namespace: process.namespace("mnt")?, root: process.root()? })
    }

    /// Returns whether a process that enters the namespace gets this root directory.
    fn has_whole_root(&self, user: &Credentials) -> io::Result<bool> {
        let is_current_root =
            || PathFd::open_trusted("/".as_ref()).is_ok_and(|own| own.is_same_file(&self.root));
        if self.namespace.is_current() {
            return Ok(is_current_root());
        }
        let compare = || {
            let mount_and_inode = |directory, path| {
                let found =
                    statx(directory, path, AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
                found.ok().map(|found| (found.stx_mnt_id, found.stx_ino))
            };
            self.namespace.enter().is_ok()
                && confine::act_as_user(user.uid, user.gid, &user.groups, CapabilitySet::empty()).is_ok()
                && mount_and_inode(&self.root, "")
                    .is_some_and(|own| Some(own) == mount_and_inode(&self.root, "/"))
        };
        check_in_child(compare)
    }
}

/// Returns the result of `check` in a child process, which may change its IDs and namespaces for it.
pub(crate) fn check_in_child(check: impl FnOnce() -> bool) -> io::Result<bool> {
    Ok(fork_child(|| i32::from(!check())).and_then(wait_child).map_err(io::Error::other)?.success())
}

fn new_socket() -> io::Result<OwnedFd> {
    Ok(net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

fn address(token: u64) -> io::Result<SocketAddrUnix> {
    Ok(SocketAddrUnix::new_abstract_name(format!("homing-checkpoint-{token:016x}").as_bytes())?)
}

/// The hidden subcommand of the helper.
pub const HELPER_SUBCOMMAND: &str = "checkpoint-helper";

/// The namespaces that a login session or a service may have to itself, besides that of its mounts.
const JOINED_NAMESPACES: [&str; 3] = ["uts", "ipc", "cgroup"];

const CONTAINER: &str = "a user namespace, as in a container";
const PID_NAMESPACE: &str = "a container, or in a restored program with its own PIDs";

const HELPER_START_TIMEOUT: Duration = Duration::from_secs(30);
const BACKLOG: i32 = 16;
