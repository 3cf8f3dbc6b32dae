//! An agent's endpoint: one UDP port for both cluster members and joining nodes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex as StdMutex, OnceLock, PoisonError, RwLock};
use std::time::Instant;

use quinn::{Endpoint, TokioRuntime};
use rustls_pki_types::UnixTime;
use tokio::sync::{Mutex, mpsc};

use super::config::{self, Limits, Profile};
use super::connection::{Connection, Peer};
use super::dial::{self, dial};
use super::join_limit::JoinLimit;
use super::listener::{ACCEPT_BACKLOG, Destination, Listener, Refusal, Route};
use super::tasks::Executor;
use super::tls::{self, Credentials, NodeVerifier, TrustAnchor};
use super::{CODE_BUSY, CODE_UNIDENTIFIED, CODE_VERSION, EndpointError, close_endpoint, socket};
use crate::addr::NodeId;
use crate::identity::{CaPin, NodeCertificate, NodeIdentity};
use crate::version::{Protocol, Versions};

/// Connects to and accepts nodes of its cluster. Dropping it stops accepting; existing connections stay open.
#[derive(Debug)]
pub struct AgentEndpoint {
    endpoint: Endpoint,
    /// Client endpoint for the other address family (IPv4 or IPv6), used if the main socket supports only one.
    other_family: OnceLock<Endpoint>,
    local_addr: SocketAddr,
    identity: RwLock<NodeIdentity>,
    versions: Versions,
    accepted: Mutex<mpsc::Receiver<Connection>>,
    join_queue: JoinQueue,
    _listener: Listener,
}

/// The queue for connections from joining nodes. Joins are refused unless a [`JoinListener`] exists.
type JoinQueue = Arc<StdMutex<Option<mpsc::Sender<Connection>>>>;

/// Accepts connections from joining nodes. After it is dropped, they are refused.
#[derive(Debug)]
pub struct JoinListener {
    accepted: mpsc::Receiver<Connection>,
}

impl AgentEndpoint {
    /// Binds to `addr`; with UDP port 0 the kernel chooses one. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// [`EndpointError::Bind`] and [`EndpointError::Key`].
    pub fn bind(identity: &NodeIdentity, addr: SocketAddr) -> Result<AgentEndpoint, EndpointError> {
        AgentEndpoint::bind_with(identity, addr, Versions::default())
    }

    /// Like [`AgentEndpoint::bind`], but offers the given protocol versions instead of those of this build.
    ///
    /// # Errors
    /// See [`AgentEndpoint::bind`].
    pub fn bind_with(
        identity: &NodeIdentity,
        addr: SocketAddr,
        versions: Versions,
    ) -> Result<AgentEndpoint, EndpointError> {
        let server = server_config(identity, &versions)?;
        let socket = socket::bind(addr)?;
        let addr = socket.local_addr().unwrap_or(addr);
        let endpoint = Endpoint::new(config::endpoint(), Some(server), socket, Arc::new(TokioRuntime))
            .map_err(|source| EndpointError::Bind { addr, source })?;

        let (nodes, accepted) = mpsc::channel(ACCEPT_BACKLOG);
        let join_queue = JoinQueue::default();
        let listener = Listener::spawn(
            endpoint.clone(),
            Executor::AnyThread,
            route(versions.clone(), nodes, join_queue.clone()),
        );
        Ok(AgentEndpoint {
            endpoint,
            other_family: OnceLock::new(),
            local_addr: addr,
            identity: RwLock::new(identity.clone()),
            versions,
            accepted: Mutex::new(accepted),
            join_queue,
            _listener: listener,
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
        let identity = self.identity.read().unwrap_or_else(PoisonError::into_inner).clone();
        let verifier =
            NodeVerifier::new(TrustAnchor::Certificates(identity.ca_certificates().to_vec()), expected);
        let offers = self.versions.alpn_ids(&[Protocol::Agent]);
        let tls = tls::client(Some(credentials(&identity)), Arc::new(verifier), offers)?;
        let client = config::client(tls, Profile::Latency, Limits::AGENT, config::Liveness::default())?;
        let (connection, version) = dial(self.endpoint_for(addr)?, client, addr, &self.versions).await?;
        node_connection(connection, version, addr)
    }

    /// Returns an endpoint whose address family can reach `addr`.
    fn endpoint_for(&self, addr: SocketAddr) -> Result<&Endpoint, EndpointError> {
        let local_ip = self.local_addr.ip();
        let is_dual_stack = local_ip.is_ipv6() && local_ip.is_unspecified();
        if is_dual_stack || local_ip.is_ipv4() == addr.is_ipv4() {
            return Ok(&self.endpoint);
        }
        if let Some(other) = self.other_family.get() {
            return Ok(other);
        }
        let created = client_endpoint(addr)?;
        Ok(self.other_family.get_or_init(|| created))
    }

    /// Replaces the node certificate and the trusted CAs for new connections. Existing connections stay open.
    ///
    /// # Errors
    /// [`EndpointError::Key`] if the certificate is not currently valid or is not signed by any of the CAs. Nothing is
    /// changed in that case.
    pub fn renew(&self, identity: &NodeIdentity) -> Result<(), EndpointError> {
        let (certificate, authorities) = (identity.certificate(), identity.ca_certificates());
        tls::check_signed(&certificate, authorities, UnixTime::now(), &tls::algorithms())
            .map_err(EndpointError::Key)?;
        self.endpoint.set_server_config(Some(server_config(identity, &self.versions)?));
        *self.identity.write().unwrap_or_else(PoisonError::into_inner) = identity.clone();
        Ok(())
    }

    /// Returns the next incoming connection from a node, or `None` once the endpoint is closed. Cancel-safe.
    pub async fn accept(&self) -> Option<Connection> {
        self.accepted.lock().await.recv().await
    }

    /// Starts accepting joining nodes until the returned listener is dropped. It replaces any earlier listener.
    pub fn listen_for_joins(&self) -> JoinListener {
        let (queue, accepted) = mpsc::channel(JOIN_BACKLOG);
        *self.join_queue.lock().unwrap_or_else(PoisonError::into_inner) = Some(queue);
        JoinListener { accepted }
    }

    /// Closes all connections and waits up to a second for the peers to be notified.
    pub async fn close(&self) {
        close_endpoint(&self.endpoint).await;
        if let Some(other) = self.other_family.get() {
            close_endpoint(other).await;
        }
    }
}

impl JoinListener {
    /// Returns the next, still unauthenticated, joining node, or `None` once the endpoint is dropped. Cancel-safe.
    pub async fn accept(&mut self) -> Option<Connection> {
        self.accepted.recv().await
    }
}

/// Builds the configuration for incoming connections.
fn server_config(identity: &NodeIdentity, versions: &Versions) -> Result<quinn::ServerConfig, EndpointError> {
    let members = tls::member_or_joiner_verifier(identity.ca_certificates())?;
    let offers = versions.alpn_ids(&[Protocol::Agent, Protocol::Join]);
    let tls = tls::server(credentials(identity), members, offers)?;
    config::server(tls, Profile::Latency, Limits::AGENT, config::Liveness::default())
}

fn credentials(identity: &NodeIdentity) -> Credentials {
    Credentials { chain: identity.chain(), key: identity.private_key() }
}

/// Connects to a node in order to join its cluster, whose CA must match `pin`.
pub(crate) async fn dial_to_join(
    addr: SocketAddr,
    pin: CaPin,
    versions: &Versions,
) -> Result<JoinConnection, EndpointError> {
    let endpoint = client_endpoint(addr)?;
    let verifier = NodeVerifier::new(TrustAnchor::Pin(pin), None);
    let tls = tls::client(None, Arc::new(verifier), versions.alpn_ids(&[Protocol::Join]))?;
    let client = config::client(tls, Profile::Latency, Limits::AGENT, config::Liveness::default())?;
    let (connection, version) = dial(&endpoint, client, addr, versions).await?;
    Ok(JoinConnection { connection: node_connection(connection, version, addr)?, endpoint })
}

/// A connection to a cluster member that owns its own temporary endpoint.
#[derive(Debug)]
pub(crate) struct JoinConnection {
    pub(crate) connection: Connection,
    endpoint: Endpoint,
}

impl JoinConnection {
    /// Closes the endpoint and waits until the peer is notified. This process may exit right afterwards, which would
    /// otherwise leave the peer waiting.
    pub(crate) async fn close(self) {
        close_endpoint(&self.endpoint).await;
    }
}

/// Creates a client endpoint on any free UDP port, in the address family of `addr`.
fn client_endpoint(addr: SocketAddr) -> Result<Endpoint, EndpointError> {
    let any: IpAddr = match addr {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let local = SocketAddr::new(any, 0);
    Endpoint::new(config::endpoint(), None, socket::bind(local)?, Arc::new(TokioRuntime))
        .map_err(|source| EndpointError::Bind { addr: local, source })
}

fn node_connection(
    connection: quinn::Connection,
    version: u16,
    addr: SocketAddr,
) -> Result<Connection, EndpointError> {
    let peer = identify_node(&connection)
        .ok_or(EndpointError::WrongPeer { addr, problem: super::CertificateProblem::Missing })?;
    Ok(Connection::new(connection, peer, version))
}

fn identify_node(connection: &quinn::Connection) -> Option<Peer> {
    let NodeCertificate { id, name, .. } = NodeCertificate::parse(&tls::end_entity(connection)?).ok()?;
    Some(Peer::Node { id, name })
}

fn route(versions: Versions, nodes: mpsc::Sender<Connection>, join_queue: JoinQueue) -> Arc<Route> {
    let limit = StdMutex::new(JoinLimit::default());
    Arc::new(move |connection| match dial::negotiated(connection, &versions) {
        Some((Protocol::Agent, version)) => match identify_node(connection) {
            Some(peer) => Ok(Destination { peer, version, queue: nodes.clone() }),
            None => {
                Err(Refusal { code: CODE_UNIDENTIFIED, reason: "no node certificate was presented".into() })
            }
        },
        Some((Protocol::Join, version)) => {
            let busy = |reason: &str| Refusal { code: CODE_BUSY, reason: reason.into() };
            let address = connection.remote_address().ip();
            if !limit.lock().unwrap_or_else(PoisonError::into_inner).admit(address, Instant::now()) {
                return Err(busy("too many join attempts from this address"));
            }
            let join_queue = join_queue.lock().unwrap_or_else(PoisonError::into_inner);
            let queue = join_queue.clone().ok_or_else(|| busy("this node does not accept join requests"))?;
            Ok(Destination { peer: Peer::Joiner, version, queue })
        }
        Some((Protocol::Warden, _)) | None => {
            Err(Refusal { code: CODE_VERSION, reason: versions.to_string() })
        }
    })
}

/// Maximum number of join connections that wait to be accepted.
const JOIN_BACKLOG: usize = 16;
