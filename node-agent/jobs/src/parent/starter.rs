//! The starter: a process that forks the parents of a node's jobs, because executing `homing` takes longer than a short
//! task runs, and the agent cannot fork with its threads.
//!
//! The agent sends it the path of a record and one end of a socket, which links the new parent to the agent. The binary
//! may be upgraded under a running agent, so this message never changes.
//!
//! Jobs with a memory limit have a second starter, whose parents put each task into a [cgroup](TaskCgroup). Other jobs do
//! not pay for that.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use cluster::queue::{Job, TaskId};
use machine::cgroup;
use machine::exit::error_chain;
use machine::sys::{Errno, fds, namespaces, readiness, signal};
use migration::arrive::cgroups::{TaskCgroup, TaskCgroups};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{Shutdown, shutdown};
use rustix::process::{WaitOptions, setpgid, wait};
use rustix::stdio::dup2_stdin;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::process::Command;
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::PARENT_SUBCOMMAND;
use super::link::{IDLE_MESSAGE, Link, MESSAGE_BYTES_MAX, PERMIT_MESSAGE, RUNNING_MESSAGE};
use super::pool::{ParentPool, ReuseKey};
use crate::record::{RecordLock, TaskRecord};

/// The agent's handle of the starter, which it spawns when needed. Clones share the same process.
#[derive(Clone, Debug)]
pub struct ParentStarter {
    homing_binary: PathBuf,
    wardens_dir: PathBuf,
    /// The sockets of the starters for jobs without and with a memory limit.
    requests: Arc<[Mutex<Option<AsyncFd<OwnedFd>>>; 2]>,
    pool: ParentPool,
}

/// The agent's connection to the parent of an attempt. If it is dropped before the start, the parent starts nothing.
#[derive(Debug)]
pub struct JobParent {
    link: Link,
    pool: ParentPool,
    key: ReuseKey,
}

impl ParentStarter {
    /// Creates the handle, without spawning anything yet.
    #[must_use]
    pub fn new(homing_binary: PathBuf, wardens_dir: PathBuf) -> ParentStarter {
        ParentStarter { homing_binary, wardens_dir, requests: Arc::default(), pool: ParentPool::default() }
    }

    /// Prevents the reuse of a job's existing parents. Call this before checking that a program is running in order to act
    /// on its processes, which are found below its parent.
    pub fn retire_parents(&self, job: u64) {
        self.pool.retire(job);
    }

    /// Requests a parent for the attempt of `job` in `record`. It does not start the program before [`JobParent::start`].
    ///
    /// # Errors
    /// Fails if the starter cannot be spawned. If it cannot fork, the parent appears to have died.
    pub(crate) async fn prepare(&self, job: &Job, record: &TaskRecord) -> io::Result<JobParent> {
        let (key, idle) = self.pool.take(job.id);
        let link = match idle.filter(|idle| idle.send(record.dir().as_os_str().as_bytes(), None).is_ok()) {
            Some(link) => link,
            None => self.fork_parent(record, job.may_have_memory_limit()).await?,
        };
        Ok(JobParent { link, pool: self.pool.clone(), key })
    }

    async fn fork_parent(&self, record: &TaskRecord, counts_memory: bool) -> io::Result<Link> {
        let (own_end, parent_end) = fds::socket_pair()?;
        let mut requests = self.requests[usize::from(counts_memory)].lock().await;
        let is_sent = match requests.as_ref() {
            Some(socket) => send_request(socket, record, &parent_end).await.is_ok(),
            None => false,
        };
        if !is_sent {
            let socket = requests.insert(self.spawn(counts_memory)?);
            send_request(socket, record, &parent_end).await?;
        }
        Link::new(own_end)
    }

    fn spawn(&self, counts_memory: bool) -> io::Result<AsyncFd<OwnedFd>> {
        let (own_end, starter_end) = fds::socket_pair()?;
        let mut command = Command::new(&self.homing_binary);
        command.args([PARENT_SUBCOMMAND, "--starter"]).arg(&self.wardens_dir).current_dir("/");
        command.args(counts_memory.then_some("--count-memory"));
        let mut child = command.stdin(Stdio::from(starter_end)).stdout(Stdio::null()).spawn()?;
        tokio::spawn(async move { child.wait().await });
        rustix::io::ioctl_fionbio(&own_end, true)?;
        readiness::register_writable(own_end)
    }
}

async fn send_request(socket: &AsyncFd<OwnedFd>, record: &TaskRecord, end: &OwnedFd) -> io::Result<()> {
    let path = record.dir().as_os_str().as_bytes();
    let send = |socket: &OwnedFd| fds::send(socket.as_fd(), path, Some(end.as_fd())).map_err(io::Error::from);
    socket.async_io(Interest::WRITABLE, send).await
}

impl JobParent {
    /// Permits the parent to start the program. It gets `lock`, or else takes the record's lock itself and checks that
    /// the program has not been started before.
    pub(crate) fn start(&self, lock: Option<RecordLock>) {
        // If the parent has died, `wait_for_change` notices that.
        let _ = self.link.send(PERMIT_MESSAGE, lock.as_ref().map(RecordLock::fd));
    }

    /// Waits until the task must be reconciled again. Returns the parent if it has more to report.
    pub async fn wait_for_change(self) -> Option<JobParent> {
        let received = self.link.receive().await;
        match received {
            Some((message, _)) if message == RUNNING_MESSAGE => return Some(self),
            Some((message, _)) if message == IDLE_MESSAGE => self.pool.put(self.key, self.link),
            Some(_) => {}
            // The parent has died. Back off, because the next one may fail too, for example when memory is short.
            None => sleep(PARENT_RESTART_DELAY).await,
        }
        None
    }
}

/// Runs this process as the starter, with the requests on standard input, until the agent exits or no job is left.
/// `notify` is as for [`super::main`].
///
/// # Errors
/// Fails if the requests cannot be read.
pub fn serve(wardens_dir: &Path, counts_memory: bool, notify: impl AsyncFn(&Path, TaskId)) -> io::Result<()> {
    // Under systemd, only a delegated unit may have cgroups of its own, and the agent's unit cannot be one.
    let scope =
        (counts_memory && cgroup::is_systemd_booted()).then(cgroup::enter_scope_with_memory_controller);
    if let Some(Err(error)) = &scope {
        tracing::warn!(%error, "cannot create cgroups for tasks; memory that they do not map is not counted");
    }
    let _cgroup_guard = (!matches!(scope, Some(Ok(())))).then(|| cgroup::leave_agent_cgroup(wardens_dir));
    let cgroups = (counts_memory && !matches!(scope, Some(Err(_)))).then(TaskCgroups::find).flatten();
    let requests = io::stdin();
    set_socket_timeout(&requests, Timeout::Recv, Some(IDLE_TIMEOUT))?;
    signal::ignore_sigchld()?;
    let mut path = [0; MESSAGE_BYTES_MAX];
    loop {
        match fds::receive(requests.as_fd(), &mut path) {
            Ok((0, _)) => return Ok(()),
            Ok((length, Some(agent))) => {
                let record = TaskRecord::from_dir(OsStr::from_bytes(&path[..length]).into());
                let report = |error: String| tracing::warn!("{}: {error}", record.dir().display());
                let parent = || {
                    let cgroup = cgroups.as_ref().map(TaskCgroups::for_this_process);
                    run_as_parent(&record, agent, cgroup, &notify)
                        .inspect_err(|error| report(error_chain(error)))
                };
                if let Err(error) = namespaces::fork_child(|| i32::from(parent().is_err())) {
                    report(error_chain(&error));
                }
            }
            // Requests that are already queued are still served. The agent spawns a new starter for later ones.
            Err(Errno(libc::EAGAIN)) if wait(WaitOptions::NOHANG).is_err() => {
                shutdown(&requests, Shutdown::Read)?;
            }
            Ok(_) | Err(Errno(libc::EAGAIN | libc::EINTR)) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Turns a child of the starter into the parent of an attempt.
fn run_as_parent(
    record: &TaskRecord,
    agent: OwnedFd,
    cgroup: Option<TaskCgroup>,
    notify: &impl AsyncFn(&Path, TaskId),
) -> io::Result<()> {
    // Replace the socket of the requests with `/dev/null`, so that the agent notices when the starter dies.
    dup2_stdin(io::stdout())?;
    // The functions that signal a job's process groups recognise the parent's own by its PID.
    setpgid(None, None)?;
    super::run(record.clone(), Some(agent), cgroup.as_ref(), notify)
}

/// Time without a request after which the starter exits if it has no children.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay before a task is reconciled again after the job's parent process has failed.
const PARENT_RESTART_DELAY: Duration = Duration::from_secs(1);
