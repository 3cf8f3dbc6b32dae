//! The socket between the agent and a job's parent. The parent uses the same kind to start its child.
//!
//! The parent prepares an attempt, waits for the permit to start its program, and reports while that agent lives. After
//! [`IDLE_MESSAGE`], the agent either sends the path of another record or closes the socket. The binary may be upgraded
//! under a running agent, so these messages never change.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use machine::sys::{Errno, fds, readiness};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::record::{RecordLock, TaskRecord};

/// One end of the socket.
#[derive(Debug)]
pub(super) struct Link(AsyncFd<OwnedFd>);

/// The agent's permission to start the program.
pub(super) struct Permit {
    /// The record's lock, if the agent has held it.
    pub(super) lock: Option<RecordLock>,
}

impl Link {
    /// Registers the socket with the running event loop.
    pub(super) fn new(socket: OwnedFd) -> io::Result<Link> {
        rustix::io::ioctl_fionbio(&socket, true)?;
        readiness::register_readable(socket).map(Link)
    }

    /// Sends a message. So few are in flight that this never has to wait.
    pub(super) fn send(&self, message: &[u8], fd: Option<BorrowedFd<'_>>) -> Result<(), Errno> {
        fds::send(self.0.get_ref().as_fd(), message, fd)
    }

    /// Receives a message and its descriptor. Returns `None` if the other end is closed.
    pub(super) async fn receive(&self) -> Option<(Vec<u8>, Option<OwnedFd>)> {
        let receive = |socket: &OwnedFd| -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
            let mut message = [0; MESSAGE_BYTES_MAX];
            let (length, fd) = fds::receive(socket.as_fd(), &mut message)?;
            Ok((message[..length].to_vec(), fd))
        };
        self.0.async_io(Interest::READABLE, receive).await.ok().filter(|(message, _)| !message.is_empty())
    }

    /// Receives a message from a user's process. The kernel discards its descriptors, because closing one can block.
    pub(super) async fn receive_from_user(&self) -> Option<Vec<u8>> {
        let receive = |socket: &OwnedFd| -> io::Result<Vec<u8>> {
            let mut message = [0; MESSAGE_BYTES_MAX];
            let length = rustix::io::read(socket, &mut message)?;
            Ok(message[..length].to_vec())
        };
        self.0.async_io(Interest::READABLE, receive).await.ok().filter(|message| !message.is_empty())
    }

    /// Waits for the agent's permit. Returns `None` if the agent has died or has not got the task.
    pub(super) async fn receive_permit(&self) -> Option<Permit> {
        let (message, fd) = self.receive().await?;
        (message == PERMIT_MESSAGE).then(|| Permit { lock: fd.map(RecordLock::from_passed_fd) })
    }

    /// Waits for the next attempt. Returns `None` if the agent has none.
    pub(super) async fn receive_record(&self) -> Option<TaskRecord> {
        let (path, _) = self.receive().await?;
        Some(TaskRecord::from_dir(OsStr::from_bytes(&path).into()))
    }
}

/// Message from the agent: the program may start.
pub(super) const PERMIT_MESSAGE: &[u8] = b"go";

/// Message from a job's parent: the program is running, or is frozen. Further messages follow.
pub(super) const RUNNING_MESSAGE: &[u8] = b"running";

/// Last message from a job's parent: it has recorded the result, or has found that it must not start the program.
pub(super) const DONE_MESSAGE: &[u8] = b"done";

/// Like [`DONE_MESSAGE`], from a parent that can supervise another attempt.
pub(super) const IDLE_MESSAGE: &[u8] = b"idle";

/// Maximum size of a message. The longest are the path of a record, and a child's report of why it cannot start.
pub(super) const MESSAGE_BYTES_MAX: usize = 4096;
