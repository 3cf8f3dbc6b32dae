//! Receives from a Unix socket together with all ancillary data.
//!
//! rustix is not used, because it cannot represent the PID 0 in the credentials of a sender in another PID namespace.

use std::io::{self, IoSliceMut};
use std::mem;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use super::sockopt;
use super::untrusted::UntrustedFd;

/// The result of one `recvmsg` call.
#[derive(Debug)]
pub struct ReceivedMessage {
    /// Number of bytes written to the buffer.
    pub data_len: usize,
    /// The passed descriptors, close-on-exec.
    pub descriptors: Vec<UntrustedFd>,
    /// The sender's credentials, if the socket has `SO_PASSCRED`.
    pub sender: Option<libc::ucred>,
    /// The `sun_path` of the sending socket; empty if that is not bound.
    pub address: Vec<u8>,
}

impl ReceivedMessage {
    /// [Attributes](UntrustedFd::charge_to_user) the received descriptors to a user, so that closing them can delay
    /// only that user's other closes.
    #[must_use]
    pub fn attribute_fds_to(self, uid: u32) -> ReceivedMessage {
        let descriptors = self.descriptors.into_iter().map(|fd| fd.charge_to_user(uid)).collect();
        ReceivedMessage { descriptors, ..self }
    }
}

/// Receives one message without blocking. With `peek`, the data stays queued. Passed descriptors are closed in the
/// background, on threads that count against the sender if that is known.
///
/// # Errors
/// The errno of recvmsg(2); `EMSGSIZE` if the message was truncated, `EMFILE` if its descriptors were.
pub fn receive(socket: BorrowedFd<'_>, buffer: &mut [u8], peek: bool) -> io::Result<ReceivedMessage> {
    let (mut received, flags) = receive_with_flags(socket, buffer, peek, CMSG_BUFFER_BYTES)?;
    if let Some(sender) = received.sender {
        received = received.attribute_fds_to(sender.uid);
    }
    match (received, flags) {
        (_, flags) if flags & libc::MSG_TRUNC != 0 => Err(io::Error::from_raw_os_error(libc::EMSGSIZE)),
        (_, flags) if flags & libc::MSG_CTRUNC != 0 => Err(io::Error::from_raw_os_error(libc::EMFILE)),
        (received, _) => Ok(received),
    }
}

/// Like a non-blocking `recv`, but passed descriptors are closed in the background on threads that count against user
/// `uid`.
///
/// # Errors
/// The errno of recvmsg(2).
pub fn receive_bytes(socket: BorrowedFd<'_>, buffer: &mut [u8], uid: u32) -> io::Result<usize> {
    receive_with_flags(socket, buffer, false, CMSG_BUFFER_BYTES)
        .map(|(received, _)| received.attribute_fds_to(uid).data_len)
}

/// Returns the user who has sent the next message to a socket with `SO_PASSCRED`, without receiving its descriptors.
///
/// # Errors
/// When `recvmsg` fails.
pub fn peek_sender(socket: BorrowedFd<'_>) -> io::Result<Option<u32>> {
    // The credentials come first, and leave no room for more.
    let room = size_of::<libc::cmsghdr>() + size_of::<libc::ucred>();
    Ok(receive_with_flags(socket, &mut [], true, room)?.0.sender.map(|sender| sender.uid))
}

/// Receives one message, even a truncated one, and also returns its `msg_flags`.
fn receive_with_flags(
    socket: BorrowedFd<'_>,
    buffer: &mut [u8],
    peek: bool,
    control_bytes: usize,
) -> io::Result<(ReceivedMessage, libc::c_int)> {
    let mut control = [0u64; CMSG_BUFFER_BYTES / 8];
    let mut address = [0u8; SOCKADDR_BYTES as usize];
    let mut slice = IoSliceMut::new(buffer);
    // SAFETY: a plain C structure, for which all zeroes mean that nothing is given.
    let mut message: libc::msghdr = unsafe { mem::zeroed() };
    (message.msg_iov, message.msg_iovlen) = ((&raw mut slice).cast(), 1);
    (message.msg_control, message.msg_controllen) =
        (control.as_mut_ptr().cast(), control_bytes.min(CMSG_BUFFER_BYTES));
    (message.msg_name, message.msg_namelen) = (address.as_mut_ptr().cast(), SOCKADDR_BYTES);
    let flags = libc::MSG_DONTWAIT | libc::MSG_CMSG_CLOEXEC | if peek { libc::MSG_PEEK } else { 0 };
    // SAFETY: every pointer in the header is to a local of the length beside it.
    let count = unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut message, flags) };
    let bytes = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;
    let path = address.get(size_of::<libc::sa_family_t>()..message.msg_namelen as usize).unwrap_or_default();
    let mut received =
        ReceivedMessage { data_len: bytes, descriptors: Vec::new(), sender: None, address: path.to_vec() };
    // SAFETY: the kernel has written whole control messages, each as long as its header says, and nobody else owns the
    // descriptors in them.
    unsafe {
        let mut next = libc::CMSG_FIRSTHDR(&raw const message);
        while let Some(header) = next.as_ref() {
            let (data, length) = (libc::CMSG_DATA(next), header.cmsg_len - libc::CMSG_LEN(0) as usize);
            let numbers =
                (0..length / size_of::<RawFd>()).map(|at| data.cast::<RawFd>().add(at).read_unaligned());
            let descriptors =
                numbers.filter(|number| *number >= 0).map(|number| OwnedFd::from_raw_fd(number));
            match (header.cmsg_level, header.cmsg_type) {
                (libc::SOL_SOCKET, libc::SCM_RIGHTS) => {
                    received.descriptors.extend(descriptors.map(UntrustedFd::new))
                }
                // The socket's previous owner may have enabled `SO_PASSPIDFD`; close those descriptors.
                (libc::SOL_SOCKET, SCM_PIDFD) => descriptors.for_each(drop),
                (libc::SOL_SOCKET, libc::SCM_CREDENTIALS) if length >= size_of::<libc::ucred>() => {
                    received.sender = Some(data.cast::<libc::ucred>().read_unaligned());
                }
                _ => {}
            }
            next = libc::CMSG_NXTHDR(&raw const message, next);
        }
    }
    Ok((received, message.msg_flags))
}

/// Sets `SO_PEEK_OFF`: the next peek starts `offset` bytes into the unread data, and each further one continues after
/// the last. With -1, every peek starts at the beginning.
///
/// # Errors
/// The errno of setsockopt(2).
pub fn set_peek_offset(socket: BorrowedFd<'_>, offset: i32) -> io::Result<()> {
    Ok(sockopt::set_int(socket, libc::SO_PEEK_OFF, offset)?)
}

/// Size of the control buffer: enough for the maximum of 253 descriptors, credentials and a security label.
const CMSG_BUFFER_BYTES: usize = 1536;

/// Size of a `sockaddr_un` plus the NUL that the kernel appends to a path of maximum length.
const SOCKADDR_BYTES: libc::socklen_t = 111;

/// Control message type for a pidfd, from linux/socket.h.
const SCM_PIDFD: libc::c_int = 4;
