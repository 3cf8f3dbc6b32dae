//! Our end of a socket or a pipe whose other end a program has.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use bytes::Bytes;
use migration::sys::messages::peek_from;
use migration::sys::readiness;
use migration::sys::untrusted::Untrusted;
use rustix::io::Errno;
use rustix::net::sockopt::set_socket_passcred;
use rustix::net::{Shutdown, UCred};
use tokio::io::unix::AsyncFd;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

use crate::names::Kind;
use crate::unix;

mod object;
mod pipe;
mod read;

pub(crate) use object::{Object, Shape, identify};
pub(crate) use pipe::open_pipe;
pub(crate) use read::{Read, with_buffer};

/// Its inode, which the two ends of a pipe share.
pub(crate) type EndId = (u64, Shape);

/// Dropped without [`End::release`], it resets the connection.
pub(crate) struct End {
    /// Watched for reading alone: each read of the program would wake the relay otherwise.
    descriptor: AsyncFd<Arc<Untrusted>>,
    shape: Shape,
    /// The user of the program on this node, who bears the cost of calls that block.
    uid: u32,
    /// A program has sent the descriptor, and may have kept a copy.
    is_passed: bool,
    /// The read of a pipe whose result was not taken yet.
    reading: Mutex<Option<JoinHandle<Result<Bytes, Errno>>>>,
    pub(crate) id: EndId,
    /// Bytes of the read whose last byte, or whose message, is left unread.
    held: Cell<Option<usize>>,
    /// Reads of so many bytes have kept the program from writing when they were held.
    too_long_to_hold: Cell<usize>,
    /// Read together with what came before it.
    ahead: RefCell<Option<Read>>,
    /// The kernel says it once, to whichever call comes first.
    was_reset: Cell<bool>,
}

/// How a connection is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Everything that was sent has arrived.
    Clean,
    Reset,
}

impl End {
    /// A pipe must have `O_NONBLOCK`; a socket need not. `uid` is the user of the program at the other end.
    pub(crate) fn new(descriptor: OwnedFd, shape: Shape, uid: u32) -> io::Result<End> {
        End::of(Untrusted::new(descriptor), shape, uid, false)
    }

    /// For a descriptor that a program of user `uid` has sent.
    pub(crate) fn passed(descriptor: Untrusted, shape: Shape, uid: u32) -> io::Result<End> {
        End::of(descriptor, shape, uid, true)
    }

    fn of(descriptor: Untrusted, shape: Shape, uid: u32, is_passed: bool) -> io::Result<End> {
        let descriptor = descriptor.charge(uid);
        if let Shape::Socket(kind) = shape {
            peek_from(descriptor.as_fd(), 0)?;
            // Only credentials tell an empty message from the end.
            set_socket_passcred(&descriptor, kind == Kind::Seqpacket)?;
        }
        Ok(End {
            id: (unix::attributes(&descriptor)?.id.1, shape),
            descriptor: readiness::shared(Arc::new(descriptor))?,
            shape,
            uid,
            is_passed,
            reading: Mutex::new(None),
            held: Cell::new(None),
            too_long_to_hold: Cell::new(usize::MAX),
            ahead: RefCell::new(None),
            was_reset: Cell::new(false),
        })
    }

    /// Gives the program all of a message; false if it takes no more.
    pub(crate) async fn write(
        &self,
        mut bytes: &[u8],
        mut rights: Vec<Untrusted>,
        sender: Option<UCred>,
    ) -> io::Result<bool> {
        let mut watch = None;
        loop {
            let written = match self.shape {
                Shape::Socket(_) => unix::send(&self.descriptor, (bytes, &rights), sender, None),
                _ => self.write_pipe(bytes).await?,
            };
            match written {
                Ok(count) if count == bytes.len() => return Ok(true),
                Ok(count) => (bytes, rights) = (&bytes[count..], Vec::new()),
                Err(Errno::AGAIN) => match &watch {
                    None => watch = Some(self.watch()?),
                    Some(watch) => watch.writable().await?.clear_ready(),
                },
                Err(Errno::CONNRESET) => self.was_reset.set(true),
                Err(Errno::PIPE) => return Ok(false),
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    pub(crate) fn shut(&self, how: Shutdown) {
        // A pipe has one direction, which ends with it.
        let _ = rustix::net::shutdown(&self.descriptor, how);
    }

    /// The inode of the program's socket.
    pub(crate) fn peer(&self) -> Option<u64> {
        machine::sockets::peer_of(&self.descriptor).map(|peer| peer.inode.into())
    }

    pub(crate) fn was_reset(&self) -> bool {
        self.was_reset.get()
    }

    pub(crate) fn is_closed(&self) -> bool {
        unix::is_hung_up(&self.descriptor)
    }

    /// Waits until the program has closed its end; a reset if it has left something unread.
    pub(crate) async fn closed(&self) -> io::Result<Ending> {
        let watch = self.watch()?;
        while !self.is_closed() {
            watch.writable().await?.clear_ready();
        }
        let has_error = matches!(rustix::net::sockopt::socket_error(&self.descriptor), Ok(Err(_)));
        Ok(if has_error || self.was_reset.get() { Ending::Reset } else { Ending::Clean })
    }

    fn watch(&self) -> io::Result<AsyncFd<OwnedFd>> {
        readiness::writable(self.descriptor.get_ref().try_clone()?)
    }
}

impl Drop for End {
    fn drop(&mut self) {
        // For a program that has kept a copy of this socket; a pipe has neither.
        let _ = peek_from(self.descriptor.as_fd(), -1);
        let _ = set_socket_passcred(&self.descriptor, false);
    }
}
