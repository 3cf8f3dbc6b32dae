//! Classifies descriptors to decide which ones can be passed to another node.

use std::os::fd::OwnedFd;
use std::{fs, io};

use homing_port::{BODY_BYTES_MAX, SEALS};
use migration::sys::untrusted::Untrusted;
use rustix::fs::{AtFlags, FileType, OFlags, StatxFlags, fcntl_get_seals, fcntl_getfl, statx};
use rustix::net::sockopt::{socket_acceptconn, socket_domain, socket_type};
use rustix::net::{AddressFamily, getpeername};
use serde::{Deserialize, Serialize};

use crate::names::Kind;
use crate::unix;
use crate::users::Party;

/// The type of a passed descriptor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Object {
    End(Shape),
    /// A listening socket. Each message on its relay connection carries one `Accepted` descriptor.
    Listener(Kind),
    Accepted(Party),
    /// A sealed memfd. Its content follows on its relay connection.
    Memory {
        position: u64,
    },
}

/// The type of one end of a socket connection or pipe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Shape {
    Socket(Kind),
    PipeReader,
    PipeWriter,
}

/// Classifies the descriptors. The error names the first one that cannot be passed to another node.
pub(crate) fn identify(descriptors: Vec<Untrusted>) -> io::Result<Vec<(Object, Untrusted)>> {
    let refuse = |descriptor: &OwnedFd| {
        // Hide file paths, because every user can read the event log.
        let what = fs::read_link(unix::path_of(descriptor)).ok().filter(|what| what.is_relative());
        let what = what.map_or("a file".into(), |what| what.display().to_string());
        io::Error::other(format!(
            "{what} was sent along; only connected or listening Unix sockets, pipes and sealed memfds \
             of up to 1 GiB can be passed between nodes"
        ))
    };
    descriptors
        .into_iter()
        .map(|descriptor| Ok((object(&descriptor).ok_or_else(|| refuse(&descriptor))?, descriptor)))
        .collect()
}

fn object(descriptor: &OwnedFd) -> Option<Object> {
    // The relay runs as root, so it must respect the access mode of the sender's descriptor.
    let access = fcntl_getfl(descriptor).ok()? & (OFlags::RWMODE | OFlags::PATH);
    // `fstat` could block on the server of a FUSE or network file system.
    let cached = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let file = statx(descriptor, "", cached, StatxFlags::TYPE | StatxFlags::SIZE).ok()?;
    match FileType::from_raw_mode(file.stx_mode.into()) {
        FileType::Fifo if access == OFlags::RDONLY => Some(Object::End(Shape::PipeReader)),
        FileType::Fifo if access == OFlags::WRONLY => Some(Object::End(Shape::PipeWriter)),
        FileType::Socket if socket_domain(descriptor) == Ok(AddressFamily::UNIX) => {
            let kind = [Kind::Stream, Kind::Seqpacket]
                .into_iter()
                .find(|kind| socket_type(descriptor) == Ok((*kind).into()))?;
            match socket_acceptconn(descriptor).ok()? {
                true => Some(Object::Listener(kind)),
                false => getpeername(descriptor).ok().map(|_| Object::End(Shape::Socket(kind))),
            }
        }
        FileType::RegularFile
            if fcntl_get_seals(descriptor).ok()?.contains(SEALS) && file.stx_size <= BODY_BYTES_MAX =>
        {
            Some(Object::Memory { position: rustix::fs::tell(descriptor).ok()? })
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
            object(&memory).is_some()
        };
        assert!(crosses(1 << 30) && !crosses((1 << 30) + 1));
    }
}
