//! Creates the Unix sockets of a tree.
//!
//! A socket reports as its peer the process that has called `socketpair`, `listen` or `connect`, so the tree's own
//! processes make those calls.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use machine::pid::HomePid;
use machine::sys::{self, pidfd};
use migration::process::memory::read_words;
use rustix::net::{self, AddressFamily, Shutdown, SocketAddrUnix, SocketFlags, SocketType, sockopt};

use super::RestoreError;
use super::files::{Files, file_error};
use super::process::EmptyProcess;
use crate::description::{SocketEnd, SocketPair};
use crate::ownership::{is_own, set_group_and_mode};
use crate::socket_options::{self, SO_BUF_LOCK, new_socket};

/// The running processes of a tree, by the IDs that they see.
pub(super) type Processes<'a, 'b> = HashMap<HomePid, &'a mut EmptyProcess<'b>>;

/// Returns two connected sockets, still without content and options.
pub(super) fn create_pair(
    saved: &SocketPair,
    processes: &mut Processes<'_, '_>,
) -> Result<[File; 2], RestoreError> {
    let (kind, flags) = (SocketType::from_raw(saved.kind), SocketFlags::CLOEXEC | SocketFlags::NONBLOCK);
    let peers = saved.ends.each_ref().map(|end| end.peer);
    if let [Some(first), Some(second)] = peers
        && first != second
    {
        return Ok(if saved.ends[0].is_accepted {
            connect(kind, [second, first], processes)?
        } else {
            let [accepted, connected] = connect(kind, [first, second], processes)?;
            [connected, accepted]
        });
    }
    let Some(creator) = peers[0].or(peers[1]).and_then(|pid| processes.get_mut(&pid)) else {
        let (first, second) = net::socketpair(AddressFamily::UNIX, kind, flags, None)?;
        return Ok([first.into(), second.into()]);
    };
    let at = creator.leader.reserved_region.scratch_address();
    let args = [libc::AF_UNIX as u64, (saved.kind | flags.bits()).into(), 0, at];
    creator.leader.remote.call_checked("creating a socket pair", libc::SYS_socketpair, args)?;
    let [both] = read_words(&creator.leader.memory, at)?;
    let mut take = |number: u64| -> Result<File, RestoreError> {
        let fd = i32::try_from(number).map_err(io::Error::other)?;
        let own = pidfd::duplicate_fd(creator.pid, fd).map_err(io::Error::from)?;
        creator.leader.remote.call_checked("closing a socket", libc::SYS_close, [number])?;
        Ok(own.into())
    };
    Ok([take(both & u64::from(u32::MAX))?, take(both >> 32)?])
}

/// Connects two processes through a listener with a name of the kernel's choice. Returns the accepted socket first.
fn connect(
    kind: SocketType,
    [server, client]: [HomePid; 2],
    processes: &mut Processes<'_, '_>,
) -> Result<[File; 2], RestoreError> {
    let (listener, connected) = (new_socket(kind)?, new_socket(kind)?);
    net::bind(&listener, &SocketAddrUnix::new_unnamed())?;
    let address = SocketAddrUnix::try_from(net::getsockname(&listener)?)?;
    let family = AddressFamily::UNIX.as_raw().to_ne_bytes();
    let address = [&family[..], &[0], address.abstract_name().unwrap_or_default()].concat();
    listen(&listener, None, Some(server), processes)?;
    let client = processes.get_mut(&client).ok_or(io::Error::from(io::ErrorKind::InvalidData))?;
    client.leader.write_scratch(ADDRESS_OFFSET, &address)?;
    let at = client.leader.reserved_region.scratch_address() + ADDRESS_OFFSET;
    call_on(client, &connected, ("connecting a socket", libc::SYS_connect), [at, address.len() as u64])?;
    loop {
        // Any process can connect to an abstract name.
        let accepted = net::accept_with(&listener, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)?;
        if socket_options::peer_pid(&accepted) == Some(client.pid.get()) {
            return Ok([accepted.into(), connected.into()]);
        }
    }
}

/// Gives a pair its unread bytes and its options.
pub(super) fn fill_pair(saved: &SocketPair, sockets: &[File; 2]) -> io::Result<()> {
    for (end, (own, mut peer)) in saved.ends.iter().zip(sockets.iter().zip(sockets.iter().rev())) {
        sockopt::set_socket_send_buffer_size(
            peer,
            end.unread.len().max(sockopt::socket_send_buffer_size(peer)?),
        )?;
        peer.write_all(&end.unread)?;
        if end.is_shut_for_reading {
            net::shutdown(own, Shutdown::Read)?;
        }
    }
    saved.ends.iter().zip(sockets).try_for_each(|(end, socket)| set_options(socket, end))
}

fn set_options(socket: &File, end: &SocketEnd) -> io::Result<()> {
    // The kernel reports twice the size that is set.
    sockopt::set_socket_send_buffer_size(socket, end.send_buffer_bytes / 2)?;
    // Linux before 5.14 neither has nor shows this record of the calls that set a size.
    let _ = sys::sockopt::set(socket.as_fd(), SO_BUF_LOCK, &[0; 4]);
    socket_options::apply(socket, &end.options)
}

/// Returns a socket that is connected to the system's log again. A stream to the journal is labelled with `name`.
pub(super) fn create_sender(
    kind: u32,
    address: Option<&Path>,
    end: &SocketEnd,
    name: &str,
) -> Result<OwnedFd, RestoreError> {
    let mut socket = File::from(new_socket(SocketType::from_raw(kind))?);
    if let Some(address) = address {
        let connected = SocketAddrUnix::new(address).and_then(|address| net::connect(&socket, &address));
        // syslog(3) connects again if it cannot send a datagram.
        if kind == SocketType::STREAM.as_raw() {
            connected.map_err(io::Error::from).map_err(file_error("connect to", address))?;
            if address.ends_with("stdout") {
                // The header of sd_journal_stream_fd(3): the label, no unit, LOG_INFO, and four switches.
                write!(socket, "{}\n\n6\n1\n0\n0\n0\n", name.replace('\n', " "))?;
            }
        }
    }
    set_options(&socket, end)?;
    if end.is_shut_for_reading {
        net::shutdown(&socket, Shutdown::Read)?;
    }
    Ok(socket.into())
}

/// Returns a socket that has the address of a listener.
pub(super) fn bind(
    kind: u32,
    address: &Path,
    (mode, group): (u32, Option<u32>),
    files: &Files<'_>,
) -> io::Result<OwnedFd> {
    let kind = SocketType::from_raw(kind);
    let socket = new_socket(kind)?;
    if let Some(name) = address.as_os_str().as_bytes().strip_prefix(&[0]) {
        net::bind(&socket, &SocketAddrUnix::new_abstract_name(name)?)?;
    } else {
        let (parent, name) = address.parent().zip(address.file_name()).ok_or(io::ErrorKind::InvalidData)?;
        let directory = files.pinned(parent)?;
        let own_socket = || {
            let found = directory.open_beneath(name.as_ref()).ok();
            found.filter(|found| found.metadata().file_type().is_socket() && is_own(found.metadata()))
        };
        if let Some(old) = own_socket()
            && net::connect(new_socket(kind)?, &SocketAddrUnix::new(old.proc_fd_path())?)
                == Err(rustix::io::Errno::CONNREFUSED)
        {
            fs::remove_file(directory.proc_fd_path().join(name))?;
        }
        // The socket keeps the path that it is bound to as its name, so that cannot be one through a descriptor.
        net::bind(&socket, &SocketAddrUnix::new(address)?)?;
        let bound = own_socket().ok_or_else(|| io::Error::other("its directory has been replaced"))?;
        set_group_and_mode(&bound, group, mode)?;
    }
    Ok(socket)
}

/// Lets `server` listen on a socket, or this process if that is none of the tree's.
pub(super) fn listen(
    socket: &OwnedFd,
    backlog: Option<u32>,
    server: Option<HomePid>,
    processes: &mut Processes<'_, '_>,
) -> Result<(), RestoreError> {
    let backlog = backlog.unwrap_or(libc::SOMAXCONN.unsigned_abs());
    match server.and_then(|pid| processes.get_mut(&pid)) {
        Some(server) => {
            call_on(server, socket, ("listening on a socket", libc::SYS_listen), [backlog.into(), 0])
        }
        None => Ok(net::listen(socket, backlog.cast_signed())?),
    }
}

/// Lets a process make a call whose first argument is a socket or a terminal of this process.
pub(super) fn call_on(
    process: &mut EmptyProcess<'_>,
    socket: &OwnedFd,
    (what, nr): (&'static str, i64),
    [second, third]: [u64; 2],
) -> Result<(), RestoreError> {
    let fd = process.receive(socket)?;
    process.leader.remote.call_checked(what, nr, [fd, second, third])?;
    process.leader.remote.call_checked("closing a socket", libc::SYS_close, [fd])?;
    Ok(())
}

/// The place of an address in the scratch memory, behind what receiving a descriptor uses.
const ADDRESS_OFFSET: u64 = 256;
