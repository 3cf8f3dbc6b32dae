//! A port worker: a helper process that runs as one user and calls `connect` and `listen` for the relay.
//!
//! The kernel thus checks that user's permissions, and `SO_PEERCRED` and `/proc` show that user. No data passes through
//! the worker: the relay keeps the sockets and sends with the worker's credentials.

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::Stdio;
use std::rc::{Rc, Weak};
use std::time::Duration;

use machine::procfs;
use machine::sys::untrusted::UntrustedFd;
use machine::sys::{confine, messages, readiness};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use rustix::net::{self, SocketAddrUnix, UCred};
use rustix::process::{Gid, Pid, Signal, Uid, kill_process};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::process::{Child, Command};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use transport::wire;

use crate::names::SocketKind;
use crate::unix::{self, FileId};
use crate::users::User;

/// A request from the relay to a worker. Its descriptors are passed with the message.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum WorkerRequest {
    /// Opens a path with `O_PATH`. The reply carries the descriptor.
    OpenPath(OsString),
    /// Connects the passed socket to the passed socket file.
    Connect,
    /// Calls `listen` on the passed socket.
    Listen,
    /// Creates a socket pair. The reply carries both ends.
    SocketPair(SocketKind),
}

/// The relay's handle to a worker process. Dropping it kills the process.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) credentials: UCred,
    socket: AsyncFd<OwnedFd>,
    /// Number of requests sent so far, used as the request ID.
    last_request_id: Mutex<u64>,
    /// For each server socket file, a lock on which the pending connections to it queue.
    connect_locks: RefCell<HashMap<FileId, Weak<Mutex<()>>>>,
    /// The worker process. It is not reaped while its credentials are in use, so that its PID cannot be reused.
    _child: Child,
}

impl Worker {
    pub(crate) fn start(user: &User) -> io::Result<Worker> {
        let (socket, child_socket) = unix::socket_pair(SocketKind::Seqpacket)?;
        send_message(&socket, user, &[])?;
        // Use /proc/self/exe, because the binary on disk may have been replaced by another version.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("homing").arg(WORKER_SUBCOMMAND).env_clear().stdin(child_socket).stdout(Stdio::null());
        let child = command.kill_on_drop(true).spawn()?;
        let pid =
            child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())).ok_or(io::ErrorKind::NotFound)?;
        Ok(Worker {
            credentials: UCred { pid, uid: Uid::from_raw(user.uid), gid: Gid::from_raw(user.gid) },
            socket: readiness::register_readable(socket)?,
            last_request_id: Mutex::new(0),
            connect_locks: RefCell::default(),
            _child: child,
        })
    }

    /// Returns whether the worker has exited. Its user can kill it at any time.
    pub(crate) fn has_exited(&self) -> bool {
        unix::is_hung_up(&self.socket)
    }

    /// Sends a request to the worker and waits for a reply with `N` descriptors.
    pub(crate) async fn call<const N: usize>(
        &self,
        request: WorkerRequest,
        fds: &[&OwnedFd],
    ) -> io::Result<[OwnedFd; N]> {
        let mut request_count = self.last_request_id.lock().await;
        *request_count += 1;
        let fds: io::Result<Vec<OwnedFd>> = fds.iter().map(|descriptor| descriptor.try_clone()).collect();
        send_message(&self.socket, &(*request_count, request), &fds?)?;
        loop {
            let reply =
                self.socket.async_io(Interest::READABLE, |socket| recv_message::<(u64, Option<i32>)>(socket));
            match timeout(REPLY_TIMEOUT, reply).await.map_err(|_| self.kill())?? {
                // Skip the reply to an earlier request that was cancelled.
                ((number, _), _) if number != *request_count => {}
                ((_, Some(errno)), _) => return Err(io::Error::from_raw_os_error(errno)),
                (_, reply_fds) => return reply_fds.try_into().map_err(|_| io::ErrorKind::InvalidData.into()),
            }
        }
    }

    /// Kills a worker that does not respond, because its user has stopped it or a file system hangs. The next request
    /// for a worker starts a new one.
    fn kill(&self) -> io::Error {
        // Both calls fail only if the worker has already exited. The shutdown marks it as gone before the signal takes
        // effect.
        let _ = kill_process(self.credentials.pid, Signal::KILL);
        let _ = net::shutdown(&self.socket, net::Shutdown::Both);
        let user = machine::accounts::user_name(self.credentials.uid.as_raw());
        let seconds = REPLY_TIMEOUT.as_secs();
        let text =
            format!("the homing-port process of {user} did not respond for {seconds} s and was killed");
        io::Error::new(io::ErrorKind::TimedOut, text)
    }

    /// Connects `socket` to the socket file `file`, waiting while the server's backlog is full. The kernel has no event
    /// for free backlog space, so the connections to one server take turns, and only the first polls.
    pub(crate) async fn connect(&self, socket: &OwnedFd, file: &OwnedFd) -> io::Result<()> {
        let queue = self.connect_lock(unix::cached_stat(file)?.id);
        let _first = queue.lock().await;
        let mut pause = Duration::from_millis(1);
        loop {
            match self.call(WorkerRequest::Connect, &[socket, file]).await {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => sleep(pause).await,
                connected => return connected.map(|[]| ()),
            }
            pause = (pause * 2).min(CONNECT_BACKOFF_MAX);
        }
    }

    fn connect_lock(&self, server: FileId) -> Rc<Mutex<()>> {
        let mut queues = self.connect_locks.borrow_mut();
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = queues.get(&server).and_then(Weak::upgrade).unwrap_or_default();
        queues.insert(server, Rc::downgrade(&queue));
        queue
    }
}

/// Runs a worker: switches to the user received on standard input, then executes requests until EOF.
///
/// # Errors
/// Fails if the process cannot switch to that user.
pub fn main() -> io::Result<()> {
    let relay = io::stdin();
    let (user, _) = recv_message::<User>(&relay)?;
    confine::become_user(user.uid, user.gid, &user.groups)?;
    confine::set_not_dumpable()?;
    rustix::thread::set_name(c"homing-port")?;
    loop {
        retry_on_intr(|| poll(&mut [PollFd::new(&relay, PollFlags::IN)], None))?;
        let Ok(((number, request), fds)) = recv_message::<(u64, WorkerRequest)>(&relay) else {
            return Ok(());
        };
        let result = execute_request(request, fds);
        let errno = result.as_ref().err().map(|error| error.raw_os_error().unwrap_or(libc::EINVAL));
        send_message(&relay, &(number, errno), &result.unwrap_or_default())?;
    }
}

fn execute_request(request: WorkerRequest, fds: Vec<OwnedFd>) -> io::Result<Vec<OwnedFd>> {
    match (request, &fds[..]) {
        (WorkerRequest::OpenPath(path), []) => return Ok(vec![unix::open_path(path.as_ref())?]),
        (WorkerRequest::SocketPair(kind), []) => {
            return unix::socket_pair(kind).map(|(one, other)| vec![one, other]);
        }
        (WorkerRequest::Connect, [socket, file]) => {
            net::connect(socket, &SocketAddrUnix::new(procfs::fd_path(file))?)?
        }
        (WorkerRequest::Listen, [socket]) => net::listen(socket, unix::LISTEN_BACKLOG)?,
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    }
    Ok(Vec::new())
}

fn send_message(socket: impl AsFd, message: &impl Serialize, fds: &[OwnedFd]) -> io::Result<()> {
    let mut bytes = Vec::new();
    wire::encode(message, &mut bytes).map_err(io::Error::other)?;
    unix::sendmsg(socket, (&bytes, fds), None, None)?;
    Ok(())
}

fn recv_message<T: serde::de::DeserializeOwned>(socket: impl AsFd) -> io::Result<(T, Vec<OwnedFd>)> {
    let mut buffer = [0; MESSAGE_BYTES_MAX];
    let received = messages::receive(socket.as_fd(), &mut buffer, false)?;
    let message = wire::decode(&buffer[..received.data_len])
        .map_err(|_| io::Error::other("the user's homing-port process has exited"))?;
    Ok((message, received.descriptors.into_iter().map(UntrustedFd::into_inner).collect()))
}

/// The hidden `homing` subcommand that runs [`main`].
pub const WORKER_SUBCOMMAND: &str = "port-worker";

const MESSAGE_BYTES_MAX: usize = 8 << 10;
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_BACKOFF_MAX: Duration = Duration::from_millis(200);
