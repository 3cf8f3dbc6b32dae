//! Connects a command to the helper that the agent starts for it, and gives the helper the command's surroundings.
//!
//! What a helper starts is no descendant of the command. It must still not escape any limit that applies to the caller.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use machine::cgroup;
use machine::pid::LocalPid;
use machine::procfs::{self, RESOURCES, ResourceLimits};
use machine::sys::namespaces::{self, Flags};
use machine::sys::{confine, inherited, peer, pidfd};
use machine::user_files::Credentials;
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
    /// Its PID.
    pub pid: LocalPid,
    pidfd: OwnedFd,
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
        let (pidfd, socket) = (pidfd::open(pid)?, new_socket()?);
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(HELPER_START_TIMEOUT))?;
        net::connect(&socket, &address(token)?)?;
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, None)?;
        let peer = sockopt::socket_peercred(&socket)?;
        if (peer.pid.as_raw_pid().cast_unsigned(), peer.uid.as_raw()) != (pid.get(), uid) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let user = Credentials { uid, gid: peer.gid.as_raw(), groups: peer::groups(socket.as_fd())? };
        Ok(Caller { link: socket.into(), user, pid, pidfd })
    }

    /// Gives this process the caller's cgroups, namespaces, limits and priorities. It must be root, with one thread.
    ///
    /// # Errors
    /// Fails if the caller is isolated in a way that cannot be copied.
    pub fn join(&self) -> Result<(), CallerError> {
        let (pid, failed) = (self.pid, |what| move |error| CallerError::Io(what, error));
        let status = procfs::read_text(format!("/proc/{pid}/status")).map_err(failed("state"))?;
        let differs = |kind: &str| procfs::namespace(pid, kind) != procfs::namespace("self", kind);
        let filters = procfs::status_value("self", "Seccomp_filters").ok();
        if ["user", "pid", "net"].into_iter().any(differs) {
            return Err(CallerError::Isolated("a container, or in a restored program with its own PIDs"));
        }
        if procfs::parse_status(&status, "Seccomp_filters") != filters.as_deref() {
            return Err(CallerError::Isolated("a sandbox with a seccomp filter"));
        }
        inherited::reset().map_err(failed("state"))?;
        cgroup::enter_cgroups_of(pid).map_err(failed("cgroups"))?;
        self.copy_limits(&status).map_err(failed("limits"))?;
        for (_, kind) in JOINED_NAMESPACES.into_iter().filter(|(name, _)| differs(name)) {
            namespaces::setns(self.pidfd.as_fd(), kind)
                .map_err(io::Error::other)
                .map_err(failed("namespaces"))?;
        }
        if !has_own_root(pid) {
            return Err(CallerError::Isolated("a chroot"));
        }
        // All of that was read from the caller only if its PID has not been reused.
        let is_same = procfs::process(pid).is_some_and(|process| process.uids[1] == self.user.uid);
        if !is_same || pidfd::send_signal(self.pidfd.as_fd(), 0).is_err() {
            return Err(CallerError::Io("state", io::ErrorKind::NotFound.into()));
        }
        Ok(())
    }

    fn copy_limits(&self, status: &str) -> io::Result<()> {
        let (limits, pid) = (ResourceLimits::read(self.pid)?, Some(self.pid.to_rustix()));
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
        let score = procfs::read_text(format!("/proc/{}/oom_score_adj", self.pid))?;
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

/// Returns whether a process has the same root directory as this one.
pub(crate) fn has_own_root(pid: LocalPid) -> bool {
    let identity = |path: &str| fs::metadata(path).ok().map(|root| (root.dev(), root.ino()));
    identity(&format!("/proc/{pid}/root")).is_some_and(|root| Some(root) == identity("/"))
}

fn new_socket() -> io::Result<OwnedFd> {
    Ok(net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

fn address(token: u64) -> io::Result<SocketAddrUnix> {
    Ok(SocketAddrUnix::new_abstract_name(format!("homing-checkpoint-{token:016x}").as_bytes())?)
}

/// The hidden subcommand of the helper.
pub const HELPER_SUBCOMMAND: &str = "checkpoint-helper";

/// The namespaces that a login session or a service may have to itself. The mounts come last, because `/proc` changes.
const JOINED_NAMESPACES: [(&str, Flags); 4] =
    [("uts", Flags::UTS), ("ipc", Flags::IPC), ("cgroup", Flags::CGROUP), ("mnt", Flags::MOUNT)];

const HELPER_START_TIMEOUT: Duration = Duration::from_secs(30);
const BACKLOG: i32 = 16;
