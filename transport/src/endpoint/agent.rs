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
use super::listener::{ACCEPTED_MAX, Destination, Listener, Refusal, Route};
use super::tasks::Tasks;
use super::tls::{self, Anchor, ClusterNode, Credentials};
use super::{CODE_BUSY, CODE_UNIDENTIFIED, CODE_VERSION, EndpointError, quiet, socket};
use crate::addr::NodeId;
use crate::identity::{AuthorityPin, NodeCertificate, NodeIdentity};
use crate::version::{Protocol, Versions};

/// Connects to and accepts nodes of its cluster. Dropping it stops accepting; existing connections stay open.
#[derive(Debug)]
pub struct AgentEndpoint {
    endpoint: Endpoint,
    /// Client endpoint for the other address family (IPv4 or IPv6), used if the main socket supports only one.
    other_kind: OnceLock<Endpoint>,
    local_addr: SocketAddr,
    identity: RwLock<NodeIdentity>,
    versions: Versions,
    accepted: Mutex<mpsc::Receiver<Connection>>,
    joiners: Joiners,
    _listener: Listener,
}

/// The queue for connections from joining nodes. Joins are refused unless a [`JoinListener`] exists.
type Joiners = Arc<StdMutex<Option<mpsc::Sender<Connection>>>>;

/// Accepts connections from joining nodes. After it is dropped, they are refused.
#[derive(Debug)]
pub struct Joins {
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
        let server = server(identity, &versions)?;
        let socket = socket::bind(addr)?;
        let addr = socket.local_addr().unwrap_or(addr);
        let endpoint = Endpoint::new(config::endpoint(), Some(server), socket, Arc::new(TokioRuntime))
            .map_err(|source| EndpointError::Bind { addr, source })?;

        let (nodes, accepted) = mpsc::channel(ACCEPTED_MAX);
        let joiners = Joiners::default();
        let listener = Listener::spawn(
            endpoint.clone(),
            Tasks::Anywhere,
            route(versions.clone(), nodes, joiners.clone()),
        );
        Ok(AgentEndpoint {
            endpoint,
            other_kind: OnceLock::new(),
            local_addr: addr,
            identity: RwLock::new(identity.clone()),
            versions,
            accepted: Mutex::new(accepted),
            joiners,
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
            ClusterNode::new(Anchor::Certificates(identity.authority_certificates().to_vec()), expected);
        let offers = self.versions.offers(&[Protocol::Agent]);
        let tls = tls::client(Some(credentials(&identity)), Arc::new(verifier), offers)?;
        let client = config::client(tls, Profile::Latency, Limits::AGENT, config::Pulse::default())?;
        let (connection, version) = dial(self.towards(addr)?, client, addr, &self.versions).await?;
        node_connection(connection, version, addr)
    }

    /// Returns an endpoint whose address family can reach `addr`.
    fn towards(&self, addr: SocketAddr) -> Result<&Endpoint, EndpointError> {
        let own = self.local_addr.ip();
        let dials_both = own.is_ipv6() && own.is_unspecified();
        if dials_both || own.is_ipv4() == addr.is_ipv4() {
            return Ok(&self.endpoint);
        }
        if let Some(other) = self.other_kind.get() {
            return Ok(other);
        }
        let made = dialling(addr)?;
        Ok(self.other_kind.get_or_init(|| made))
    }

    /// Replaces the node certificate and the trusted CAs for new connections. Existing connections stay open.
    ///
    /// # Errors
    /// [`EndpointError::Key`] if the certificate is not currently valid or is not signed by any of the CAs. Nothing is
    /// changed in that case.
    pub fn renew(&self, identity: &NodeIdentity) -> Result<(), EndpointError> {
        let (certificate, authorities) = (identity.certificate(), identity.authority_certificates());
        tls::check_signed(&certificate, authorities, UnixTime::now(), &tls::algorithms())
            .map_err(EndpointError::Key)?;
        self.endpoint.set_server_config(Some(server(identity, &self.versions)?));
        *self.identity.write().unwrap_or_else(PoisonError::into_inner) = identity.clone();
        Ok(())
    }

    /// Returns the next incoming connection from a node, or `None` once the endpoint is closed. Cancel-safe.
    pub async fn accept(&self) -> Option<Connection> {
        self.accepted.lock().await.recv().await
    }

    /// Starts accepting joining nodes until the returned listener is dropped. It replaces any earlier listener.
    pub fn joins(&self) -> Joins {
        let (queue, accepted) = mpsc::channel(JOINERS_MAX);
        *self.joiners.lock().unwrap_or_else(PoisonError::into_inner) = Some(queue);
        Joins { accepted }
    }

    /// Closes all connections and waits up to a second for the peers to be notified.
    pub async fn close(&self) {
        quiet(&self.endpoint).await;
        if let Some(other) = self.other_kind.get() {
            quiet(other).await;
        }
    }
}

impl Joins {
    /// Returns the next, still unauthenticated, joining node, or `None` once the endpoint is dropped. Cancel-safe.
    pub async fn accept(&mut self) -> Option<Connection> {
        self.accepted.recv().await
    }
}

/// Builds the configuration for incoming connections.
fn server(identity: &NodeIdentity, versions: &Versions) -> Result<quinn::ServerConfig, EndpointError> {
    let members = tls::members_or_joiners(identity.authority_certificates())?;
    let offers = versions.offers(&[Protocol::Agent, Protocol::Join]);
    let tls = tls::server(credentials(identity), members, offers)?;
    config::server(tls, Profile::Latency, Limits::AGENT, config::Pulse::default())
}

fn credentials(identity: &NodeIdentity) -> Credentials {
    Credentials { chain: identity.chain(), key: identity.private_key() }
}

/// Connects to a node in order to join its cluster, whose CA must match `pin`.
pub(crate) async fn dial_to_join(
    addr: SocketAddr,
    pin: AuthorityPin,
    versions: &Versions,
) -> Result<Visit, EndpointError> {
    let endpoint = dialling(addr)?;
    let verifier = ClusterNode::new(Anchor::Pin(pin), None);
    let tls = tls::client(None, Arc::new(verifier), versions.offers(&[Protocol::Join]))?;
    let client = config::client(tls, Profile::Latency, Limits::AGENT, config::Pulse::default())?;
    let (connection, version) = dial(&endpoint, client, addr, versions).await?;
    Ok(Visit { connection: node_connection(connection, version, addr)?, endpoint })
}

/// A connection to a cluster member that owns its own temporary endpoint.
#[derive(Debug)]
pub(crate) struct Visit {
    pub(crate) connection: Connection,
    endpoint: Endpoint,
}

impl Visit {
    /// Closes the endpoint and waits until the peer is notified. This process may exit right afterwards, which would
    /// otherwise leave the peer waiting.
    pub(crate) async fn end(self) {
        quiet(&self.endpoint).await;
    }
}

/// Creates a client endpoint on any free UDP port, in the address family of `addr`.
fn dialling(addr: SocketAddr) -> Result<Endpoint, EndpointError> {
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
    let peer = node(&connection).ok_or(EndpointError::WrongPeer { addr, why: super::Distrust::Missing })?;
    Ok(Connection::new(connection, peer, version))
}

fn node(connection: &quinn::Connection) -> Option<Peer> {
    let NodeCertificate { id, name, .. } = NodeCertificate::parse(&tls::end_entity(connection)?).ok()?;
    Some(Peer::Node { id, name })
}

fn route(versions: Versions, nodes: mpsc::Sender<Connection>, joiners: Joiners) -> Arc<Route> {
    let limit = StdMutex::new(JoinLimit::default());
    Arc::new(move |connection| match dial::agreed(connection, &versions) {
        Some((Protocol::Agent, version)) => match node(connection) {
            Some(peer) => Ok(Destination { peer, version, queue: nodes.clone() }),
            None => Err(Refusal { code: CODE_UNIDENTIFIED, reason: "no node certificate was presented".into() }),
        },
        Some((Protocol::Join, version)) => {
            let busy = |reason: &str| Refusal { code: CODE_BUSY, reason: reason.into() };
            let address = connection.remote_address().ip();
            if !limit.lock().unwrap_or_else(PoisonError::into_inner).admit(address, Instant::now()) {
                return Err(busy("too many join attempts from this address"));
            }
            let joiners = joiners.lock().unwrap_or_else(PoisonError::into_inner);
            let queue = joiners.clone().ok_or_else(|| busy("this node does not accept join requests"))?;
            Ok(Destination { peer: Peer::Joiner, version, queue })
        }
        Some((Protocol::Warden, _)) | None => {
            Err(Refusal { code: CODE_VERSION, reason: versions.to_string() })
        }
    })
}

/// Maximum number of join connections that wait to be accepted.
const JOINERS_MAX: usize = 16;
