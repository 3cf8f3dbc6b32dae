//! Classifies descriptors to decide which ones can be passed to another node.

use std::os::fd::OwnedFd;
use std::{fs, io};

use homing_port::{BODY_BYTES_MAX, SEALS};
use machine::procfs;
use machine::sys::untrusted::UntrustedFd;
use rustix::fs::{AtFlags, FileType, OFlags, StatxFlags, fcntl_get_seals, fcntl_getfl, statx};
use rustix::net::sockopt::{socket_acceptconn, socket_domain, socket_type};
use rustix::net::{AddressFamily, getpeername};
use serde::{Deserialize, Serialize};

use crate::names::SocketKind;
use crate::users::PeerProcess;

/// The type of a descriptor that a program passes to another node with `SCM_RIGHTS`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FdType {
    SocketOrPipe(IpcKind),
    /// A listening socket. For each connection that it accepts, the relay sends an `Accepted` descriptor to the node
    /// that it was passed to.
    Listener(SocketKind),
    /// A connection that a passed listener has accepted, with its client.
    Accepted(PeerProcess),
    /// A sealed memfd with its file offset. Its content is sent on a separate stream.
    Memfd {
        position: u64,
    },
}

/// The kind of a descriptor that carries data: a connected socket, or the read or write side of a pipe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum IpcKind {
    Socket(SocketKind),
    PipeReader,
    PipeWriter,
}

/// Determines the type of each passed descriptor. The error names the first one that cannot be passed to another node.
pub(crate) fn classify_fds(descriptors: Vec<UntrustedFd>) -> io::Result<Vec<(FdType, UntrustedFd)>> {
    let refuse = |descriptor: &OwnedFd| {
        // Hide file paths, because every user can read the event log.
        let link = fs::read_link(procfs::fd_path(descriptor)).ok().filter(|link| link.is_relative());
        let description = link.map_or("a file".into(), |link| link.display().to_string());
        io::Error::other(format!(
            "{description} was passed with SCM_RIGHTS; only connected or listening Unix sockets, pipes and \
             sealed memfds of up to 1 GiB can be passed between nodes"
        ))
    };
    let with_type = |fd: UntrustedFd| Ok((classify(&fd).ok_or_else(|| refuse(&fd))?, fd));
    descriptors.into_iter().map(with_type).collect()
}

fn classify(descriptor: &OwnedFd) -> Option<FdType> {
    // The relay runs as root, so it must respect the access mode of the sender's descriptor.
    let access = fcntl_getfl(descriptor).ok()? & (OFlags::RWMODE | OFlags::PATH);
    // `fstat` could block on the server of a FUSE or network file system.
    let cached = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let file = statx(descriptor, "", cached, StatxFlags::TYPE | StatxFlags::SIZE).ok()?;
    match FileType::from_raw_mode(file.stx_mode.into()) {
        FileType::Fifo if access == OFlags::RDONLY => Some(FdType::SocketOrPipe(IpcKind::PipeReader)),
        FileType::Fifo if access == OFlags::WRONLY => Some(FdType::SocketOrPipe(IpcKind::PipeWriter)),
        FileType::Socket if socket_domain(descriptor) == Ok(AddressFamily::UNIX) => {
            let is_kind = |kind: &SocketKind| socket_type(descriptor) == Ok((*kind).into());
            let kind = [SocketKind::Stream, SocketKind::Seqpacket].into_iter().find(is_kind)?;
            match socket_acceptconn(descriptor).ok()? {
                true => Some(FdType::Listener(kind)),
                false => getpeername(descriptor).ok().map(|_| FdType::SocketOrPipe(IpcKind::Socket(kind))),
            }
        }
        FileType::RegularFile
            if fcntl_get_seals(descriptor).ok()?.contains(SEALS) && file.stx_size <= BODY_BYTES_MAX =>
        {
            Some(FdType::Memfd { position: rustix::fs::tell(descriptor).ok()? })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{MemfdFlags, fcntl_add_seals, ftruncate, memfd_create};

    use super::*;

    #[test]
    fn a_memfd_of_at_most_1_gib_crosses_nodes() {
        let crosses = |bytes| {
            let memory = memfd_create("sparse", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING).unwrap();
            ftruncate(&memory, bytes).unwrap();
            fcntl_add_seals(&memory, SEALS).unwrap();
            classify(&memory).is_some()
        };
        assert!(crosses(1 << 30) && !crosses((1 << 30) + 1));
    }
}
