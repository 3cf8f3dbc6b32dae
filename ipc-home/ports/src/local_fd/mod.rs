//! Non-blocking I/O on a socket or pipe that connects the relay to a local program.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use bytes::Bytes;
use machine::sys::messages::set_peek_offset;
use machine::sys::readiness;
use machine::sys::untrusted::UntrustedFd;
use rustix::io::Errno;
use rustix::net::sockopt::set_socket_passcred;
use rustix::net::{Shutdown, UCred};
use tokio::io::unix::AsyncFd;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

use crate::names::SocketKind;
use crate::unix;

mod fd_type;
mod pipe;
mod read;

pub(crate) use fd_type::{FdType, IpcKind, classify_fds};
pub(crate) use pipe::open_pipe;
pub(crate) use read::{ReadOutcome, with_message_buffer};

/// Identifies a socket, or one side of a pipe, by inode and kind, because both sides of a pipe have the same inode.
pub(crate) type LocalFdId = (u64, IpcKind);

/// The relay's descriptor for a socket or pipe that leads to a local program. Dropping it without
/// [`LocalFd::consume_peeked`] leaves data unread, so that the program sees a connection reset.
pub(crate) struct LocalFd {
    /// The socket or pipe. It is registered for readability only; otherwise every read by the program would wake the
    /// relay.
    descriptor: AsyncFd<Arc<UntrustedFd>>,
    ipc_kind: IpcKind,
    /// UID of the local program. Blocking calls are charged to this user.
    uid: u32,
    /// Whether a program passed this descriptor with `SCM_RIGHTS`, and so may have kept a copy.
    is_passed_fd: bool,
    /// A pipe read whose result has not been consumed yet.
    pending_read: Mutex<Option<JoinHandle<Result<Bytes, Errno>>>>,
    pub(crate) id: LocalFdId,
    /// Size of the last read, if its final byte or message was only peeked at. That data stays in the socket, so that
    /// the program sees a connection reset if the relay crashes.
    peeked_bytes: Cell<Option<usize>>,
    /// Size in bytes of the largest read after which the relay leaves the final byte or message unread in the socket,
    /// so that a relay crash resets the connection. It is lowered when unread data has blocked the program's writes.
    leave_unread_max: Cell<usize>,
    /// A message that was read together with the previous one and has not been returned yet.
    read_ahead: RefCell<Option<ReadOutcome>>,
    /// Whether `ECONNRESET` was seen. The kernel reports it only once, to the first call.
    pub(crate) was_reset: Cell<bool>,
}

/// How a connection was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseKind {
    /// An orderly close: all data that was sent has been delivered.
    Clean,
    Reset,
}

impl LocalFd {
    /// Wraps a descriptor. A pipe must have `O_NONBLOCK`; a socket need not. `uid` is the user of the program at the
    /// other end.
    pub(crate) fn new(descriptor: OwnedFd, ipc_kind: IpcKind, uid: u32) -> io::Result<LocalFd> {
        LocalFd::wrap(UntrustedFd::new(descriptor), ipc_kind, uid, false)
    }

    /// Like [`LocalFd::new`]. `is_passed` says whether a program passed `fd` to the relay and may have kept a copy.
    pub(crate) fn wrap(fd: UntrustedFd, ipc_kind: IpcKind, uid: u32, is_passed: bool) -> io::Result<LocalFd> {
        let descriptor = fd.charge_to_user(uid);
        if let IpcKind::Socket(kind) = ipc_kind {
            set_peek_offset(descriptor.as_fd(), 0)?;
            // Only the presence of credentials distinguishes an empty message from EOF.
            set_socket_passcred(&descriptor, kind == SocketKind::Seqpacket)?;
        }
        Ok(LocalFd {
            id: (unix::cached_stat(&descriptor)?.id.1, ipc_kind),
            descriptor: readiness::register_shared_fd(Arc::new(descriptor))?,
            ipc_kind,
            uid,
            is_passed_fd: is_passed,
            pending_read: Mutex::new(None),
            peeked_bytes: Cell::new(None),
            leave_unread_max: Cell::new(usize::MAX),
            read_ahead: RefCell::new(None),
            was_reset: Cell::new(false),
        })
    }

    /// Writes a whole message to the program. Returns false if the program no longer reads (`EPIPE`).
    pub(crate) async fn write(
        &self,
        mut bytes: &[u8],
        mut fds: Vec<UntrustedFd>,
        sender: Option<UCred>,
    ) -> io::Result<bool> {
        let mut watch = None;
        loop {
            let written = match self.ipc_kind {
                IpcKind::Socket(_) => unix::sendmsg(&self.descriptor, (bytes, &fds), sender, None),
                _ => self.write_pipe(bytes).await?,
            };
            match written {
                Ok(count) if count == bytes.len() => return Ok(true),
                Ok(count) => (bytes, fds) = (&bytes[count..], Vec::new()),
                Err(Errno::AGAIN) => match &watch {
                    None => watch = Some(self.watch_writability()?),
                    Some(watch) => watch.writable().await?.clear_ready(),
                },
                Err(Errno::CONNRESET) => self.was_reset.set(true),
                Err(Errno::PIPE) => return Ok(false),
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    pub(crate) fn shutdown(&self, how: Shutdown) {
        // This fails on a pipe, whose only direction is shut down by closing it.
        let _ = rustix::net::shutdown(&self.descriptor, how);
    }

    /// Returns the inode of the program's socket.
    pub(crate) fn peer_inode(&self) -> Option<u64> {
        machine::sockets::peer_of(&self.descriptor).map(|peer| peer.inode.into())
    }

    /// Returns whether the program has closed its side of the socket or pipe.
    pub(crate) fn is_closed(&self) -> bool {
        unix::is_hung_up(&self.descriptor)
    }

    /// Waits until the program closes its side of the socket or pipe. The result is a reset if it left data unread.
    pub(crate) async fn wait_closed(&self) -> io::Result<CloseKind> {
        let watch = self.watch_writability()?;
        while !self.is_closed() {
            watch.writable().await?.clear_ready();
        }
        let has_error = matches!(rustix::net::sockopt::socket_error(&self.descriptor), Ok(Err(_)));
        Ok(if has_error || self.was_reset.get() { CloseKind::Reset } else { CloseKind::Clean })
    }

    fn watch_writability(&self) -> io::Result<AsyncFd<OwnedFd>> {
        readiness::register_writable(self.descriptor.get_ref().try_clone()?)
    }
}

impl Drop for LocalFd {
    fn drop(&mut self) {
        // Restore the socket options, in case a program has kept a copy of this socket. On a pipe both calls fail
        // harmlessly.
        let _ = set_peek_offset(self.descriptor.as_fd(), -1);
        let _ = set_socket_passcred(&self.descriptor, false);
    }
}
