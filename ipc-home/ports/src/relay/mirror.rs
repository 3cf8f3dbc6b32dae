//! Mirrors: local sockets that represent the ports of other nodes and forward their clients.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use machine::sys::readiness;
use machine::sys::untrusted::UntrustedFd;
use rustix::net::{SocketFlags, accept_with};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use transport::NodeId;

use super::context::ConnContext;
use super::forwarder::{Forwarder, ForwarderRole};
use super::protocol::StreamHeader;
use super::relay_conn::RelayConnection;
use super::slots::{ConnectionPermit, QuotaKind};
use super::{Relay, datagrams};
use crate::local_fd::{IpcKind, LocalFd};
use crate::names::{Port, SocketKind};
use crate::users::{PeerProcess, User};
use crate::worker::Worker;

/// A local socket that represents a port of another node.
pub(super) struct Mirror {
    pub(super) relay: Rc<Relay>,
    pub(super) socket: AsyncFd<UntrustedFd>,
    pub(super) port: Port,
    /// Full port name, `HOME/NAME`.
    pub(super) name: String,
    home: NodeId,
    owner: User,
    /// The port worker that called `listen`. It is kept alive because clients see it as their peer in `SO_PEERCRED`.
    _worker: Rc<Worker>,
}

/// Handle to the task that serves a mirror. Dropping it stops the task.
pub(super) type MirrorHandle = oneshot::Sender<()>;

impl Mirror {
    /// Starts the task that serves `socket`, which is bound to `name`.
    pub(super) fn serve(
        relay: &Rc<Relay>,
        name: &Path,
        (home, port): (NodeId, &Port),
        socket: OwnedFd,
        worker: Rc<Worker>,
    ) -> io::Result<MirrorHandle> {
        let kind = port.kind.ok_or(io::ErrorKind::InvalidInput)?;
        let mirror = Rc::new(Mirror {
            relay: Rc::clone(relay),
            socket: readiness::register_untrusted(UntrustedFd::new(socket), false)?,
            port: port.clone(),
            name: name.display().to_string(),
            home,
            owner: Mirror::owner(port),
            _worker: worker,
        });
        let (stop_handle, stopped) = oneshot::channel();
        spawn_local(async move {
            tokio::select! {
                biased;
                () = datagrams::serve(&mirror), if kind == SocketKind::Datagram => {}
                () = mirror.accept_loop(kind), if kind != SocketKind::Datagram => {}
                _ = stopped => {}
            }
        });
        Ok(stop_handle)
    }

    /// Returns the owner of a port, with a group that this node allows for that user.
    pub(super) fn owner(port: &Port) -> User {
        User::new(port.uid, port.gid).with_local_groups()
    }

    async fn accept_loop(self: &Rc<Mirror>, kind: SocketKind) {
        let mut stalls = HashMap::new();
        loop {
            let accepted = self.socket.async_io(Interest::READABLE, |socket| {
                // Once the backlog is empty no client is being held up, so reset the stall times.
                let accepted = accept_with(socket, SocketFlags::CLOEXEC).inspect_err(|_| stalls.clear());
                Ok(UntrustedFd::new(accepted?))
            });
            match accepted.await {
                Ok(connection) => {
                    let queued = self.enqueue_client(connection, kind, &mut stalls).await;
                    queued.unwrap_or_else(|error| self.relay.report_reset(&self.name, &error));
                }
                Err(error) => {
                    self.relay.report_reset(&self.name, &error);
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Queues an accepted connection for forwarding. It must not be dropped, because the client may already have sent
    /// its data and exited. While the user's queue is full this does not return, so the backlog fills and `connect`
    /// blocks as it does with a slow server.
    ///
    /// `stalls` records for how long each user has kept the mirror from accepting since its backlog was last empty.
    async fn enqueue_client(
        self: &Rc<Mirror>,
        connection: UntrustedFd,
        kind: SocketKind,
        stalls: &mut HashMap<u32, Duration>,
    ) -> io::Result<()> {
        let client = PeerProcess::from_socket_peer(&connection, &self.relay.settings.node_name)?;
        let (uid, quotas) = (client.user.uid, &self.relay.shared.connection_quotas);
        let mut acquired = quotas.try_acquire(uid, QuotaKind::Queued);
        let mut waiting = pin!(quotas.acquire(uid, QuotaKind::Queued));
        while acquired.is_err() {
            let stalled = stalls.entry(uid).or_default();
            if *stalled >= ACCEPT_STALL_MAX && self.can_serve_other_users() {
                break;
            }
            let since = Instant::now();
            acquired = timeout(QUOTA_STALL_CHECK_INTERVAL, &mut waiting).await.or(acquired);
            if self.can_serve_other_users() {
                *stalled += since.elapsed();
            }
        }
        let queued = acquired?;
        let mirror = Rc::clone(self);
        spawn_local(async move {
            let forwarded = mirror.forward_client(connection, kind, client, queued).await;
            forwarded.unwrap_or_else(|error| mirror.relay.report_reset(&mirror.name, &error));
        });
        Ok(())
    }

    /// Returns whether users other than the owner may connect to the port, and would be served immediately if the
    /// mirror accepted them.
    fn can_serve_other_users(&self) -> bool {
        self.relay.nodes.is_reachable(self.home)
            && (self.relay.nodes.port(self.home, &self.port.name))
                .is_some_and(|port| port.mode & 0o022 != 0 && !port.has_backlog)
    }

    async fn forward_client(
        &self,
        connection: UntrustedFd,
        kind: SocketKind,
        client: PeerProcess,
        queued: ConnectionPermit,
    ) -> io::Result<()> {
        let permit = self.relay.await_permit(client.user.uid, QuotaKind::Outgoing).await;
        let (relay_conn, context) = self.connect_to_home(permit, client, kind, false).await?;
        drop(queued);
        let end = LocalFd::new(connection.into_inner(), IpcKind::Socket(kind), context.local_uid)?;
        Forwarder::start(Rc::new(end), relay_conn, context, ForwarderRole::CLIENT);
        Ok(())
    }

    /// Opens a relay connection to the port's home for a local client.
    pub(super) async fn connect_to_home(
        &self,
        permit: ConnectionPermit,
        client: PeerProcess,
        kind: SocketKind,
        has_address: bool,
    ) -> io::Result<(RelayConnection, ConnContext)> {
        let context = self.relay.outgoing_conn_context(&self.name, permit, &self.owner)?;
        let header = StreamHeader::Connect { name: self.port.name.clone(), kind, client, has_address };
        let link = self.relay.await_link(self.home).await?;
        let claim = match kind {
            // One task serves all datagram senders, so it must not block for one of them.
            SocketKind::Datagram => link.try_reserve_stream(context.client_uid())?,
            _ => self.relay.reserve_stream(&link, context.client_uid()).await,
        };
        Ok((RelayConnection::new(link.open_reserved(claim, header).await?), context))
    }
}

const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Total time for which a user whose connection quota is used up may keep a mirror from accepting other users'
/// connections.
const ACCEPT_STALL_MAX: Duration = Duration::from_secs(10);
const QUOTA_STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);
