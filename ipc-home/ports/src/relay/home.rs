//! Handles requests from other relays for this node's ports.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use machine::sockets;
use machine::sys::untrusted::UntrustedFd;
use rustix::net::SocketAddrUnix;
use tokio::task::spawn_blocking;

use super::context::ConnContext;
use super::forwarder::{Forwarder, ForwarderRole};
use super::link::Stream;
use super::protocol::StreamHeader;
use super::relay_conn::RelayConnection;
use super::slots::QuotaKind;
use super::{Relay, fifos, poll_until_some};
use crate::control::{PortClient, PortUsage};
use crate::local_fd::{IpcKind, LocalFd};
use crate::names::{Port, PortName};
use crate::servers::queue::gauge;
use crate::unix;
use crate::worker::WorkerRequest;

pub(super) async fn handle_stream(relay: Rc<Relay>, header: StreamHeader, mut stream: Stream) {
    match header {
        StreamHeader::Connect { name, kind, client, has_address } => {
            let (relay_conn, port) =
                (RelayConnection::new(stream), format!("{}/{name}", relay.settings.node_name));
            let connected = async {
                // Wait for a permit and do not refuse, because the client may already have sent its data and exited.
                let permit = relay.await_permit(client.user.uid, QuotaKind::Incoming).await;
                let mut context =
                    relay.incoming_conn_context(&port, permit, relay_conn.peer_name(), &client.user).await?;
                let socket = UntrustedFd::new(unix::socket(kind)?);
                if has_address {
                    // Autobind, so that the server has an address to reply to.
                    rustix::net::bind(&socket, &SocketAddrUnix::new_unnamed())?;
                }
                context.register_client(&socket, client, relay_conn.peer_name())?;
                context.local_uid = connect_to_port(&socket, &name, &context).await?;
                let end = LocalFd::new(socket.into_inner(), IpcKind::Socket(kind), context.local_uid)?;
                Forwarder::start(Rc::new(end), relay_conn, context, ForwarderRole::SERVER);
                io::Result::Ok(())
            };
            connected.await.unwrap_or_else(|error| relay.report_reset(&port, &error));
        }
        StreamHeader::Reroute(token) => {
            let offer = relay.reroute_offers.borrow_mut().remove(&token);
            // If the offering connection has closed, the other relay learns that on the old stream.
            let _ = offer.map(|offer| offer.send(stream).is_ok());
        }
        StreamHeader::Usage => {
            for port in collect_usage(&relay).await {
                if stream.0.frames.send(&port, &port.1.encode_tail()).await.is_err() {
                    return;
                }
            }
        }
        StreamHeader::Fifo(name) => fifos::serve_at_home(&relay, &name, None, stream).await,
        StreamHeader::OwnedFifo { name, uid } => {
            if stream.0.frames.send(&(), &[]).await.is_ok() {
                fifos::serve_at_home(&relay, &name, Some(uid), stream).await;
            }
        }
        StreamHeader::PassedFd { .. } | StreamHeader::HasDirectChannels => {}
    }
}

/// Connects `socket` to the local port `name` with the client's permissions, and returns the port's owner.
async fn connect_to_port(socket: &OwnedFd, name: &PortName, context: &ConnContext) -> io::Result<u32> {
    let path = context.relay.settings.node_dir().join(name.path());
    let mut refused_by = None;
    loop {
        let [file] = context.worker.call(WorkerRequest::OpenPath(path.clone().into()), &[]).await?;
        let found = unix::cached_stat(&file)?;
        if refused_by.as_ref().map(unix::cached_stat).transpose()?.is_some_and(|last| last.id == found.id) {
            return Err(rustix::io::Errno::CONNREFUSED.into());
        }
        // Check the port list, because not every socket that a symlink points to is a port.
        await_published_port(&context.relay, name, |port| port.uid == found.uid).await?;
        match context.worker.connect(socket, &file).await {
            // The server may have renamed a new socket over this one since it was looked up.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => refused_by = Some(file),
            connected => return connected.map(|()| found.uid),
        }
    }
}

/// Waits until this node's port list has a port `name` that `matches`, and returns it. The client's node may have
/// received the list before this relay.
pub(super) async fn await_published_port(
    relay: &Relay,
    name: &PortName,
    matches: impl Fn(&Port) -> bool,
) -> io::Result<Port> {
    let find = async || relay.nodes.port(relay.settings.node_id, name).filter(&matches);
    let port = poll_until_some(PORT_PUBLISH_POLL_INTERVAL, PORT_PUBLISH_TIMEOUT, find).await;
    port.ok_or_else(|| io::Error::other("the socket or FIFO is not among the ports that its home publishes"))
}

/// Collects the usage of all local ports. This may read the descriptors of every process, so it runs only on request and
/// never concurrently.
pub(super) async fn collect_usage(relay: &Relay) -> HashMap<PortName, PortUsage> {
    let mut prober = Arc::clone(&relay.port_prober).lock_owned().await;
    let mut holders = Arc::clone(&relay.socket_holders).lock_owned().await;
    let node = relay.settings.node_name.clone();
    let rate = |name: &PortName| relay.shared.port_traffic(format!("{node}/{name}")).messages_per_s.get();
    let names = relay.nodes.port_names(relay.settings.node_id);
    let rates: Vec<_> = names.iter().map(|name| (rate(name), name.clone())).collect();
    let (node_dir, remote_clients) = (relay.settings.node_dir(), relay.shared.remote_clients());
    let collect = move || {
        let found = prober.probe_names(&node_dir, names, SYMLINK_RESOLVE_TIMEOUT);
        let sockets = sockets::unix_sockets();
        holders.begin_query();
        let port_usage = |(messages_per_s, name): (u64, PortName)| {
            let file = &found.get(&name)?.metadata;
            let file = sockets::SocketFileId::new(file.dev(), file.ino());
            let port_sockets: Vec<_> = sockets.iter().filter(|socket| socket.file == Some(file)).collect();
            let listener = port_sockets.iter().max_by_key(|socket| socket.backlog);
            let server = listener.and_then(|socket| holders.find(&node, socket.inode.into()));
            let mut inodes: Vec<_> = port_sockets.iter().map(|socket| Some(socket.inode)).collect();
            inodes.sort_unstable();
            let clients = sockets.iter().filter(|socket| inodes.binary_search(&socket.peer_inode).is_ok());
            let clients = clients.filter_map(|socket| {
                let inode = u64::from(socket.inode);
                let local = || Some(PortClient { process: holders.find(&node, inode)?, inode, bytes: None });
                remote_clients.get(&inode).cloned().or_else(local)
            });
            let clients = clients.collect();
            let queue = server.as_ref().and_then(|server| gauge::read_level(server.pid));
            Some((name, PortUsage { server, clients, messages_per_s, queue }))
        };
        rates.into_iter().filter_map(port_usage).collect()
    };
    spawn_blocking(collect).await.unwrap_or_default()
}

const SYMLINK_RESOLVE_TIMEOUT: Duration = Duration::from_millis(500);
const PORT_PUBLISH_TIMEOUT: Duration = Duration::from_secs(2);
const PORT_PUBLISH_POLL_INTERVAL: Duration = Duration::from_millis(10);
