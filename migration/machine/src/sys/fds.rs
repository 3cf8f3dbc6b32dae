//! Passes descriptors between homing's own processes, such as a warden and its family's init.

use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
};

use super::Errno;

/// Creates a connected pair of close-on-exec `SOCK_SEQPACKET` Unix sockets.
///
/// # Errors
/// The errno of socketpair(2).
pub fn socket_pair() -> Result<(OwnedFd, OwnedFd), Errno> {
    Ok(net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

/// Sends one message with at most one descriptor.
///
/// # Errors
/// The errno of sendmsg(2).
pub fn send(socket: BorrowedFd<'_>, data: &[u8], fd: Option<BorrowedFd<'_>>) -> Result<(), Errno> {
    send_with_flags(socket, data, fd, SendFlags::empty())
}

/// Like [`send`], with further flags.
///
/// # Errors
/// The errno of sendmsg(2).
pub fn send_with_flags(
    socket: BorrowedFd<'_>,
    data: &[u8],
    fd: Option<BorrowedFd<'_>>,
    flags: SendFlags,
) -> Result<(), Errno> {
    let mut space = [MaybeUninit::uninit(); CMSG_BUFFER_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if fd.is_some() && !control.push(SendAncillaryMessage::ScmRights(fd.as_slice())) {
        return Err(Errno(libc::ENOBUFS));
    }
    net::sendmsg(socket, &[IoSlice::new(data)], &mut control, flags | SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Receives one message into `buffer`, and returns its length and its descriptor, if any. Length 0 means end of file.
///
/// # Errors
/// The errno of recvmsg(2).
pub fn receive(socket: BorrowedFd<'_>, buffer: &mut [u8]) -> Result<(usize, Option<OwnedFd>), Errno> {
    let mut space = [MaybeUninit::uninit(); CMSG_BUFFER_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received =
        net::recvmsg(socket, &mut [IoSliceMut::new(buffer)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let fd = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
        _ => None,
    });
    Ok((received.bytes, fd))
}

/// Size of a control buffer for one descriptor.
const CMSG_BUFFER_BYTES: usize = rustix::cmsg_space!(ScmRights(1));
