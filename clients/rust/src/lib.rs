//! Client library for homing's ports: messages, descriptor passing and request/reply calls. `docs/reference/port-clients.md` describes
//! the format.
//!
//! ```no_run
//! let reply = homing_port::Port::to("alpha/clock")?.call(b"", &[])?;
//! # std::io::Result::Ok(())
//! ```
#![forbid(unsafe_code)]

use std::fs::{self, File};
use std::io::{self, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, memfd_create};
use rustix::io::retry_on_intr;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags,
    SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags, SocketType,
};

/// One end of a connection to a port. Unless a method documents otherwise, its errors come from the kernel.
#[derive(Debug)]
pub struct Port(pub OwnedFd);

/// A port's listening socket, which accepts connections.
#[derive(Debug)]
pub struct Listener(pub OwnedFd);

/// A received message.
#[derive(Debug)]
pub struct Message {
    /// The message payload.
    pub body: Vec<u8>,
    /// The descriptors that were passed with the message (`SCM_RIGHTS`).
    pub rights: Vec<OwnedFd>,
}

/// Listens at `name` in the current user's ports directory.
pub fn serve(name: &str) -> io::Result<Listener> {
    Listener::at(&ports_root().join(user_link(rustix::process::geteuid().as_raw())).join(name))
}

/// Creates a pair of connected sockets without a name, which can be passed to other processes.
pub fn link() -> io::Result<(Port, Port)> {
    let (one, other) =
        net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    Ok((Port(one), Port(other)))
}

impl Port {
    /// Connects to the port `HOME/NAME`, where `HOME` is the name of its home node, or to an absolute path.
    pub fn to(name: impl AsRef<Path>) -> io::Result<Port> {
        let (socket, address) = (seqpacket_socket()?, SocketAddrUnix::new(ports_root().join(name))?);
        retry_on_intr(|| net::connect(&socket, &address))?;
        Ok(Port(socket))
    }

    /// Sends a request and waits for its reply; `UnexpectedEof` if the server closes without one.
    pub fn call(&self, body: &[u8], rights: &[BorrowedFd<'_>]) -> io::Result<Message> {
        self.send(body, rights)?;
        self.reply()
    }

    /// Waits for a reply: the second half of [`Port::call`].
    pub fn reply(&self) -> io::Result<Message> {
        self.recv()?.ok_or_else(|| {
            io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection without a reply")
        })
    }

    /// Sends one message. To hand a descriptor over completely, close the local copy afterwards.
    pub fn send(&self, body: &[u8], rights: &[BorrowedFd<'_>]) -> io::Result<()> {
        if body.len() < INLINE_BYTES {
            return self.send_tagged(TAG_INLINE, body, rights);
        }
        if body.len() as u64 > BODY_BYTES_MAX {
            return Err(rustix::io::Errno::MSGSIZE.into());
        }
        let mut memfd = File::from(memfd_create("body", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
        memfd.write_all(body)?;
        fcntl_add_seals(&memfd, SEALS)?;
        self.send_tagged(TAG_MEMFD, &[], &[rights, &[memfd.as_fd()]].concat())
    }

    /// Replies to a request with an error, which the caller receives with the kind `Other`.
    pub fn refuse(&self, reason: &str) -> io::Result<()> {
        self.send_tagged(TAG_REFUSAL, &reason.as_bytes()[..reason.floor_char_boundary(INLINE_BYTES - 1)], &[])
    }

    /// Receives the next message. Returns `None` when the last copy of the other end is closed.
    pub fn recv(&self) -> io::Result<Option<Message>> {
        let mut buffer = [0; INLINE_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(RIGHTS_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let received = retry_on_intr(|| {
            net::recvmsg(self, &mut [IoSliceMut::new(&mut buffer)], &mut control, RecvFlags::CMSG_CLOEXEC)
        })?;
        let mut rights = Vec::new();
        for part in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = part {
                rights.extend(descriptors);
            }
        }
        let body = match &buffer[..received.bytes] {
            _ if received.flags.intersects(ReturnFlags::TRUNC | ReturnFlags::CTRUNC) => None,
            [] => return Ok(None),
            [TAG_INLINE, body @ ..] => Some(body.to_vec()),
            [TAG_MEMFD] => rights.pop().and_then(|memfd| read_sealed_memfd(&memfd.into())),
            [TAG_REFUSAL, reason @ ..] => return Err(io::Error::other(String::from_utf8_lossy(reason))),
            _ => None,
        };
        let body = body.ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidData, "the message is truncated or has an unknown format")
        })?;
        Ok(Some(Message { body, rights }))
    }

    /// Sets the time after which a send or receive fails with `WouldBlock`.
    pub fn set_timeout(&self, limit: Option<Duration>) -> io::Result<()> {
        Ok([Timeout::Send, Timeout::Recv]
            .into_iter()
            .try_for_each(|kind| set_socket_timeout(self, kind, limit))?)
    }

    fn send_tagged(&self, tag: u8, body: &[u8], rights: &[BorrowedFd<'_>]) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(RIGHTS_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !rights.is_empty() && !control.push(SendAncillaryMessage::ScmRights(rights)) {
            return Err(rustix::io::Errno::TOOMANYREFS.into());
        }
        retry_on_intr(|| {
            net::sendmsg(self, &[IoSlice::new(&[tag]), IoSlice::new(body)], &mut control, SendFlags::NOSIGNAL)
        })?;
        Ok(())
    }
}

impl AsFd for Port {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Listener {
    /// Listens at a path. Fails with `AddrInUse` if another server is listening there.
    pub fn at(path: &Path) -> io::Result<Listener> {
        clear(path)?;
        let socket = seqpacket_socket()?;
        net::bind(&socket, &SocketAddrUnix::new(path)?)?;
        net::listen(&socket, i32::MAX)?;
        Ok(Listener(socket))
    }

    /// Waits for the next client.
    pub fn accept(&self) -> io::Result<Port> {
        Ok(Port(retry_on_intr(|| net::accept_with(&self.0, SocketFlags::CLOEXEC))?))
    }
}

/// Removes a stale socket file left by a dead server. A live server is not disturbed.
pub fn clear(path: &Path) -> io::Result<()> {
    let is_dead = UnixDatagram::unbound()?
        .connect(path)
        .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
    if is_dead && path.metadata()?.file_type().is_socket() { fs::remove_file(path) } else { Ok(()) }
}

/// Returns the name of the symlink in the ports root that points to a user's directory on this node.
#[must_use]
pub fn user_link(uid: u32) -> String {
    format!(".user-{uid}")
}

fn ports_root() -> PathBuf {
    PathBuf::from(std::env::var_os("HOMING_RUN_DIR").unwrap_or("/run/homing".into())).join("port")
}

fn seqpacket_socket() -> io::Result<OwnedFd> {
    Ok(net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

fn read_sealed_memfd(memfd: &File) -> Option<Vec<u8>> {
    fcntl_get_seals(memfd).ok().filter(|seals| seals.contains(SEALS))?;
    let bytes = Some(memfd.metadata().ok()?.len()).filter(|bytes| *bytes <= BODY_BYTES_MAX)?;
    let mut body = vec![0; bytes.try_into().ok()?];
    memfd.read_exact_at(&mut body, 0).ok().map(|()| body)
}

/// Maximum number of descriptors in one message (the kernel's `SCM_MAX_FD`).
pub const RIGHTS_MAX: usize = 253;

/// Maximum size of a message payload, and of any memfd that is passed between nodes.
pub const BODY_BYTES_MAX: u64 = 1 << 30;

/// The seals that make a memfd immutable, so that it can be copied to another node.
pub const SEALS: SealFlags = SealFlags::WRITE.union(SealFlags::GROW).union(SealFlags::SHRINK);

/// Message payloads of at least this length are sent in a memfd.
const INLINE_BYTES: usize = 64 << 10;

// Format tags, stored in the first byte of a message.
const TAG_INLINE: u8 = b'm';
const TAG_MEMFD: u8 = b'M';
const TAG_REFUSAL: u8 = b'e';

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_of_64_kib_or_more_goes_in_a_memfd() {
        let (sender, receiver) = link().unwrap();
        for (bytes, tag) in [((64 << 10) - 1, b"m"), (64 << 10, b"M")] {
            let (body, mut first) = (vec![7; bytes], [0]);
            sender.send(&body, &[]).unwrap();
            net::recv(&receiver, &mut first, RecvFlags::PEEK).unwrap();
            assert_eq!(&first, tag);
            assert!(receiver.recv().unwrap().unwrap().body == body);
        }
    }
}
