//! Mirrors: local sockets that represent the ports of other nodes and forward their clients.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use migration::sys::readiness;
use migration::sys::untrusted::Untrusted;
use rustix::net::{SocketFlags, accept_with};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use transport::NodeId;

use super::junction::{Junction, Role};
use super::line::Line;
use super::places::{Place, Pool};
use super::protocol::Opening;
use super::ticket::Ticket;
use super::{Relay, datagrams};
use crate::end::{End, Shape};
use crate::names::{Kind, Port};
use crate::users::{Party, User};
use crate::worker::Worker;

/// A local socket that represents a port of another node.
pub(super) struct Mirror {
    pub(super) relay: Rc<Relay>,
    pub(super) socket: AsyncFd<Untrusted>,
    pub(super) port: Port,
    /// Full port name, `HOME/NAME`.
    pub(super) name: String,
    home: NodeId,
    owner: User,
    /// The worker process that clients see as their peer.
    _listener: Rc<Worker>,
}

/// Handle to the task that serves a mirror. Dropping it stops the task.
pub(super) type Served = oneshot::Sender<()>;

impl Mirror {
    /// Starts the task that serves `socket`, which is bound to `name`.
    pub(super) fn serve(
        relay: &Rc<Relay>,
        name: &Path,
        (home, port): (NodeId, &Port),
        socket: OwnedFd,
        worker: Rc<Worker>,
    ) -> io::Result<Served> {
        let kind = port.kind.ok_or(io::ErrorKind::InvalidInput)?;
        let mirror = Rc::new(Mirror {
            relay: Rc::clone(relay),
            socket: readiness::untrusted(Untrusted::new(socket), false)?,
            port: port.clone(),
            name: name.display().to_string(),
            home,
            owner: Mirror::owner(port),
            _listener: worker,
        });
        let (served, ended) = oneshot::channel();
        spawn_local(async move {
            tokio::select! {
                biased;
                () = datagrams::serve(&mirror), if kind == Kind::Datagram => {}
                () = mirror.accept_all(kind), if kind != Kind::Datagram => {}
                _ = ended => {}
            }
        });
        Ok(served)
    }

    /// Returns the owner of a port, with a group that this node allows for that user.
    pub(super) fn owner(port: &Port) -> User {
        User { uid: port.uid, gid: port.gid, groups: Vec::new() }.here()
    }

    async fn accept_all(self: &Rc<Mirror>, kind: Kind) {
        let mut stalls = HashMap::new();
        loop {
            let accepted = self.socket.async_io(Interest::READABLE, |socket| {
                // Once the backlog is empty no client is being held up, so reset the stall times.
                let accepted = accept_with(socket, SocketFlags::CLOEXEC).inspect_err(|_| stalls.clear());
                Ok(Untrusted::new(accepted?))
            });
            match accepted.await {
                Ok(connection) => {
                    let queued = self.enqueue(connection, kind, &mut stalls).await;
                    queued.unwrap_or_else(|error| self.relay.complain(&self.name, &error));
                }
                Err(error) => {
                    self.relay.complain(&self.name, &error);
                    sleep(RETRY).await;
                }
            }
        }
    }

    /// Queues an accepted connection for forwarding. It must not be dropped, because the client may already have sent
    /// its data and exited. While the user's queue is full this does not return, so the backlog fills and `connect`
    /// blocks as it does with a slow server.
    ///
    /// `stalls` records for how long each user has held up the current backlog in this way.
    async fn enqueue(
        self: &Rc<Mirror>,
        connection: Untrusted,
        kind: Kind,
        stalls: &mut HashMap<u32, Duration>,
    ) -> io::Result<()> {
        let client = Party::behind(&connection, &self.relay.settings.node_name)?;
        let (uid, places) = (client.user.uid, &self.relay.tickets.places);
        let queued = match places.try_take(uid, Pool::Queued) {
            Ok(queued) => queued,
            Err(full) => {
                let mut queued = pin!(places.take(uid, Pool::Queued));
                let stalled = stalls.entry(uid).or_default();
                loop {
                    if *stalled >= STALL_MAX && self.could_serve_others() {
                        return Err(full);
                    }
                    let since = Instant::now();
                    let taken = timeout(STALL_CHECK, &mut queued).await;
                    if self.could_serve_others() {
                        *stalled += since.elapsed();
                    }
                    if let Ok(queued) = taken {
                        break queued;
                    }
                }
            }
        };
        let mirror = Rc::clone(self);
        spawn_local(async move {
            let forwarded = mirror.forward(connection, kind, client, queued).await;
            forwarded.unwrap_or_else(|error| mirror.relay.complain(&mirror.name, &error));
        });
        Ok(())
    }

    /// Returns whether other users may connect and would be served immediately if the mirror accepted them.
    fn could_serve_others(&self) -> bool {
        self.relay.nodes.is_reachable(self.home)
            && (self.relay.nodes.port(self.home, &self.port.name))
                .is_some_and(|port| port.mode & 0o022 != 0 && !port.is_busy)
    }

    async fn forward(
        &self,
        connection: Untrusted,
        kind: Kind,
        client: Party,
        queued: Place,
    ) -> io::Result<()> {
        let place = self.relay.await_place(client.user.uid, Pool::Outgoing).await;
        let (line, ticket) = self.open_with(place, client, kind, false).await?;
        drop(queued);
        Junction::start(
            Rc::new(End::new(connection.into_inner(), Shape::Socket(kind), ticket.local_uid)?),
            line,
            ticket,
            Role::CLIENT,
        );
        Ok(())
    }

    pub(super) async fn open(
        &self,
        client: Party,
        kind: Kind,
        has_address: bool,
    ) -> io::Result<(Line, Ticket)> {
        let place = self.relay.tickets.places.try_take(client.user.uid, Pool::Outgoing)?;
        self.open_with(place, client, kind, has_address).await
    }

    async fn open_with(
        &self,
        place: Place,
        client: Party,
        kind: Kind,
        has_address: bool,
    ) -> io::Result<(Line, Ticket)> {
        let (traffic, home) =
            (self.relay.tickets.traffic(self.name.clone()), self.name.split('/').next().unwrap_or_default());
        let ticket = self.relay.send_off(traffic, place, home, &self.owner)?;
        let opening = Opening::Connect { name: self.port.name.clone(), kind, client, has_address };
        let link = self.relay.await_link(self.home).await?;
        let claim = match kind {
            // One task serves all datagram senders, so it must not block for one of them.
            Kind::Datagram => link.try_claim(ticket.uid())?,
            _ => self.relay.await_stream(&link, ticket.uid()).await,
        };
        Ok((Line::new(link.open_claimed(claim, opening).await?), ticket))
    }
}

const RETRY: Duration = Duration::from_secs(1);

/// Total time for which a user without a free slot may block other users of a port.
const STALL_MAX: Duration = Duration::from_secs(10);
const STALL_CHECK: Duration = Duration::from_millis(250);
