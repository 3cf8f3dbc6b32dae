//! An agent's endpoint: one UDP port for both cluster members and joining nodes.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::{Mutex as SyncMutex, RwLock};
use quinn::{Endpoint, TokioRuntime};
use rustls_pki_types::UnixTime;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;

use super::config::{PacketSize, agent_transport, endpoint_config};
use super::connection::{Connection, Peer};
use super::dial::{dial, negotiated_protocol};
use super::join_limit::JoinRateLimiter;
use super::listener::{ACCEPT_BACKLOG, IdentifiedPeer, IdentifyPeer, Rejection, spawn_listener};
use super::tasks::Executor;
use super::tls::{self, NodeVerifier, TrustAnchor};
use super::{
    CLOSE_BUSY, CLOSE_NO_CERTIFICATE, CLOSE_VERSION_MISMATCH, EndpointError, close_endpoint, socket,
};
use crate::addr::NodeId;
use crate::identity::{CaPin, NodeCertificate, NodeIdentity};
use crate::version::{Protocol, Versions};

/// An agent's QUIC endpoint, which connects to and accepts the nodes of its cluster. Dropping it stops accepting;
/// existing connections stay open.
#[derive(Debug)]
pub struct AgentEndpoint {
    endpoint: Endpoint,
    /// Client endpoint for the other address family (IPv4 or IPv6), used if the main socket supports only one.
    other_ip_version_endpoint: OnceLock<Endpoint>,
    local_addr: SocketAddr,
    identity: RwLock<NodeIdentity>,
    versions: Versions,
    /// Incoming connections from cluster members that wait for [`AgentEndpoint::accept`].
    accept_queue: Mutex<mpsc::Receiver<Connection>>,
    join_queue: JoinQueue,
    _accept_task: JoinSet<()>,
}

/// The queue for connections from joining nodes. Joins are refused unless a [`JoinListener`] exists.
type JoinQueue = Arc<SyncMutex<Option<mpsc::Sender<Connection>>>>;

/// Yields the connections of joining nodes, which are still unauthenticated. After it is dropped, they are refused.
pub type JoinListener = mpsc::Receiver<Connection>;

impl AgentEndpoint {
    /// Binds to `addr` and offers these protocol versions. With UDP port 0 the kernel chooses one. Must be called
    /// within a tokio runtime.
    ///
    /// # Errors
    /// [`EndpointError::Bind`] and [`EndpointError::TlsCredentials`].
    pub fn bind(
        identity: &NodeIdentity,
        addr: SocketAddr,
        versions: Versions,
    ) -> Result<AgentEndpoint, EndpointError> {
        let endpoint = bind_endpoint(addr, Some(server_config(identity, &versions)?))?;
        let (nodes, accepted) = mpsc::channel(ACCEPT_BACKLOG);
        let join_queue = JoinQueue::default();
        let identify = identify_peer_callback(versions.clone(), nodes, join_queue.clone());
        Ok(AgentEndpoint {
            _accept_task: spawn_listener(endpoint.clone(), Executor::AnyThread, identify),
            local_addr: endpoint.local_addr().unwrap_or(addr),
            endpoint,
            other_ip_version_endpoint: OnceLock::new(),
            identity: RwLock::new(identity.clone()),
            versions,
            accept_queue: Mutex::new(accepted),
            join_queue,
        })
    }

    /// Returns the bound address, which may be unspecified (`0.0.0.0`).
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Connects to the node at `addr`. It must belong to the cluster and, if `expected` is given, have that ID.
    ///
    /// # Errors
    /// See [`EndpointError`].
    pub async fn connect(
        &self,
        addr: SocketAddr,
        expected: Option<NodeId>,
    ) -> Result<Connection, EndpointError> {
        let identity = self.identity.read().clone();
        let anchor = TrustAnchor::Certificates(identity.trusted_cas.clone());
        let verifier = Arc::new(NodeVerifier { anchor, expected_node: expected });
        let alpn_ids = self.versions.alpn_ids(&[Protocol::Agent]);
        let config =
            tls::client_config(Some(identity.tls_credentials()), verifier, alpn_ids, agent_transport())?;
        dial_node(self.endpoint_for(addr)?, config, addr, &self.versions).await
    }

    /// Returns an endpoint whose address family can reach `addr`.
    fn endpoint_for(&self, addr: SocketAddr) -> Result<&Endpoint, EndpointError> {
        let local_ip = self.local_addr.ip();
        let is_dual_stack = local_ip.is_ipv6() && local_ip.is_unspecified();
        if is_dual_stack || local_ip.is_ipv4() == addr.is_ipv4() {
            return Ok(&self.endpoint);
        }
        if let Some(other) = self.other_ip_version_endpoint.get() {
            return Ok(other);
        }
        let created = client_endpoint(addr)?;
        Ok(self.other_ip_version_endpoint.get_or_init(|| created))
    }

    /// Replaces the node certificate and the trusted CAs for new connections. Existing connections stay open.
    ///
    /// # Errors
    /// [`EndpointError::TlsCredentials`] if the certificate is not currently valid or is not signed by any of the CAs.
    /// Nothing is changed in that case.
    pub fn set_identity(&self, identity: &NodeIdentity) -> Result<(), EndpointError> {
        tls::check_signed_by_ca(&identity.certificate, &identity.trusted_cas, UnixTime::now())?;
        self.endpoint.set_server_config(Some(server_config(identity, &self.versions)?));
        *self.identity.write() = identity.clone();
        Ok(())
    }

    /// Returns the next incoming connection from a node, or `None` once the endpoint is closed. Cancel-safe.
    pub async fn accept(&self) -> Option<Connection> {
        self.accept_queue.lock().await.recv().await
    }

    /// Starts accepting joining nodes until the returned listener is dropped. It replaces any earlier listener.
    pub fn listen_for_joins(&self) -> JoinListener {
        let (queue, listener) = mpsc::channel(JOIN_BACKLOG);
        *self.join_queue.lock() = Some(queue);
        listener
    }

    /// Closes all connections and waits up to a second for the peers to be notified.
    pub async fn close(&self) {
        close_endpoint(&self.endpoint).await;
        if let Some(other) = self.other_ip_version_endpoint.get() {
            close_endpoint(other).await;
        }
    }
}

/// Builds the configuration for incoming connections.
fn server_config(identity: &NodeIdentity, versions: &Versions) -> Result<quinn::ServerConfig, rustls::Error> {
    let verifier = tls::member_or_joiner_verifier(&identity.trusted_cas)?;
    let alpn_ids = versions.alpn_ids(&[Protocol::Agent, Protocol::Join]);
    tls::server_config(identity.tls_credentials(), verifier, alpn_ids, agent_transport())
}

/// Connects to a node in order to join its cluster, whose CA must match `pin`. Also returns the connection's temporary
/// endpoint, so that the caller can close it.
pub(crate) async fn dial_to_join(
    addr: SocketAddr,
    pin: CaPin,
) -> Result<(Endpoint, Connection), EndpointError> {
    let (endpoint, versions) = (client_endpoint(addr)?, Versions::default());
    let verifier = Arc::new(NodeVerifier { anchor: TrustAnchor::Pin(pin), expected_node: None });
    let config = tls::client_config(None, verifier, versions.alpn_ids(&[Protocol::Join]), agent_transport())?;
    let connection = dial_node(&endpoint, config, addr, &versions).await?;
    Ok((endpoint, connection))
}

/// Creates a client endpoint on any free UDP port, in the address family of `addr`.
fn client_endpoint(addr: SocketAddr) -> Result<Endpoint, EndpointError> {
    bind_endpoint(SocketAddr::new(socket::wildcard_ip(addr), 0), None)
}

fn bind_endpoint(addr: SocketAddr, server: Option<quinn::ServerConfig>) -> Result<Endpoint, EndpointError> {
    Endpoint::new(endpoint_config(PacketSize::PathMtu), server, socket::bind(addr)?, Arc::new(TokioRuntime))
        .map_err(|source| EndpointError::Bind { addr, source })
}

/// Connects to `addr` and identifies the peer by its node certificate.
async fn dial_node(
    endpoint: &Endpoint,
    config: quinn::ClientConfig,
    addr: SocketAddr,
    versions: &Versions,
) -> Result<Connection, EndpointError> {
    let (connection, version) = dial(endpoint, config, addr, versions).await?;
    let peer = identify_node(&connection)
        .ok_or(EndpointError::WrongPeer { addr, problem: super::CertificateProblem::Missing })?;
    Ok(Connection::new(connection, peer, version))
}

fn identify_node(connection: &quinn::Connection) -> Option<Peer> {
    let certificate = NodeCertificate::parse(&tls::peer_certificate(connection)?).ok()?;
    Some(Peer::Node { id: certificate.id, name: certificate.name })
}

/// Returns the callback that sends cluster members to the queue `nodes` and joining nodes to the queue `joins`.
fn identify_peer_callback(
    versions: Versions,
    nodes: mpsc::Sender<Connection>,
    joins: JoinQueue,
) -> Arc<IdentifyPeer> {
    let limiter = SyncMutex::new(JoinRateLimiter::default());
    Arc::new(move |connection| match negotiated_protocol(connection, &versions) {
        Some((Protocol::Agent, version)) => match identify_node(connection) {
            Some(peer) => Ok(IdentifiedPeer { peer, version, accept_queue: nodes.clone() }),
            None => Err(Rejection(CLOSE_NO_CERTIFICATE, "no node certificate was presented".into())),
        },
        Some((Protocol::Join, version)) => {
            let busy = |reason: &str| Rejection(CLOSE_BUSY, reason.into());
            let ip = connection.remote_address().ip();
            if !limiter.lock().allow_attempt(ip, Instant::now()) {
                return Err(busy("too many join attempts from this address"));
            }
            let queue = joins.lock().clone();
            let queue = queue.ok_or_else(|| busy("this node does not accept join requests"))?;
            Ok(IdentifiedPeer { peer: Peer::Joiner, version, accept_queue: queue })
        }
        Some((Protocol::Warden, _)) | None => Err(Rejection(CLOSE_VERSION_MISMATCH, versions.to_string())),
    })
}

/// Maximum number of join connections that wait to be accepted.
const JOIN_BACKLOG: usize = 16;
