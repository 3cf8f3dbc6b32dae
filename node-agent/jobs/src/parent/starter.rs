//! The starter: a process that forks the parents of a node's jobs, because executing `homing` takes longer than a short
//! task runs, and the agent cannot fork with its threads.
//!
//! The agent sends it the path of a record and one end of a socket. The new parent prepares the attempt, waits on that
//! socket for the permit to start the program, and reports on it while that agent lives. The binary may be upgraded
//! under a running agent, so these messages never change.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use cluster::queue::TaskId;
use machine::cgroup;
use machine::exit::error_chain;
use machine::sys::{Errno, fds, namespaces, readiness, signal};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{Shutdown, shutdown};
use rustix::process::{WaitOptions, setpgid, wait};
use rustix::stdio::{dup2_stderr, dup2_stdin};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::process::Command;
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::PARENT_SUBCOMMAND;
use crate::record::TaskRecord;

/// The agent's handle of the starter, which it spawns when needed. Clones share the same process.
#[derive(Clone, Debug)]
pub struct ParentStarter {
    homing_binary: PathBuf,
    wardens_dir: PathBuf,
    requests: Arc<Mutex<Option<AsyncFd<OwnedFd>>>>,
}

/// The agent's connection to the parent of an attempt. If it is dropped before the start, the parent starts nothing.
#[derive(Debug)]
pub struct JobParent(AsyncFd<OwnedFd>);

impl ParentStarter {
    /// Creates the handle, without spawning anything yet.
    #[must_use]
    pub fn new(homing_binary: PathBuf, wardens_dir: PathBuf) -> ParentStarter {
        ParentStarter { homing_binary, wardens_dir, requests: Arc::default() }
    }

    /// Requests a parent for the attempt in `record`. It does not start the program before [`JobParent::start`].
    ///
    /// # Errors
    /// Fails if the starter cannot be spawned. If it cannot fork, the parent appears to have died.
    pub(crate) async fn prepare(&self, record: &TaskRecord) -> io::Result<JobParent> {
        let (own_end, parent_end) = fds::socket_pair()?;
        let mut requests = self.requests.lock().await;
        let is_sent = match requests.as_ref() {
            Some(socket) => send_request(socket, record, &parent_end).await.is_ok(),
            None => false,
        };
        if !is_sent {
            let socket = requests.insert(self.spawn()?);
            send_request(socket, record, &parent_end).await?;
        }
        rustix::io::ioctl_fionbio(&own_end, true)?;
        Ok(JobParent(readiness::register_readable(own_end)?))
    }

    fn spawn(&self) -> io::Result<AsyncFd<OwnedFd>> {
        let (own_end, starter_end) = fds::socket_pair()?;
        let mut command = Command::new(&self.homing_binary);
        command.args([PARENT_SUBCOMMAND, "--starter"]).arg(&self.wardens_dir).current_dir("/");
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
    /// Permits the parent to start the program, unless the record shows that it has been started before.
    pub(crate) fn start(&self) {
        // If the parent has died, `wait_for_change` notices that.
        let _ = fds::send(self.0.get_ref().as_fd(), PERMIT_MESSAGE, None);
    }

    /// Waits until the task must be reconciled again. Returns whether the parent has more to report.
    pub async fn wait_for_change(&self) -> bool {
        let mut message = [0; MESSAGE_BYTES_MAX];
        let receive = |socket: &OwnedFd| fds::receive(socket.as_fd(), &mut message).map_err(io::Error::from);
        let length = self.0.async_io(Interest::READABLE, receive).await.map_or(0, |(length, _)| length);
        if length == 0 {
            // The parent has died. Back off, because the next one may fail too, for example when memory is short.
            sleep(PARENT_RESTART_DELAY).await;
        }
        &message[..length] == RUNNING_MESSAGE
    }
}

/// Runs this process as the starter, with the requests on standard input, until the agent exits or no job is left.
/// `notify` is as for [`super::main`].
///
/// # Errors
/// Fails if the requests cannot be read.
pub fn serve(wardens_dir: &Path, notify: impl AsyncFn(&Path, TaskId)) -> io::Result<()> {
    let _cgroup_guard = cgroup::leave_agent_cgroup(wardens_dir);
    let requests = io::stdin();
    set_socket_timeout(&requests, Timeout::Recv, Some(IDLE_TIMEOUT))?;
    signal::ignore_sigchld()?;
    let mut path = [0; PATH_BYTES_MAX];
    loop {
        match fds::receive(requests.as_fd(), &mut path) {
            Ok((0, _)) => return Ok(()),
            Ok((length, Some(agent))) => {
                let record = TaskRecord::from_dir(OsStr::from_bytes(&path[..length]).into());
                let report = |error: String| tracing::warn!("{}: {error}", record.dir().display());
                let parent =
                    || run_as_parent(&record, agent, &notify).inspect_err(|error| report(error_chain(error)));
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
    notify: &impl AsyncFn(&Path, TaskId),
) -> io::Result<()> {
    // Replace the socket of the requests with `/dev/null`, so that the agent notices when the starter dies.
    dup2_stdin(io::stdout())?;
    dup2_stderr(File::options().create(true).append(true).open(record.dir().join(PARENT_LOG_FILE))?)?;
    signal::restore_sigchld()?;
    // The functions that signal a job's process groups recognise the parent's own by its PID.
    setpgid(None, None)?;
    super::run(record, Some(agent), notify)
}

/// Waits for the agent's permit. Returns false if the agent has died or has not got the task.
pub(super) fn wait_for_permit(agent: &OwnedFd) -> bool {
    let mut message = [0; MESSAGE_BYTES_MAX];
    fds::receive(agent.as_fd(), &mut message).is_ok_and(|(length, _)| &message[..length] == PERMIT_MESSAGE)
}

/// Message from the agent: the program may start.
const PERMIT_MESSAGE: &[u8] = b"go";

/// Message from a job's parent: the program is running.
pub(super) const RUNNING_MESSAGE: &[u8] = b"running";

/// Last message from a job's parent: it has recorded the result, or has found that it must not start the program.
pub(super) const DONE_MESSAGE: &[u8] = b"done";

const MESSAGE_BYTES_MAX: usize = 16;

const PATH_BYTES_MAX: usize = 4096;

/// Name of the parent's log file in the record directory.
const PARENT_LOG_FILE: &str = "parent.log";

/// Time without a request after which the starter exits if it has no children.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay before a task is reconciled again after the job's parent process has failed.
const PARENT_RESTART_DELAY: Duration = Duration::from_secs(1);
