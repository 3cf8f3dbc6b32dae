//! Exports descriptors that a program passes to another node. The relay keeps each one and serves it over its own relay
//! connection.

use std::io;
use std::os::fd::OwnedFd;
use std::rc::{Rc, Weak};

use bytes::Bytes;
use machine::sockets;
use machine::sys::readiness;
use machine::sys::untrusted::UntrustedFd;
use rustix::event::PollFlags;
use rustix::net::{SocketFlags, accept_with};

use tokio::task::spawn_local;

use super::context::ConnContext;
use super::forwarder::{Forwarder, ForwarderRole};
use super::protocol::PassedFd;
use super::relay_conn::{Incoming, RelayConnection};
use super::send_queue::{OutgoingFd, SendQueue};
use super::splice;
use crate::local_fd::{CloseKind, FdType, IpcKind, LocalFd};
use crate::names::SocketKind;
use crate::users::PeerProcess;
use crate::{blocking, unix};

/// Prepares the descriptors of one message for sending to another node. `counts_hops` is true if a relay may have
/// written the message, so that the descriptors' hop counts must be incremented.
pub(super) fn export_fds(
    fds: Vec<(FdType, UntrustedFd)>,
    parent: &ConnContext,
    counts_hops: bool,
) -> io::Result<Vec<OutgoingFd>> {
    let export_one = |(fd_type, descriptor): (FdType, UntrustedFd)| -> io::Result<OutgoingFd> {
        let context = parent.for_passed_fd()?;
        let start: Box<dyn FnOnce(RelayConnection)> = match fd_type {
            FdType::SocketOrPipe(ipc_kind) => {
                return export_local_fd(descriptor, ipc_kind, context, counts_hops);
            }
            FdType::Listener(kind) => {
                Box::new(move |conn| drop(spawn_local(export_listener(descriptor, kind, conn, context))))
            }
            _ => Box::new(move |relay_conn| drop(spawn_local(export_memfd(descriptor, relay_conn, context)))),
        };
        Ok((PassedFd { fd_type, offers_reroute: false, hops: 0 }, parent.client_uid(), start))
    };
    fds.into_iter().map(export_one).collect()
}

fn export_local_fd(
    descriptor: UntrustedFd,
    ipc_kind: IpcKind,
    context: ConnContext,
    counts_hops: bool,
) -> io::Result<OutgoingFd> {
    let id = (unix::cached_stat(&descriptor)?.id.1, ipc_kind);
    let opposite = match ipc_kind {
        IpcKind::Socket(_) => sockets::peer_of(&descriptor).map(|peer| (peer.inode.into(), ipc_kind)),
        IpcKind::PipeReader => Some((id.0, IpcKind::PipeWriter)),
        IpcKind::PipeWriter => Some((id.0, IpcKind::PipeReader)),
    };
    // Reuse an existing reader: two readers that each leave a byte unread would read each other's byte again.
    let existing = context.relay.passed_fds.borrow().get(&id).and_then(Weak::upgrade);
    let is_first = existing.is_none();
    let passed_fd = existing
        .map_or_else(|| LocalFd::wrap(descriptor, ipc_kind, context.local_uid, true).map(Rc::new), Ok)?;
    context.relay.passed_fds.borrow_mut().insert(id, Rc::downgrade(&passed_fd));
    let own_forwarder = opposite.and_then(|id| context.relay.forwarders.borrow().get(&id)?.upgrade());
    let own_forwarder = own_forwarder.filter(|forwarder| is_first && !forwarder.role.is_passed_fd);
    let ForwarderRole { offers_reroute, fd_hops: hops, .. } =
        own_forwarder.as_ref().map_or(ForwarderRole::SERVER, |forwarder| forwarder.role);
    let hops = if counts_hops { increment_hops(hops)? } else { 0 };
    let description = PassedFd { fd_type: FdType::SocketOrPipe(ipc_kind), offers_reroute, hops };
    let own_forwarder = own_forwarder.as_ref().map(Rc::downgrade).unwrap_or_default();
    let uid = context.client_uid();
    let role = ForwarderRole::for_passed_fd(!offers_reroute);
    let start = move |relay_conn| match own_forwarder.upgrade() {
        Some(forwarder) => {
            drop(spawn_local(splice::splice_connections(forwarder, passed_fd, relay_conn, context)))
        }
        None => Forwarder::start(passed_fd, relay_conn, context, role),
    };
    Ok((description, uid, Box::new(start)))
}

/// Increments the count of relays that have forwarded a descriptor. Fails at a limit, because sockets that were passed
/// through each other would circulate forever.
pub(super) fn increment_hops(hops: u8) -> io::Result<u8> {
    let why =
        || format!("a descriptor was forwarded between nodes {FD_HOPS_MAX} times without reaching a program");
    (hops < FD_HOPS_MAX).then(|| hops + 1).ok_or_else(|| io::Error::other(why()))
}

async fn export_memfd(memfd: UntrustedFd, mut relay_conn: RelayConnection, context: ConnContext) {
    if let Err(error) = send_memfd_content(&memfd, &relay_conn).await {
        return context.report_reset(&error);
    }
    drop((memfd, context));
    // Wait until the other relay has read the stream, which counts against the user's stream quota until then.
    while let Incoming::Control(_) = relay_conn.recv().await {}
}

async fn send_memfd_content(memfd: &OwnedFd, relay_conn: &RelayConnection) -> io::Result<()> {
    let mut offset = 0;
    while relay_conn.send_queue.wait_for_space().await {
        let mut chunk = vec![0; MEMFD_CHUNK_BYTES];
        let count @ 1.. = rustix::io::pread(memfd, &mut chunk[..], offset)? else { break };
        chunk.truncate(count);
        relay_conn.send_queue.send(chunk.into(), Vec::new());
        offset += count as u64;
    }
    relay_conn.send_queue.close(CloseKind::Clean);
    Ok(())
}

/// Accepts connections on behalf of the remote holder of the listener, until that process closes it.
async fn export_listener(
    listener: UntrustedFd,
    kind: SocketKind,
    mut relay_conn: RelayConnection,
    context: ConnContext,
) {
    let send_queue = relay_conn.send_queue.clone();
    tokio::select! {
        () = async { while let Incoming::Control(_) = relay_conn.recv().await {} } => {}
        result = accept_loop(listener, kind, &send_queue, &context) => {
            result.unwrap_or_else(|error| context.report_reset(&error));
        }
    }
}

async fn accept_loop(
    listener: UntrustedFd,
    kind: SocketKind,
    send_queue: &SendQueue,
    parent: &ConnContext,
) -> io::Result<()> {
    let listener = readiness::register_untrusted(listener, false)?;
    while send_queue.wait_for_space().await {
        while !unix::is_ready(&listener, PollFlags::IN) {
            listener.readable().await?.clear_ready();
        }
        // Accept on a blocking thread: a program that has kept a copy controls whether the listener blocks.
        let copy = UntrustedFd::new(listener.get_ref().try_clone()?);
        let accept = move || Ok(UntrustedFd::new(accept_with(copy, SocketFlags::CLOEXEC)?));
        let connection = match blocking::run_for_user(parent.local_uid, accept).await {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            accepted => accepted?,
        };
        let client = PeerProcess::from_socket_peer(&connection, &parent.relay.settings.node_name)?;
        let end = Rc::new(LocalFd::new(connection.into_inner(), IpcKind::Socket(kind), client.user.uid)?);
        let Ok(mut context) = parent.for_passed_fd().inspect_err(|error| parent.report_reset(error)) else {
            continue;
        };
        context.local_uid = client.user.uid;
        let passed_fd = PassedFd { fd_type: FdType::Accepted(client), offers_reroute: false, hops: 0 };
        let start = move |relay_conn| Forwarder::start(end, relay_conn, context, ForwarderRole::CLIENT);
        send_queue.send(Bytes::new(), vec![(passed_fd, parent.client_uid(), Box::new(start))]);
    }
    Ok(())
}

const FD_HOPS_MAX: u8 = 64;
const MEMFD_CHUNK_BYTES: usize = 256 << 10;
