//! A warden's endpoint, which authenticates each peer by one pinned key and rejects all others.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex as SyncMutex;
use quinn::{Endpoint, Runtime};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;

use super::config::{Options, TrafficProfile, endpoint_config, warden_transport};
use super::connection::{Connection, Peer};
use super::dial::{dial, negotiated_protocol};
use super::listener::{ACCEPT_BACKLOG, IdentifiedPeer, IdentifyPeer, Rejection, spawn_listener};
use super::roaming::{RoamingSocket, RoamingState};
use super::standby::StandbyExecutor;
use super::tls::{self, PinnedKeys};
use super::{CLOSE_NO_CERTIFICATE, CLOSE_VERSION_MISMATCH, EndpointError, close_endpoint, socket};
use crate::addr::KeyHash;
use crate::identity::WardenKey;
use crate::version::{Protocol, Versions};

/// The QUIC endpoint of a warden or relay, which connects to and accepts only peers with known keys. Dropping it stops
/// accepting; existing connections stay open.
#[derive(Debug)]
pub struct WardenEndpoint {
    endpoint: Endpoint,
    local_addr: SocketAddr,
    /// The current socket, which is replaced when the local address changes.
    socket: Arc<SyncMutex<Arc<RoamingSocket>>>,
    roaming_state: RoamingState,
    key: WardenKey,
    allowed_keys: Arc<PinnedKeys>,
    options: Options,
    accept_queue: Mutex<mpsc::Receiver<Connection>>,
    _accept_task: JoinSet<()>,
}

impl WardenEndpoint {
    /// Binds to a free UDP port in the range. Must be called within a tokio runtime, which may be single-threaded.
    ///
    /// The sender of memory pages connects from a second endpoint with
    /// [`TrafficProfile::Bulk`], because only a separate connection keeps pages from
    /// delaying system calls.
    ///
    /// # Errors
    /// [`EndpointError::NoFreePort`], [`EndpointError::Bind`] and [`EndpointError::TlsCredentials`].
    pub fn bind(
        key: &WardenKey,
        ip: IpAddr,
        ports: RangeInclusive<u16>,
        options: Options,
    ) -> Result<WardenEndpoint, EndpointError> {
        let allowed_keys = Arc::new(PinnedKeys::new([]));
        let alpn_ids = options.versions.alpn_ids(&[Protocol::Warden]);
        let roaming_state = RoamingState::new();
        let transport = warden_transport(&options, &roaming_state.large_packet_ban);
        let server = tls::server_config(key.tls_credentials(), allowed_keys.clone(), alpn_ids, transport)?;

        // The key is random, so wardens that start at the same time try different UDP ports first.
        let [high, low, ..] = key.hash().0;
        let socket = socket::bind_in_range(ip, ports, u16::from_be_bytes([high, low]))?;
        let addr = socket.local_addr().unwrap_or(SocketAddr::new(ip, 0));
        let bind_error = |source| EndpointError::Bind { addr, source };
        let socket = Arc::new(
            RoamingSocket::new(socket, roaming_state.clone(), options.packet_size).map_err(bind_error)?,
        );
        let mut settings = endpoint_config(options.packet_size);
        let id_source = roaming_state.clone();
        settings.cid_generator(move || Box::new(id_source.connection_id_generator()));
        let (quic_socket, socket) = (Arc::clone(&socket), Arc::new(SyncMutex::new(socket)));
        let runtime: Arc<dyn Runtime> = match options.standby_interval {
            Some(interval) => {
                StandbyExecutor::start(options.executor, Arc::clone(&socket), interval).map_err(bind_error)?
            }
            None => Arc::new(options.executor),
        };
        let endpoint = Endpoint::new_with_abstract_socket(settings, Some(server), quic_socket, runtime);
        let endpoint = endpoint.map_err(bind_error)?;

        let (queue, accepted) = mpsc::channel(ACCEPT_BACKLOG);
        let identify = identify_peer_callback(options.versions.clone(), queue);
        Ok(WardenEndpoint {
            _accept_task: spawn_listener(endpoint.clone(), options.executor, identify),
            endpoint,
            local_addr: addr,
            socket,
            roaming_state,
            key: key.clone(),
            allowed_keys,
            options,
            accept_queue: Mutex::new(accepted),
        })
    }

    /// Returns the bound address, which may be unspecified (`0.0.0.0`).
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// If this machine has lost the address that peers know, switches to its current address with the same UDP port and
    /// returns true. A connection survives if its peer accepts the new address, that is, if this side opened it or the
    /// peer [follows](WardenEndpoint::allow_peer_roaming) it.
    ///
    /// # Errors
    /// [`EndpointError::Bind`], in which case nothing has changed.
    pub fn handle_address_change(&self) -> Result<bool, EndpointError> {
        let socket = Arc::clone(&self.socket.lock());
        let bind_error = |source| EndpointError::Bind { addr: self.local_addr, source };
        if socket.ip_known_to_peers().map_err(bind_error)?.is_none_or(socket::is_local_address) {
            return Ok(false);
        }
        if socket.is_wildcard().map_err(bind_error)? {
            socket.let_kernel_choose_source();
            return Ok(true);
        }
        self.rebind().map(|()| true)
    }

    pub(super) fn rebind(&self) -> Result<(), EndpointError> {
        let mut socket = self.socket.lock();
        let bind_error = |source| EndpointError::Bind { addr: self.local_addr, source };
        let new_socket = Arc::new(socket.rebind(self.options.packet_size).map_err(bind_error)?);
        self.endpoint.rebind_abstract(Arc::clone(&new_socket) as _).map_err(bind_error)?;
        *socket = new_socket;
        Ok(())
    }

    /// Lets this outgoing connection survive a change of its peer's address, which QUIC alone does not. An endpoint
    /// does this for at most one peer.
    pub fn allow_peer_roaming(&self, connection: &Connection) {
        if let Peer::Warden(key) = *connection.peer() {
            self.roaming_state.paths().allow_roaming(key, connection.remote_address(), Instant::now());
        }
    }

    /// Adds `ip` as a candidate address for the peer of this connection. Outgoing datagrams are also sent there until
    /// the peer acknowledges one.
    pub fn add_candidate_address(&self, connection: &Connection, ip: IpAddr) {
        let quic_addr = connection.remote_address();
        if let Peer::Warden(key) = *connection.peer()
            && quic_addr.ip() != ip
        {
            let candidate = SocketAddr::new(ip, quic_addr.port());
            self.roaming_state.paths().add_candidate(key, quic_addr, candidate, Instant::now());
        }
    }

    /// Returns the send time of the newest packet that the peer has acknowledged, or `None` if there is none since
    /// either side changed its address. Call this periodically: it also makes the endpoint settle on the address that
    /// works.
    pub fn poll_last_acked_send_time(&self, connection: &Connection) -> Option<Instant> {
        let sent = connection.last_acked_send_time()?;
        if let Peer::Warden(key) = *connection.peer() {
            self.roaming_state.paths().on_ack(key, sent);
        }
        Some(sent)
    }

    /// Returns the hash of this endpoint's key, which a peer must [allow](WardenEndpoint::allow_peer) to accept it.
    #[must_use]
    pub fn key_hash(&self) -> KeyHash {
        self.key.hash()
    }

    /// Starts accepting connections from the warden with this key.
    pub fn allow_peer(&self, key: KeyHash) {
        self.allowed_keys.0.write().insert(key);
    }

    /// Stops accepting connections from the warden with this key. Its existing connections stay open.
    pub fn disallow_peer(&self, key: KeyHash) {
        self.allowed_keys.0.write().remove(&key);
    }

    /// Connects to the warden at `addr`, which must have exactly this key and must allow this endpoint's key.
    ///
    /// # Errors
    /// See [`EndpointError`].
    pub async fn connect(&self, addr: SocketAddr, key: KeyHash) -> Result<Connection, EndpointError> {
        let (credentials, verifier) = (Some(self.key.tls_credentials()), Arc::new(PinnedKeys::new([key])));
        let alpn_ids = self.options.versions.alpn_ids(&[Protocol::Warden]);
        let transport = warden_transport(&self.options, &self.roaming_state.large_packet_ban);
        let client = tls::client_config(credentials, verifier, alpn_ids, transport)?;
        let (connection, version) = dial(&self.endpoint, client, addr, &self.options.versions).await?;
        Ok(self.apply_stream_policy(Connection::new(connection, Peer::Warden(key), version)))
    }

    /// Returns the next incoming connection from an allowed warden, or `None` once the endpoint is closed. Cancel-safe.
    pub async fn accept(&self) -> Option<Connection> {
        let connection = self.accept_queue.lock().await.recv().await?;
        Some(self.apply_stream_policy(connection))
    }

    fn apply_stream_policy(&self, connection: Connection) -> Connection {
        match self.options.profile {
            TrafficProfile::LowLatency | TrafficProfile::Bulk => connection.with_rising_stream_limit(),
            TrafficProfile::Relay => connection,
        }
    }

    /// Closes all connections and waits up to a second for the peers to be notified.
    pub async fn close(&self) {
        close_endpoint(&self.endpoint).await;
    }
}

/// Returns the callback that identifies an incoming peer by its key hash and sends its connection to `queue`.
fn identify_peer_callback(versions: Versions, queue: mpsc::Sender<Connection>) -> Arc<IdentifyPeer> {
    Arc::new(move |connection| {
        let (_, version) = negotiated_protocol(connection, &versions)
            .ok_or_else(|| Rejection(CLOSE_VERSION_MISMATCH, versions.to_string()))?;
        let certificate = tls::peer_certificate(connection)
            .ok_or_else(|| Rejection(CLOSE_NO_CERTIFICATE, "no client certificate was presented".into()))?;
        let peer = Peer::Warden(KeyHash::from_certificate(&certificate));
        Ok(IdentifiedPeer { peer, version, accept_queue: queue.clone() })
    })
}
