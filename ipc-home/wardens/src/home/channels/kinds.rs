//! The kinds of kernel objects that a direct channel can replace, and how their buffered bytes are drained and
//! restored.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};

use ipc_home::channels::queue::{Capacity, encode_packet, split_packets};
use machine::sockets::FdTarget;
use machine::sys::{fds, sockopt};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, ioctl_fionread};
use rustix::net::sockopt::{
    set_socket_send_buffer_size, set_socket_send_buffer_size_force, socket_send_buffer_size, socket_type,
};
use rustix::net::{
    RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketType, UCred,
    getpeername, recv, sendmsg,
};
use rustix::pipe::{fcntl_getpipe_size, fcntl_setpipe_size};
use rustix::process::{Gid, Uid, getpid};

/// Returns the inbound and outbound buffer capacities of one end of a pipe or socket, or `None` if it has state or
/// options that a direct channel cannot emulate.
pub(super) fn capacities(open: FdTarget, file: &OwnedFd, other: &OwnedFd) -> Option<(Capacity, Capacity)> {
    let both = match open {
        FdTarget::Pipe(_, false) => (Capacity::Pipe(fcntl_getpipe_size(file).ok()?), Capacity::None),
        FdTarget::Pipe(_, true) => (Capacity::None, Capacity::Pipe(fcntl_getpipe_size(file).ok()?)),
        _ => (socket_capacity(other)?, capacity_if_default_options(file)?),
    };
    let mut polled = [PollFd::new(file, PollFlags::PRI | PollFlags::RDHUP)];
    let is_ordinary = poll(&mut polled, Some(&Timespec::default())) == Ok(0);
    (is_ordinary && both.0.is_supported() && both.1.is_supported()).then_some(both)
}

fn capacity_if_default_options(socket: &OwnedFd) -> Option<Capacity> {
    let has_default = |(option, default): &(i32, u32)| {
        let mut value = [0; 16];
        // An error means that this kernel does not have the option.
        sockopt::get(socket.as_fd(), *option, &mut value).is_err()
            || u128::from_le_bytes(value) == u128::from(*default)
    };
    let is_plain = SOCKET_OPTION_DEFAULTS.iter().all(has_default)
        && sockopt::get(socket.as_fd(), libc::SO_GET_FILTER, &mut []) == Ok(0);
    socket_capacity(socket).filter(|_| is_plain)
}

fn socket_capacity(socket: &OwnedFd) -> Option<Capacity> {
    let size = socket_send_buffer_size(socket).ok().filter(|size| can_restore_unread(*size))?;
    match socket_type(socket).ok()? {
        SocketType::STREAM => Some(Capacity::Stream(size)),
        SocketType::SEQPACKET => Some(Capacity::Packets(size)),
        _ => None,
    }
}

/// Returns whether a direct channel's unread bytes could be written back to a socket with this send buffer size. That
/// may need twice the buffer, and even root has limits in a container.
fn can_restore_unread(size: usize) -> bool {
    let Ok((trial, _peer)) = fds::socket_pair() else { return false };
    set_send_buffer(&trial, 2 * size).is_ok()
        && socket_send_buffer_size(&trial) == Ok(2 * size)
        && send_all_as_nobody(&trial, &[0]).is_ok()
}

fn set_send_buffer(socket: impl AsFd, size: usize) -> Result<(), Errno> {
    // The kernel doubles the requested size.
    set_socket_send_buffer_size_force(&socket, size / 2)
        .or_else(|_| set_socket_send_buffer_size(&socket, size / 2))
}

/// Returns the sender address that `recvmsg` reports on this socket.
pub(super) fn peer_address(file: &OwnedFd) -> Vec<u8> {
    let peer = getpeername(file).ok().flatten().and_then(|peer| SocketAddrUnix::try_from(peer).ok());
    let Some(peer) = peer else { return Vec::new() };
    let family = &libc::AF_UNIX.to_le_bytes()[..2];
    match (peer.path_bytes(), peer.abstract_name()) {
        (Some(path), _) => [family, path, &[0]].concat(),
        (_, Some(name)) => [family, &[0], name].concat(),
        _ => Vec::new(),
    }
}

/// Reads all unread bytes from a pipe or socket, and returns them in the format of a direct channel's queue. A pipe
/// must be open in non-blocking mode.
pub(super) fn drain_unread(from: &OwnedFd, capacity: Capacity) -> Vec<u8> {
    let mut buffer = vec![0; ioctl_fionread(from).map_or(0, |bytes| usize::try_from(bytes).unwrap_or(0))];
    let mut receive =
        || recv(from, &mut buffer[..], RecvFlags::DONTWAIT).map(|(bytes, _)| buffer[..bytes].to_vec());
    let mut all = Vec::new();
    match capacity {
        Capacity::None => {}
        Capacity::Pipe(_) => {
            let bytes = rustix::io::read(from, &mut buffer[..]).unwrap_or(0);
            all.extend_from_slice(&buffer[..bytes]);
        }
        Capacity::Stream(_) => {
            while let Ok(bytes) = receive()
                && !bytes.is_empty()
            {
                all.extend(bytes);
            }
        }
        Capacity::Packets(_) => {
            while all.len() < 2 * capacity.bytes_max()
                && let Ok(bytes) = receive()
            {
                all.extend(encode_packet(&bytes));
            }
        }
    }
    all
}

/// Puts bytes from [`drain_unread`] back into a pipe or socket, by writing them to the end opposite the reader's.
///
/// # Errors
/// Returns the kernel's error, in which case some of the bytes are lost.
pub(super) fn restore_unread(into: &OwnedFd, capacity: Capacity, mut bytes: &[u8]) -> io::Result<()> {
    match capacity {
        _ if bytes.is_empty() => Ok(()),
        Capacity::None => Ok(()),
        Capacity::Pipe(size) => loop {
            match rustix::io::write(into, bytes) {
                Ok(written) if written == bytes.len() => return Ok(()),
                Ok(written) => bytes = &bytes[written..],
                // Another process has filled the pipe, so enlarge it.
                Err(Errno::AGAIN) if let current_size @ ..PIPE_BYTES_MAX = fcntl_getpipe_size(into)? => {
                    fcntl_setpipe_size(into, current_size + size)?;
                }
                Err(error) => return Err(error.into()),
            }
        },
        Capacity::Stream(size) | Capacity::Packets(size) => {
            let whole = |bytes| send_all_as_nobody(into, bytes);
            set_send_buffer(into, 4 * size.max(capacity.kernel_buffer_cost(bytes)))?;
            let sent = match capacity {
                Capacity::Packets(_) => split_packets(bytes).try_for_each(whole),
                _ => whole(bytes),
            };
            set_send_buffer(into, size)?;
            Ok(sent?)
        }
    }
}

/// Sends all bytes with the credentials of user `nobody`, as the kernel reports for data sent before credentials were
/// requested. The data must not appear to come from root.
fn send_all_as_nobody(socket: &OwnedFd, bytes: &[u8]) -> Result<(), Errno> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmCredentials(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let credentials = UCred { pid: getpid(), uid: Uid::from_raw(NOBODY_ID), gid: Gid::from_raw(NOBODY_ID) };
    control.push(SendAncillaryMessage::ScmCredentials(credentials));
    let sent =
        sendmsg(socket, &[IoSlice::new(bytes)], &mut control, SendFlags::DONTWAIT | SendFlags::NOSIGNAL)?;
    if sent == bytes.len() { Ok(()) } else { Err(Errno::NOBUFS) }
}

const NOBODY_ID: u32 = 65_534;
const PIPE_BYTES_MAX: usize = 16 << 20;

/// Socket options that affect reads or writes, with their default values.
const SOCKET_OPTION_DEFAULTS: [(i32, u32); 10] = [
    (libc::SO_PASSCRED, 0),
    (libc::SO_PASSSEC, 0),
    (libc::SO_PASSPIDFD, 0),
    (libc::SO_RCVTIMEO, 0),
    (libc::SO_SNDTIMEO, 0),
    (libc::SO_RCVLOWAT, 1),
    (libc::SO_PEEK_OFF, u32::MAX),
    (libc::SO_TIMESTAMP, 0),
    (libc::SO_TIMESTAMPNS, 0),
    (libc::SO_TIMESTAMPING, 0),
];

#[cfg(test)]
mod tests {
    use ipc_home::channels::queue::Queue;
    use rustix::net::{AddressFamily, SocketFlags, send, socketpair};

    use super::*;

    fn pair(kind: SocketType) -> (OwnedFd, OwnedFd, Capacity) {
        let (one, other) = socketpair(AddressFamily::UNIX, kind, SocketFlags::NONBLOCK, None).unwrap();
        set_send_buffer(&one, 212_992).unwrap();
        let capacity = capacity_if_default_options(&one).unwrap();
        (one, other, capacity)
    }

    #[test]
    #[ignore = "needs root"]
    fn queue_holds_at_least_as_much_as_the_kernel_and_can_be_restored() {
        assert!(can_restore_unread(212_992));
        for kind in [SocketType::STREAM, SocketType::SEQPACKET] {
            for length in [1, 193, 705, 1729, 3777, 7873, 16_065, 36_544, 100_000] {
                let ((one, other, capacity), message) = (pair(kind), vec![7; length]);
                while send(&one, &message, SendFlags::empty()).is_ok() {}
                let mut queue = Queue::new(capacity);
                while let taken @ 1.. = queue.writable_len(length) {
                    queue.push(&if kind == SocketType::STREAM {
                        message[..taken].to_vec()
                    } else {
                        encode_packet(&message)
                    });
                }
                let (native, full) = (drain_unread(&other, capacity), queue.unread());
                assert!((1..=full.len()).contains(&native.len()), "{capacity:?}, {length}: {}", native.len());
                restore_unread(&one, capacity, full).unwrap();
                assert!(
                    drain_unread(&other, capacity) == full
                        && capacity_if_default_options(&one) == Some(capacity),
                    "{capacity:?}, {length}"
                );
            }
        }
    }

    #[test]
    fn socket_with_a_non_default_option_is_not_offloaded() {
        let (one, other) = fds::socket_pair().unwrap();
        rustix::net::sockopt::set_socket_passcred(&one, true).unwrap();
        let other = std::os::unix::net::UnixStream::from(other);
        other.set_read_timeout(Some(std::time::Duration::from_millis(100))).unwrap();
        assert_eq!(
            (capacity_if_default_options(&one), capacity_if_default_options(&other.into())),
            (None, None)
        );
    }
}
