//! Helpers for non-blocking Unix sockets.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, makedev, statx};
use rustix::io::Errno;
use rustix::net::{
    self, AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags,
    UCred,
};

use crate::names::SocketKind;

/// Creates a non-blocking Unix socket.
pub(crate) fn socket(kind: SocketKind) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    Ok(net::socket_with(AddressFamily::UNIX, kind.into(), flags, None)?)
}

/// Creates a socket pair. Both ends are blocking, as a program's would be.
pub(crate) fn socket_pair(kind: SocketKind) -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(net::socketpair(AddressFamily::UNIX, kind.into(), SocketFlags::CLOEXEC, None)?)
}

/// Creates a socket bound to `path`, replacing any existing file. Only root can connect until its mode is set.
pub(crate) fn bind_replacing(kind: SocketKind, path: &Path) -> io::Result<OwnedFd> {
    let socket = socket(kind)?;
    rustix::fs::fchmod(&socket, Mode::empty())?;
    // If the file cannot be removed, `bind` reports the error.
    let _ = std::fs::remove_file(path);
    net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(socket)
}

/// Sends a message with descriptors and the credentials of `sender`. `to` is the address for an unconnected socket.
pub(crate) fn sendmsg(
    socket: impl AsFd,
    (bytes, fds): (&[u8], &[impl AsFd]),
    sender: Option<UCred>,
    to: Option<&SocketAddrUnix>,
) -> Result<usize, Errno> {
    let fds: Vec<BorrowedFd<'_>> = fds.iter().map(AsFd::as_fd).collect();
    let mut space =
        [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(homing_port::RIGHTS_MAX), ScmCredentials(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let fd_message = (!fds.is_empty()).then_some(SendAncillaryMessage::ScmRights(&fds));
    let mut parts = fd_message.into_iter().chain(sender.map(SendAncillaryMessage::ScmCredentials));
    if !parts.all(|part| control.push(part)) {
        return Err(Errno::TOOMANYREFS);
    }
    let (body, flags) = ([IoSlice::new(bytes)], SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
    let mut attempt = || match to {
        Some(to) => net::sendmsg_addr(&socket, to, &body, &mut control, flags),
        None => net::sendmsg(&socket, &body, &mut control, flags),
    };
    match attempt() {
        // The original sender had a larger send buffer, so enlarge this one.
        Err(Errno::MSGSIZE) => {
            net::sockopt::set_socket_send_buffer_size_force(&socket, bytes.len()).and_then(|()| attempt())
        }
        sent => sent,
    }
}

/// Returns the type of the server socket at a path, if there is one. The server notices nothing: the probe connects an
/// already connected socket, which the kernel refuses only after checking the file, its type and whether it listens.
pub(crate) fn probe_socket_kind(path: &Path) -> Option<SocketKind> {
    let address = SocketAddrUnix::new(path).ok()?;
    for kind in [SocketKind::Stream, SocketKind::Seqpacket] {
        let (connected, _peer) = socket_pair(kind).ok()?;
        rustix::io::ioctl_fionbio(&connected, true).ok()?;
        match net::connect(&connected, &address) {
            Err(Errno::ISCONN | Errno::AGAIN) => return Some(kind),
            Err(Errno::PROTOTYPE) => {}
            _ => return None,
        }
    }
    Some(SocketKind::Datagram)
}

/// Returns whether the other end of a socket or pipe is closed, or both directions are shut down.
pub(crate) fn is_hung_up(fd: impl AsFd) -> bool {
    is_ready(fd, PollFlags::empty())
}

/// Returns whether `poll` reports one of `events`, an error or a hangup on the descriptor, without waiting.
pub(crate) fn is_ready(fd: impl AsFd, events: PollFlags) -> bool {
    let mut poll_fds = [PollFd::new(&fd, events)];
    poll(&mut poll_fds, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

/// Opens a file with `O_PATH`, so that it stays reachable if it is renamed or unlinked.
pub(crate) fn open_path(path: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
}

/// Device and inode number of a file.
pub(crate) type FileId = (u64, u64);

/// The fields of `stat` that the relay uses.
pub(crate) struct CachedStat {
    pub(crate) id: FileId,
    pub(crate) uid: u32,
}

/// Returns the file's cached attributes, since `fstat` would wait for the server of a FUSE or network file system.
pub(crate) fn cached_stat(file: impl AsFd) -> io::Result<CachedStat> {
    let cached = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let file = statx(file, "", cached, StatxFlags::INO | StatxFlags::UID)?;
    Ok(CachedStat { id: (makedev(file.stx_dev_major, file.stx_dev_minor), file.stx_ino), uid: file.stx_uid })
}

/// Listen backlog: the largest that the kernel allows.
pub(crate) const LISTEN_BACKLOG: i32 = i32::MAX;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_returns_the_socket_type_and_leaves_no_connection() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("port");
        for kind in [SocketKind::Stream, SocketKind::Seqpacket, SocketKind::Datagram] {
            let server = bind_replacing(kind, &path).unwrap();
            rustix::fs::chmod(&path, Mode::RWXU).unwrap();
            if kind != SocketKind::Datagram {
                assert_eq!(probe_socket_kind(&path), None);
                net::listen(&server, 1).unwrap();
            }
            assert_eq!(probe_socket_kind(&path), Some(kind));
            assert!(net::accept(&server).is_err());
            drop(server);
            assert_eq!(probe_socket_kind(&path), None);
        }
    }
}
