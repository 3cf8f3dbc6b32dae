//! The relay's resources for one connection: a slot in its user's connection quota, and the port worker whose
//! credentials it uses.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use machine::accounts::user_name;
use machine::shares::{QuotaClaim, QuotaExceeded, Quotas};

use super::Relay;
use super::slots::{ConnectionPermit, ConnectionQuotas, QuotaKind};
use crate::control::PortClient;
use crate::users::{PeerProcess, User};
use crate::worker::Worker;

/// The accounting and credentials of one relayed connection or passed descriptor.
pub(super) struct ConnContext {
    pub(super) relay: Rc<Relay>,
    pub(super) traffic: Rc<PortTraffic>,
    /// The port worker whose credentials the local program sees as those of its peer.
    pub(super) worker: Rc<Worker>,
    /// UID of the local program. Blocking calls are charged to this user.
    pub(super) local_uid: u32,
    /// The local user whose credentials the relay uses for descriptors passed over this connection, since they may lead
    /// to any service of this node.
    passed_fd_user: User,
    /// Counts this connection against the quota of the client's user.
    permit: ConnectionPermit,
    /// Inode of the socket that is connected to the server. It is the key under which `homing port who` finds the
    /// remote client.
    socket_inode: Option<u64>,
    /// Bytes transferred in both directions.
    bytes: Rc<Cell<u64>>,
}

/// Traffic counters of the relay for one port.
#[derive(Default)]
pub(super) struct PortTraffic {
    /// Full port name, `HOME/NAME`.
    pub(super) port_name: String,
    message_count: Cell<u64>,
    pub(super) messages_per_s: Cell<u64>,
}

/// The quotas, workers and counters that all connections share.
pub(super) struct SharedResources {
    pub(super) connection_quotas: ConnectionQuotas,
    workers: RefCell<HashMap<User, CachedWorker>>,
    worker_quota: Quotas,
    traffic: RefCell<HashMap<String, Rc<PortTraffic>>>,
    /// Remote clients, by the inode of the socket that represents each at its server.
    clients: RefCell<HashMap<u64, ClientEntry>>,
}

/// A port worker, the time of its last use, and the claim that counts it against its user's quota of workers.
type CachedWorker = (Rc<Worker>, Instant, QuotaClaim);

/// A client and the byte counter of its connection.
type ClientEntry = (PeerProcess, Rc<Cell<u64>>);

impl Relay {
    /// Counts one more connection against the user's quota. If the quota is used up, logs an event and waits.
    pub(super) async fn await_permit(&self, uid: u32, pool: QuotaKind) -> ConnectionPermit {
        match self.shared.connection_quotas.try_acquire(uid, pool) {
            Ok(permit) => return permit,
            Err(full) => self.log_event(format!("new connections to ports are delayed: {full}")),
        }
        self.shared.connection_quotas.acquire(uid, pool).await
    }

    /// Creates the context for a client on `node` that connects to the local `port`. Fails unless that node is trusted
    /// to act for the client's user.
    pub(super) async fn incoming_conn_context(
        self: &Rc<Relay>,
        port: &str,
        permit: ConnectionPermit,
        node: &str,
        client: &User,
    ) -> io::Result<ConnContext> {
        if !self.trusts(node, client.uid) {
            let user = user_name(client.uid);
            return Err(io::Error::other(format!(
                "{node} is not trusted to connect as {user} to ports of {}; to allow it there: \
                 homing agent --port-users people,{node}:{user}",
                self.settings.node_name
            )));
        }
        client.load_local_groups().await;
        let user = client.with_local_groups();
        self.new_conn_context(port, permit, &user.clone(), user)
    }

    /// Creates the context for a local client of the remote `port` (`HOME/NAME`), which belongs to `owner`.
    pub(super) fn outgoing_conn_context(
        self: &Rc<Relay>,
        port: &str,
        permit: ConnectionPermit,
        owner: &User,
    ) -> io::Result<ConnContext> {
        let home = port.split('/').next().unwrap_or_default();
        let passed_fd_user = if self.trusts(home, owner.uid) { owner.clone() } else { User::NOBODY };
        self.new_conn_context(port, permit, owner, passed_fd_user)
    }

    fn trusts(&self, node: &str, uid: u32) -> bool {
        self.trust_rules.borrow().iter().any(|trust| trust.allows(node, uid))
    }

    fn new_conn_context(
        self: &Rc<Relay>,
        port: &str,
        permit: ConnectionPermit,
        worker_user: &User,
        passed_fd_user: User,
    ) -> io::Result<ConnContext> {
        let (worker, traffic) = (self.shared.worker(worker_user)?, self.shared.port_traffic(port.to_owned()));
        let (relay, local_uid, bytes) = (Rc::clone(self), permit.uid, Rc::default());
        let socket_inode = None;
        Ok(ConnContext { relay, traffic, worker, local_uid, passed_fd_user, permit, socket_inode, bytes })
    }
}

impl ConnContext {
    /// Returns the client's user ID.
    pub(super) fn client_uid(&self) -> u32 {
        self.permit.uid
    }

    /// Creates the context for a descriptor that is passed over this connection. It counts as another connection in the
    /// same user's quota.
    pub(super) fn for_passed_fd(&self) -> io::Result<ConnContext> {
        let permit = self.relay.shared.connection_quotas.try_acquire(self.permit.uid, self.permit.quota)?;
        let user = &self.passed_fd_user;
        let mut context = self.relay.new_conn_context(&self.traffic.port_name, permit, user, user.clone())?;
        context.local_uid = self.local_uid;
        Ok(context)
    }

    /// Records which remote process is the client behind `socket`, before the server can ask. The record has the
    /// authenticated node name and only the groups that are valid on this node.
    pub(super) fn register_client(
        &mut self,
        socket: &OwnedFd,
        peer: PeerProcess,
        node: &str,
    ) -> io::Result<()> {
        let inode = rustix::fs::fstat(socket)?.st_ino;
        let client = PeerProcess { node: node.into(), user: self.passed_fd_user.clone(), ..peer };
        self.relay.shared.clients.borrow_mut().insert(inode, (client, Rc::clone(&self.bytes)));
        self.socket_inode = Some(inode);
        Ok(())
    }

    /// Counts one message of `bytes` bytes in the traffic statistics of the connection and its port.
    pub(super) fn record_message(&self, bytes: usize) {
        if bytes <= BUSY_POLL_BYTES_MAX {
            // The receiver is dropped only when the relay exits.
            let _ = self.relay.busy_poll_trigger.send(());
        }
        self.bytes.update(|before| before + bytes as u64);
        self.traffic.message_count.update(|messages| messages + 1);
    }

    pub(super) fn report_reset(&self, error: &io::Error) {
        self.relay.report_reset(&self.traffic.port_name, error);
    }
}

impl Drop for ConnContext {
    fn drop(&mut self) {
        let shared = &self.relay.shared;
        self.socket_inode.and_then(|inode| shared.clients.borrow_mut().remove(&inode));
    }
}

impl Default for SharedResources {
    fn default() -> SharedResources {
        let (quotas, workers, traffic, clients) = Default::default();
        let worker_quota = Quotas::new(WORKERS_MAX, WORKERS_PER_USER_MAX);
        SharedResources { connection_quotas: quotas, workers, worker_quota, traffic, clients }
    }
}

impl SharedResources {
    /// Returns the port worker of `user`, and starts one if none is running.
    pub(super) fn worker(&self, user: &User) -> io::Result<Rc<Worker>> {
        let mut workers = self.workers.borrow_mut();
        let too_many = |QuotaExceeded { held_units: held, .. }| {
            let name = user_name(user.uid);
            io::Error::other(format!(
                "{name} has {held} homing-port processes here, one for each combination of groups, \
                 and the rest is kept for other users"
            ))
        };
        let (claim, worker) = match workers.remove(user).filter(|(worker, ..)| !worker.has_exited()) {
            Some((worker, _, claim)) => (claim, worker),
            None => (self.worker_quota.claim(user.uid, 1).map_err(too_many)?, Worker::start(user)?.into()),
        };
        workers.insert(user.clone(), (Rc::clone(&worker), Instant::now(), claim));
        Ok(worker)
    }

    pub(super) fn remote_client(&self, inode: u64) -> Option<PeerProcess> {
        self.clients.borrow().get(&inode).map(|(process, _)| process.clone())
    }

    pub(super) fn remote_clients(&self) -> HashMap<u64, PortClient> {
        let client = |(&inode, (process, bytes)): (&u64, &ClientEntry)| {
            (inode, PortClient { process: process.clone(), inode, bytes: Some(bytes.get()) })
        };
        self.clients.borrow().iter().map(client).collect()
    }

    pub(super) fn port_traffic(&self, name: String) -> Rc<PortTraffic> {
        let mut by_port = self.traffic.borrow_mut();
        let entry = by_port.entry(name.clone());
        Rc::clone(entry.or_insert_with(|| Rc::new(PortTraffic { port_name: name, ..PortTraffic::default() })))
    }

    /// Drops idle workers and updates the message rates; called once a second. Returns false if no connection is left.
    pub(super) fn tick(&self) -> bool {
        self.workers.borrow_mut().retain(|_, (worker, last_used, _)| {
            Rc::strong_count(worker) > 1 || last_used.elapsed() < WORKER_IDLE_TIMEOUT
        });
        self.traffic.borrow_mut().retain(|_, traffic| {
            traffic.messages_per_s.set(traffic.message_count.take());
            Rc::strong_count(traffic) > 1 || traffic.messages_per_s.get() > 0
        });
        !self.connection_quotas.is_unused()
    }
}

/// Messages of up to this size make the relay busy-poll for the next one.
const BUSY_POLL_BYTES_MAX: usize = 4096;
const WORKERS_MAX: u64 = 512;

/// Maximum number of port workers of one user, who needs one for each combination of groups.
const WORKERS_PER_USER_MAX: u64 = 64;
const WORKER_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
