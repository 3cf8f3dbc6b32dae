//! Lists the sockets of this network namespace with sock_diag(7), and finds the processes that have them open.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::pid::KernelPid;
use crate::procfs;

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

/// A Unix socket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnixSocketInfo {
    /// Inode number, as shown by `fstat` and `/proc/PID/fd`.
    pub inode: u32,
    /// Inode of the peer socket, once the connection is accepted.
    pub peer_inode: Option<u32>,
    /// The file that this socket, or the listener that accepted it, is bound to.
    pub file: Option<SocketFileId>,
    /// For a listening socket, the number of connections that wait to be accepted.
    pub backlog: Option<u32>,
    /// For a listening socket, the limit of that number.
    pub backlog_max: Option<u32>,
    /// Whether so much sent data is unread that `poll` does not report the socket as writable.
    pub is_congested: bool,
}

/// Identifies a socket file by device and inode, truncated to the width that sock_diag reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketFileId {
    device: u32,
    inode: u64,
}

impl SocketFileId {
    /// Converts the device and inode numbers from `stat`.
    #[must_use]
    pub fn new(device: u64, inode: u64) -> SocketFileId {
        let device = rustix::fs::major(device) << 20 | rustix::fs::minor(device);
        SocketFileId { device, inode: inode & u64::from(u32::MAX) }
    }

    /// Compares only the inode number, because on btrfs and overlayfs `stat` gives another device.
    #[must_use]
    pub fn has_inode(self, inode: u64) -> bool {
        self.inode == inode & u64::from(u32::MAX)
    }
}

/// Returns all Unix sockets, or none on a kernel without `unix_diag`.
#[must_use]
pub fn unix_sockets() -> Vec<UnixSocketInfo> {
    query_unix(None, UDIAG_SHOW_FLAGS, parse_unix).unwrap_or_default()
}

/// Returns the peer of a connected Unix socket.
#[must_use]
pub fn peer_of(socket: impl AsFd) -> Option<UnixSocketInfo> {
    let inode = u32::try_from(rustix::fs::fstat(socket).ok()?.st_ino).ok()?;
    unix_socket_by_inode(unix_socket_by_inode(inode)?.peer_inode?)
}

/// Returns the Unix socket with this inode.
#[must_use]
pub fn unix_socket_by_inode(inode: u32) -> Option<UnixSocketInfo> {
    query_unix(Some(inode), UDIAG_SHOW_FLAGS, parse_unix).ok()?.pop()
}

/// Returns the `sun_path` of every bound Unix socket, in the form in which `recvmsg` reports a sender's address.
#[must_use]
pub fn bound_addresses() -> HashSet<Vec<u8>> {
    let name = |message: &[u8]| {
        let mut attributes = netlink_items(message.get(32..)?);
        Some(attributes.find(|attribute| u32_at(attribute, 0) >> 16 == UNIX_DIAG_NAME)?.get(4..)?.to_vec())
    };
    query_unix(None, UDIAG_SHOW_NAME, name).unwrap_or_default().into_iter().flatten().collect()
}

/// One end of a TCP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpSocketInfo {
    /// Inode number of the socket.
    pub inode: u32,
    /// Local address.
    pub local_addr: SocketAddr,
    /// Remote address.
    pub remote_addr: SocketAddr,
    /// Number of bytes received so far.
    pub received_bytes: u64,
}

/// Returns all established TCP connections.
#[must_use]
pub fn established_tcp() -> Vec<TcpSocketInfo> {
    let query_family = |family: AddressFamily| {
        let mut request = [0; 14];
        request[0] = u32::from(family.as_raw()) | IPPROTO_TCP << 8 | 1 << (15 + INET_DIAG_INFO);
        request[1] = 1 << TCP_ESTABLISHED;
        query_sock_diag(&request, true, |message| parse_tcp(message, family)).unwrap_or_default()
    };
    [AddressFamily::INET, AddressFamily::INET6].into_iter().flat_map(query_family).flatten().collect()
}

/// A TCP socket in any state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpEntry {
    /// Whether it listens.
    pub listens: bool,
    /// The local port.
    pub port: u16,
    /// The inode number, or 0 if it is closed or has yet to be accepted.
    pub inode: u32,
    /// The number of unread bytes of a connection, with an unread FIN.
    pub unread: u32,
}

/// Returns the socket that gets the segments from `remote` to `local` on this machine, which may be a listener.
#[must_use]
pub fn tcp_receiver(local: SocketAddr, remote: SocketAddr) -> Option<TcpEntry> {
    let words = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(ip) => [u32::from_le_bytes(ip.octets()), 0, 0, 0],
        IpAddr::V6(ip) => [0, 1, 2, 3].map(|index| u32_at(&ip.octets(), index)),
    };
    let family = if local.ip().to_canonical().is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let ports = u32::from(local.port().to_be()) | u32::from(remote.port().to_be()) << 16;
    let header = [u32::from(family.as_raw()) | IPPROTO_TCP << 8, u32::MAX, ports];
    let request =
        [&header[..], &words(local), &words(remote), &[LOOPBACK_INDEX, u32::MAX, u32::MAX]].concat();
    query_sock_diag(&request, false, parse_tcp_entry).ok()?.pop()
}

/// Returns the TCP connections that no process has open any more, such as those in the state `TIME_WAIT`.
#[must_use]
pub fn closing_tcp() -> Vec<TcpEntry> {
    let query_family = |family: AddressFamily| {
        let mut request = [0; 14];
        (request[0], request[1]) = (u32::from(family.as_raw()) | IPPROTO_TCP << 8, TCP_CLOSING_STATES);
        query_sock_diag(&request, true, parse_tcp_entry).unwrap_or_default()
    };
    let all = [AddressFamily::INET, AddressFamily::INET6].into_iter().flat_map(query_family);
    all.filter(|entry| entry.inode == 0).collect()
}

/// The kernel object that a descriptor refers to, identified by inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FdTarget {
    /// A socket of any address family.
    Socket(u64),
    /// A pipe, and whether this is its write end.
    Pipe(u64, bool),
    /// An epoll instance; all have the same inode.
    Epoll,
}

impl FdTarget {
    /// Parses a symlink in `/proc/PID/fd`.
    #[must_use]
    pub fn from_proc_link(link: &Path) -> Option<FdTarget> {
        match link.read_link().ok()?.to_str()?.strip_suffix(']')?.split_once(":[")? {
            ("socket", inode) => Some(FdTarget::Socket(inode.parse().ok()?)),
            ("pipe", inode) => {
                Some(FdTarget::Pipe(inode.parse().ok()?, link.symlink_metadata().ok()?.mode() & 0o200 != 0))
            }
            ("anon_inode", "eventpoll") => Some(FdTarget::Epoll),
            _ => None,
        }
    }

    /// Returns the inode of a socket or pipe.
    #[must_use]
    pub fn inode(self) -> Option<u64> {
        match self {
            FdTarget::Socket(inode) | FdTarget::Pipe(inode, _) => Some(inode),
            FdTarget::Epoll => None,
        }
    }
}

/// Returns the socket, pipe and epoll descriptors of a process, with their numbers.
pub fn fd_targets(pid: impl KernelPid) -> impl Iterator<Item = (i32, FdTarget)> {
    inspect_fds(pid).flatten()
}

/// Like [`fd_targets`], but yields `None` for each other descriptor, so that the caller can limit the work.
pub fn inspect_fds(pid: impl KernelPid) -> impl Iterator<Item = Option<(i32, FdTarget)>> {
    procfs::descriptors(pid).map(|(fd, link)| Some((fd, FdTarget::from_proc_link(&link)?)))
}

/// Queries the Unix socket with this inode, or all of them, for the attributes that the `show` flags select.
fn query_unix<T>(inode: Option<u32>, show: u32, parse: impl Fn(&[u8]) -> T) -> io::Result<Vec<T>> {
    // Match sockets in any state and with any cookie.
    let request =
        [AddressFamily::UNIX.as_raw().into(), u32::MAX, inode.unwrap_or(0), show, u32::MAX, u32::MAX];
    query_sock_diag(&request, inode.is_none(), parse)
}

fn query_sock_diag<T>(request: &[u32], is_dump: bool, parse: impl Fn(&[u8]) -> T) -> io::Result<Vec<T>> {
    let (family, protocol) = (AddressFamily::NETLINK, Some(netlink::SOCK_DIAG));
    let diag_socket = socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)?;
    let flags = if is_dump { NLM_F_REQUEST | NLM_F_DUMP } else { NLM_F_REQUEST };
    let header =
        [u32::try_from(16 + size_of_val(request)).unwrap_or(0), SOCK_DIAG_BY_FAMILY | flags << 16, 0, 0];
    let bytes: Vec<u8> = header.iter().chain(request).copied().flat_map(u32::to_le_bytes).collect();
    send(&diag_socket, &bytes, SendFlags::empty())?;
    let (mut sockets, mut buffer) = (Vec::new(), vec![0; DIAG_REPLY_BYTES_MAX]);
    while is_dump || sockets.is_empty() {
        let (count, _) = recv(&diag_socket, &mut buffer[..], RecvFlags::empty())?;
        for message in netlink_items(&buffer[..count]) {
            if u32_at(message, 1) & 0xffff != SOCK_DIAG_BY_FAMILY {
                return Ok(sockets);
            }
            sockets.push(parse(message));
        }
    }
    Ok(sockets)
}

/// Parses an `nlmsghdr` followed by a `unix_diag_msg` and attributes.
fn parse_unix(message: &[u8]) -> UnixSocketInfo {
    let listens = message.get(18) == Some(&TCP_LISTEN);
    let mut socket = UnixSocketInfo { inode: u32_at(message, 5), ..UnixSocketInfo::default() };
    for attribute in netlink_items(message.get(32..).unwrap_or_default()) {
        let value = |index: usize| u32_at(attribute, 1 + index);
        match u32_at(attribute, 0) >> 16 {
            UNIX_DIAG_VFS => socket.file = Some(SocketFileId { inode: value(0).into(), device: value(1) }),
            UNIX_DIAG_PEER => socket.peer_inode = Some(value(0)).filter(|peer| *peer != 0),
            UNIX_DIAG_RQLEN if listens => {
                (socket.backlog, socket.backlog_max) = (Some(value(0)), Some(value(1)))
            }
            UNIX_DIAG_MEMINFO => {
                socket.is_congested = value(SK_MEMINFO_WMEM_ALLOC) >= value(SK_MEMINFO_SNDBUF) / 4
            }
            _ => {}
        }
    }
    socket
}

/// Parses an `nlmsghdr` followed by an `inet_diag_msg` and attributes.
fn parse_tcp(message: &[u8], family: AddressFamily) -> Option<TcpSocketInfo> {
    let address = |port: usize, ip: usize| {
        let ip = message.get(ip..)?;
        let ip = if family == AddressFamily::INET {
            IpAddr::from(*ip.first_chunk::<4>()?)
        } else {
            IpAddr::from(*ip.first_chunk::<16>()?)
        };
        Some(SocketAddr::new(ip.to_canonical(), u16::from_be_bytes(*message.get(port..)?.first_chunk()?)))
    };
    let info =
        netlink_items(message.get(88..)?).find(|attribute| u32_at(attribute, 0) >> 16 == INET_DIAG_INFO)?;
    let received_bytes = u64::from_le_bytes(*info.get(4 + TCPI_BYTES_RECEIVED_OFFSET..)?.first_chunk()?);
    let (local_addr, remote_addr) = (address(20, 24)?, address(22, 40)?);
    Some(TcpSocketInfo { inode: u32_at(message, 21), local_addr, remote_addr, received_bytes })
}

/// Parses an `nlmsghdr` followed by an `inet_diag_msg`.
fn parse_tcp_entry(message: &[u8]) -> TcpEntry {
    let [high, low, ..] = u32_at(message, 5).to_le_bytes();
    TcpEntry {
        listens: message.get(17) == Some(&TCP_LISTEN),
        port: u16::from_be_bytes([high, low]),
        inode: u32_at(message, 21),
        unread: u32_at(message, 18),
    }
}

/// Splits a buffer into netlink messages or attributes, both of which start with their length.
fn netlink_items(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = (u32_at(bytes, 0) & 0xffff) as usize;
        let item = bytes.get(..length).filter(|item| !item.is_empty())?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(item)
    })
}

fn u32_at(bytes: &[u8], index: usize) -> u32 {
    bytes.as_chunks().0.get(index).copied().map_or(0, u32::from_le_bytes)
}

const DIAG_REPLY_BYTES_MAX: usize = 32 << 10;

// Constants from linux/netlink.h, sock_diag.h, inet_diag.h, tcp.h and unix_diag.h.
const NLM_F_REQUEST: u32 = 1;
const NLM_F_DUMP: u32 = 0x300;
const SOCK_DIAG_BY_FAMILY: u32 = 20;
const IPPROTO_TCP: u32 = 6;
const INET_DIAG_INFO: u32 = 2;
const TCPI_BYTES_RECEIVED_OFFSET: usize = 128;
const TCP_ESTABLISHED: u8 = 1;
const TCP_LISTEN: u8 = 10;
/// `FIN_WAIT1`, `FIN_WAIT2`, `TIME_WAIT`, `LAST_ACK` and `CLOSING`.
const TCP_CLOSING_STATES: u32 = 1 << 4 | 1 << 5 | 1 << 6 | 1 << 9 | 1 << 11;
const LOOPBACK_INDEX: u32 = 1;
const UDIAG_SHOW_NAME: u32 = 1;
const UNIX_DIAG_NAME: u32 = 0;
const UNIX_DIAG_VFS: u32 = 1;
const UNIX_DIAG_PEER: u32 = 2;
const UNIX_DIAG_RQLEN: u32 = 4;
const UNIX_DIAG_MEMINFO: u32 = 5;
const SK_MEMINFO_WMEM_ALLOC: usize = 2;
const SK_MEMINFO_SNDBUF: usize = 3;
const UDIAG_SHOW_FLAGS: u32 =
    1 << UNIX_DIAG_VFS | 1 << UNIX_DIAG_PEER | 1 << UNIX_DIAG_RQLEN | 1 << UNIX_DIAG_MEMINFO;

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::MetadataExt;
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn backlog_and_congestion_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let listener = UnixListener::bind(&path).unwrap();
        let mut client = UnixStream::connect(&path).unwrap();
        let file = path.metadata().map(|file| SocketFileId::new(file.dev(), file.ino())).ok();
        assert!(unix_sockets().iter().any(|socket| socket.file == file && socket.backlog == Some(1)));
        let (server, _) = listener.accept().unwrap();
        assert!(!peer_of(&server).unwrap().is_congested);
        client.set_nonblocking(true).unwrap();
        while client.write(&[0; 4096]).is_ok() {}
        assert!(peer_of(&server).unwrap().is_congested);
    }
}
