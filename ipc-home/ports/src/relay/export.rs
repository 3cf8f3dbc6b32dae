//! Exports descriptors that a program passes to another node. The relay keeps each one and serves it over its own relay
//! connection.

use std::io;
use std::os::fd::OwnedFd;
use std::rc::{Rc, Weak};

use bytes::Bytes;
use machine::sockets;
use machine::sys::readiness;
use machine::sys::untrusted::Untrusted;
use rustix::event::PollFlags;
use rustix::net::{SocketFlags, accept_with};

use tokio::task::spawn_local;

use super::context::ConnContext;
use super::forwarder::{Forwarder, ForwarderRole};
use super::protocol::PassedFd;
use super::relay_conn::{Incoming, RelayConnection};
use super::send_queue::{OutgoingFd, SendQueue};
use super::splice;
use crate::end::{CloseKind, EndType, FdType, LocalEnd};
use crate::names::SocketKind;
use crate::users::PeerProcess;
use crate::{blocking, unix};

pub(super) fn export_all(
    fds: Vec<(FdType, Untrusted)>,
    parent: &ConnContext,
    counts_hops: bool,
) -> io::Result<Vec<OutgoingFd>> {
    let export_one = |(fd_type, descriptor): (FdType, Untrusted)| -> io::Result<OutgoingFd> {
        let context = parent.for_passed_fd()?;
        let start: Box<dyn FnOnce(RelayConnection)> = match fd_type {
            FdType::End(end_type) => return export_end(descriptor, end_type, context, counts_hops),
            FdType::Listener(kind) => {
                Box::new(move |conn| drop(spawn_local(export_listener(descriptor, kind, conn, context))))
            }
            _ => Box::new(move |relay_conn| drop(spawn_local(export_memfd(descriptor, relay_conn, context)))),
        };
        Ok((PassedFd { fd_type, offers_shortcuts: false, hops: 0 }, parent.uid(), start))
    };
    fds.into_iter().map(export_one).collect()
}

fn export_end(
    descriptor: Untrusted,
    end_type: EndType,
    context: ConnContext,
    counts_hops: bool,
) -> io::Result<OutgoingFd> {
    let id = (unix::attributes(&descriptor)?.id.1, end_type);
    let opposite = match end_type {
        EndType::Socket(_) => sockets::peer_of(&descriptor).map(|peer| (peer.inode.into(), end_type)),
        EndType::PipeReader => Some((id.0, EndType::PipeWriter)),
        EndType::PipeWriter => Some((id.0, EndType::PipeReader)),
    };
    // Reuse an existing reader: two readers that each hold back a byte would read each other's byte again.
    let existing = context.relay.passed_ends.borrow().get(&id).and_then(Weak::upgrade);
    let is_first = existing.is_none();
    let passed_end = existing
        .map_or_else(|| LocalEnd::wrap(descriptor, end_type, context.local_uid, true).map(Rc::new), Ok)?;
    context.relay.passed_ends.borrow_mut().insert(id, Rc::downgrade(&passed_end));
    let own_forwarder = opposite.and_then(|id| context.relay.forwarders.borrow().get(&id)?.upgrade());
    let own_forwarder = own_forwarder.filter(|forwarder| is_first && !forwarder.role.is_passed);
    let ForwarderRole { offers_shortcuts, hops, .. } =
        own_forwarder.as_ref().map_or(ForwarderRole::SERVER, |forwarder| forwarder.role);
    let hops = if counts_hops { next_hop(hops)? } else { 0 };
    let passed_fd = PassedFd { fd_type: FdType::End(end_type), offers_shortcuts, hops };
    let own_forwarder = own_forwarder.as_ref().map(Rc::downgrade).unwrap_or_default();
    let uid = context.uid();
    let start = move |relay_conn| match own_forwarder.upgrade() {
        Some(forwarder) => {
            drop(spawn_local(splice::splice_connections(forwarder, passed_end, relay_conn, context)))
        }
        None => Forwarder::start(passed_end, relay_conn, context, ForwarderRole::passed(!offers_shortcuts)),
    };
    Ok((passed_fd, uid, Box::new(start)))
}

/// Increments the hop count, up to a limit: sockets that were passed through each other would circulate forever.
pub(super) fn next_hop(hops: u8) -> io::Result<u8> {
    let why =
        || format!("a descriptor was forwarded between nodes {HOPS_MAX} times without reaching a program");
    (hops < HOPS_MAX).then(|| hops + 1).ok_or_else(|| io::Error::other(why()))
}

async fn export_memfd(memfd: Untrusted, mut relay_conn: RelayConnection, context: ConnContext) {
    if let Err(error) = send_content(&memfd, &relay_conn).await {
        return context.report_reset(&error);
    }
    drop((memfd, context));
    // Wait until the other relay has read the stream, which counts against the user's share of the link until then.
    while let Incoming::Control(_) = relay_conn.recv().await {}
}

async fn send_content(memfd: &OwnedFd, relay_conn: &RelayConnection) -> io::Result<()> {
    let mut offset = 0;
    while relay_conn.send_queue.wait_for_space().await {
        let mut chunk = vec![0; CHUNK_BYTES];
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
    listener: Untrusted,
    kind: SocketKind,
    mut relay_conn: RelayConnection,
    context: ConnContext,
) {
    let send_queue = relay_conn.send_queue.clone();
    tokio::select! {
        () = async { while let Incoming::Control(_) = relay_conn.recv().await {} } => {}
        result = accept_all(listener, kind, &send_queue, &context) => {
            result.unwrap_or_else(|error| context.report_reset(&error));
        }
    }
}

async fn accept_all(
    listener: Untrusted,
    kind: SocketKind,
    send_queue: &SendQueue,
    parent: &ConnContext,
) -> io::Result<()> {
    let listener = readiness::untrusted(listener, false)?;
    while send_queue.wait_for_space().await {
        while !unix::is_ready(&listener, PollFlags::IN) {
            listener.readable().await?.clear_ready();
        }
        // Accept on a blocking thread: a program that has kept a copy controls whether the listener blocks.
        let copy = Untrusted::new(listener.get_ref().try_clone()?);
        let accept = move || Ok(Untrusted::new(accept_with(copy, SocketFlags::CLOEXEC)?));
        let connection = match blocking::run(parent.local_uid, accept).await {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            accepted => accepted?,
        };
        let client = PeerProcess::from_socket_peer(&connection, &parent.relay.settings.node_name)?;
        let end = Rc::new(LocalEnd::new(connection.into_inner(), EndType::Socket(kind), client.user.uid)?);
        let Ok(mut context) = parent.for_passed_fd().inspect_err(|error| parent.report_reset(error)) else {
            continue;
        };
        context.local_uid = client.user.uid;
        let passed_fd = PassedFd { fd_type: FdType::Accepted(client), offers_shortcuts: false, hops: 0 };
        let start = move |relay_conn| Forwarder::start(end, relay_conn, context, ForwarderRole::CLIENT);
        send_queue.send(Bytes::new(), vec![(passed_fd, parent.uid(), Box::new(start))]);
    }
    Ok(())
}

const HOPS_MAX: u8 = 64;
const CHUNK_BYTES: usize = 256 << 10;
