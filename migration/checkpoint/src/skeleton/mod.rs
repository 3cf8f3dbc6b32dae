//! Root's part of a restore: builds empty processes and threads with the old IDs, and hands them to their user.
//!
//! Only the first process starts as root. It becomes the user, and keeps the capability to choose IDs until all others
//! are forked. Until then the user can neither trace them nor write their memory. The builder keeps its own mounts and
//! `/proc`. The first process enters the user's, where it makes no call with a path.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use machine::exit::error_chain;
use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::sys::namespaces::NamespaceError;
use machine::sys::{Errno, confine, signal, wait};
use machine::user_files::Credentials;
use machine::user_process::Namespace;
use migration::arrive::stub::BuildError;
use migration::process::tracee::{TraceError, Waiter};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Resource, getpid, set_child_subreaper};
use serde::{Deserialize, Serialize};

use crate::caller::Mounts;
use crate::link::Link;
use namespaces::PidNamespace;

mod build;
mod namespaces;
mod plan;

pub(crate) use namespaces::{INIT_NAME, is_in_restored_namespace};
pub use plan::Plan;

/// Why the skeleton cannot be built.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum SkeletonError {
    #[error("the list of processes is invalid")]
    InvalidPlan,
    #[error("cannot create a process or thread with the ID {}", .0.get())]
    Create(HomePid, #[source] Errno),
    #[error("cannot let its clocks continue, for which the agent needs CAP_SYS_TIME")]
    Clocks(#[source] io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Kernel(#[from] Errno),
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
    #[error(transparent)]
    Build(#[from] BuildError),
    #[error(transparent)]
    Trace(#[from] TraceError),
}

/// The builder's reply to a plan.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Skeleton {
    /// The PID that each process of the plan has on this node.
    pub(crate) pids: Vec<u32>,
    /// An ID that was in use, because of which the tree has a PID namespace.
    pub(crate) taken_id: Option<HomePid>,
}

/// The descriptors that the first process inherits.
#[derive(Debug)]
struct Inheritance {
    /// The socket on which the restorer sends descriptors.
    socket: OwnedFd,
    executables: Vec<OwnedFd>,
    time_namespace: Option<OwnedFd>,
    /// The mounts of the tree, unless they are the builder's.
    mount_namespace: Option<OwnedFd>,
}

/// Builds the skeleton that the restorer at the other end of `link` plans, and returns the PID of its first process.
///
/// The caller must be root, have one thread, and exit afterwards. Its parent must be a subreaper, which then adopts the
/// skeleton, and must [kill](kill_descendants) it unless the restore succeeds.
///
/// # Errors
/// The restorer is sent the error too.
pub fn build(link: &Link, user: &Credentials, mounts: &Mounts) -> Result<LocalPid, SkeletonError> {
    let built = receive_and_build(link, user, mounts);
    link.send(&built.as_ref().map_err(|error| error_chain(error)), None)?;
    built?.pids.first().copied().map(LocalPid::new).ok_or(SkeletonError::InvalidPlan)
}

/// Sends the restorer the reason why no skeleton is built.
///
/// # Errors
/// Fails if the restorer has exited.
pub fn refuse(link: &Link, error: &dyn std::error::Error) -> io::Result<()> {
    link.send(&Err::<Skeleton, _>(error_chain(error)), None)
}

fn receive_and_build(link: &Link, user: &Credentials, mounts: &Mounts) -> Result<Skeleton, SkeletonError> {
    let plan: Plan = link.receive()?;
    if !plan.is_valid() {
        return Err(SkeletonError::InvalidPlan);
    }
    confine::set_soft_limit((Resource::Nofile, u64::MAX))?;
    let inheritable =
        |fd: OwnedFd| fcntl_setfd(fd.as_fd(), FdFlags::empty()).map(|()| fd).map_err(io::Error::from);
    let receive = || inheritable(link.receive_fd()?);
    let to_enter = |namespace: &Namespace| {
        (!namespace.is_current()).then(|| inheritable(namespace.as_fd().try_clone_to_owned()?)).transpose()
    };
    let mut inheritance = Inheritance {
        socket: receive()?,
        executables: (0..plan.executable_count).map(|_| receive()).collect::<io::Result<_>>()?,
        time_namespace: namespaces::create_time_namespace(&plan)?.map(inheritable).transpose()?,
        mount_namespace: to_enter(&mounts.namespace)?,
    };
    set_child_subreaper(Some(getpid())).map_err(Errno::from)?;
    confine::join_groups(user.gid, &user.groups)?;
    let waiter = Waiter::new()?;
    let build = |inheritance: &Inheritance| build::build(&plan, inheritance, user.uid, &waiter);
    let taken_id = match wait_for_free_ids(&plan).map_or_else(|| build(&inheritance), |id| Err(id_in_use(id)))
    {
        Ok(pids) => return Ok(Skeleton { pids, taken_id: None }),
        // EINVAL means that the ID exceeds this machine's `pid_max`.
        Err(SkeletonError::Create(id, Errno(libc::EEXIST | libc::EINVAL))) => id,
        Err(error) => return Err(error),
    };
    kill_descendants();
    let namespace = PidNamespace::create(user, &mounts.namespace)?;
    inheritance.mount_namespace = to_enter(&namespace.mounts)?;
    let pids = build(&inheritance)?;
    namespace.start(LocalPid::new(pids[0]))?;
    Ok(Skeleton { pids, taken_id: Some(taken_id) })
}

fn id_in_use(id: HomePid) -> SkeletonError {
    SkeletonError::Create(id, Errno(libc::EEXIST))
}

/// Returns an ID of the plan that is in use. It waits a moment for zombies, such as the processes that were just saved.
fn wait_for_free_ids(plan: &Plan) -> Option<HomePid> {
    let deadline = Instant::now() + ZOMBIE_TIMEOUT;
    plan.ids().find(|id| {
        loop {
            match procfs::state_letter(&id.get().to_string()) {
                Ok('Z' | 'X') if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
                state => return state.is_ok(),
            }
        }
    })
}

/// Kills and reaps all descendants of this process, which must be a subreaper.
pub fn kill_descendants() {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        while let Ok(Some(_)) = wait::poll_any() {}
        let children = procfs::children(LocalPid::own());
        if children.is_empty() || Instant::now() > deadline {
            return;
        }
        for child in children {
            // This fails for a set-user-ID program, which is then given up.
            let _ = signal::kill(child, libc::SIGKILL);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

const ZOMBIE_TIMEOUT: Duration = Duration::from_secs(2);
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
