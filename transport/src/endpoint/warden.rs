//! A warden's endpoint, which authenticates each peer by one pinned key and rejects all others.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex as Lock, PoisonError};
use std::time::Instant;

use quinn::Endpoint;
use rustls_pki_types::CertificateDer;
use tokio::sync::{Mutex, mpsc};

use super::config::{self, Options};
use super::connection::{Connection, Peer};
use super::dial::{self, dial};
use super::listener::{ACCEPT_BACKLOG, Destination, Listener, Refusal, Route};
use super::roaming::{RoamingSocket, RoamingState};
use super::tls::{self, Credentials, PinnedKeys};
use super::{CODE_UNIDENTIFIED, CODE_VERSION, EndpointError, close_endpoint, socket};
use crate::addr::KeyHash;
use crate::identity::WardenKey;
use crate::version::{Protocol, Versions};

/// Connects to and accepts wardens with known keys. Dropping it stops accepting; existing connections stay open.
#[derive(Debug)]
pub struct WardenEndpoint {
    endpoint: Endpoint,
    local_addr: SocketAddr,
    /// The current socket, which is replaced when the local address changes.
    socket: Lock<Arc<RoamingSocket>>,
    roaming_state: RoamingState,
    certificate: CertificateDer<'static>,
    private_key: rustls_pki_types::PrivateKeyDer<'static>,
    allowed: Arc<PinnedKeys>,
    options: Options,
    accepted: Mutex<mpsc::Receiver<Connection>>,
    _listener: Listener,
}

impl WardenEndpoint {
    /// Binds to a free UDP port in the range, with [`Profile::Latency`](super::Profile::Latency). Must be called within
    /// a tokio runtime, which may be single-threaded.
    ///
    /// # Errors
    /// [`EndpointError::NoFreePort`], [`EndpointError::Bind`] and [`EndpointError::Key`].
    pub fn bind(
        key: &WardenKey,
        ip: IpAddr,
        ports: RangeInclusive<u16>,
    ) -> Result<WardenEndpoint, EndpointError> {
        WardenEndpoint::bind_with(key, ip, ports, Options::default())
    }

    /// Like [`WardenEndpoint::bind`], but with options. The sender of memory pages connects from a second endpoint with
    /// [`Profile::Bulk`](super::Profile::Bulk), because only a separate connection keeps pages from delaying system
    /// calls.
    ///
    /// # Errors
    /// See [`WardenEndpoint::bind`].
    pub fn bind_with(
        key: &WardenKey,
        ip: IpAddr,
        ports: RangeInclusive<u16>,
        options: Options,
    ) -> Result<WardenEndpoint, EndpointError> {
        let allowed = Arc::new(PinnedKeys::new([]));
        let credentials = Credentials { chain: vec![key.certificate()], key: key.private_key() };
        let offers = options.versions.alpn_ids(&[Protocol::Warden]);
        let tls = tls::server(credentials, allowed.clone(), offers)?;
        let server = config::server(tls, options.profile, options.profile.limits(), options.liveness)?;

        // The key is random, so wardens that start at the same time try different UDP ports first.
        let [high, low, ..] = key.hash().0;
        let socket = socket::bind_in_range(ip, ports, u16::from_be_bytes([high, low]))?;
        let addr = socket.local_addr().unwrap_or(SocketAddr::new(ip, 0));
        let bind_error = |source| EndpointError::Bind { addr, source };
        let roaming_state = RoamingState::new();
        let socket = Arc::new(RoamingSocket::new(socket, roaming_state.clone()).map_err(bind_error)?);
        let mut settings = config::endpoint();
        let id_source = roaming_state.clone();
        settings.cid_generator(move || Box::new(id_source.connection_ids()));
        let (quic_socket, runtime) = (Arc::clone(&socket), Arc::new(options.tasks));
        let endpoint = Endpoint::new_with_abstract_socket(settings, Some(server), quic_socket, runtime);
        let endpoint = endpoint.map_err(bind_error)?;

        let (queue, accepted) = mpsc::channel(ACCEPT_BACKLOG);
        let listener =
            Listener::spawn(endpoint.clone(), options.tasks, route(options.versions.clone(), queue));
        Ok(WardenEndpoint {
            endpoint,
            local_addr: addr,
            socket: Lock::new(socket),
            roaming_state,
            certificate: key.certificate(),
            private_key: key.private_key(),
            allowed,
            options,
            accepted: Mutex::new(accepted),
            _listener: listener,
        })
    }

    /// Returns the bound address, which may be unspecified (`0.0.0.0`).
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// If this machine has lost the address that peers know, switches to its current address with the same UDP port and
    /// returns true. A connection survives if its peer accepts the new address, that is, if this side opened it or the
    /// peer [follows](WardenEndpoint::follow) it.
    ///
    /// # Errors
    /// [`EndpointError::Bind`], in which case nothing has changed.
    pub fn handle_address_change(&self) -> Result<bool, EndpointError> {
        let socket = Arc::clone(&self.socket.lock().unwrap_or_else(PoisonError::into_inner));
        let bind_error = |source| EndpointError::Bind { addr: self.local_addr, source };
        if socket.source().map_err(bind_error)?.is_none_or(socket::is_local_address) {
            return Ok(false);
        }
        if socket.is_wildcard().map_err(bind_error)? {
            socket.let_kernel_choose_source();
            return Ok(true);
        }
        self.rebind().map(|()| true)
    }

    pub(super) fn rebind(&self) -> Result<(), EndpointError> {
        let mut socket = self.socket.lock().unwrap_or_else(PoisonError::into_inner);
        let new_socket = socket.rebind().and_then(|new_socket| {
            let new_socket = Arc::new(new_socket);
            self.endpoint.rebind_abstract(Arc::clone(&new_socket) as _)?;
            Ok(new_socket)
        });
        *socket = new_socket.map_err(|source| EndpointError::Bind { addr: self.local_addr, source })?;
        Ok(())
    }

    /// Allows the peer of this outgoing connection to change its address. An endpoint follows at most one peer.
    pub fn follow(&self, connection: &Connection) {
        if let Peer::Warden(key) = *connection.peer() {
            self.roaming_state.paths().follow(key, connection.remote_address(), Instant::now());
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
    pub fn check_acks(&self, connection: &Connection) -> Option<Instant> {
        let sent = connection.last_acked_send_time()?;
        if let Peer::Warden(key) = *connection.peer() {
            self.roaming_state.paths().on_ack(key, sent);
        }
        Some(sent)
    }

    /// Returns the key hash that the peer must allow.
    #[must_use]
    pub fn key_hash(&self) -> KeyHash {
        KeyHash::from_certificate(&self.certificate)
    }

    /// Starts accepting connections from the warden with this key.
    pub fn allow(&self, key: KeyHash) {
        self.allowed.allow(key);
    }

    /// Stops accepting connections from the warden with this key. Its existing connections stay open.
    pub fn disallow(&self, key: KeyHash) {
        self.allowed.disallow(key);
    }

    /// Connects to the warden at `addr`, which must have exactly this key and must allow this endpoint's key.
    ///
    /// # Errors
    /// See [`EndpointError`].
    pub async fn connect(&self, addr: SocketAddr, key: KeyHash) -> Result<Connection, EndpointError> {
        let credentials =
            Credentials { chain: vec![self.certificate.clone()], key: self.private_key.clone_key() };
        let offers = self.options.versions.alpn_ids(&[Protocol::Warden]);
        let tls = tls::client(Some(credentials), Arc::new(PinnedKeys::new([key])), offers)?;
        let client =
            config::client(tls, self.options.profile, self.options.profile.limits(), self.options.liveness)?;
        let (connection, version) = dial(&self.endpoint, client, addr, &self.options.versions).await?;
        Ok(Connection::new(connection, Peer::Warden(key), version))
    }

    /// Returns the next incoming connection from an allowed warden, or `None` once the endpoint is closed. Cancel-safe.
    pub async fn accept(&self) -> Option<Connection> {
        self.accepted.lock().await.recv().await
    }

    /// Closes all connections and waits up to a second for the peers to be notified.
    pub async fn close(&self) {
        close_endpoint(&self.endpoint).await;
    }
}

fn route(versions: Versions, queue: mpsc::Sender<Connection>) -> Arc<Route> {
    Arc::new(move |connection| {
        let Some((_, version)) = dial::negotiated(connection, &versions) else {
            return Err(Refusal { code: CODE_VERSION, reason: versions.to_string() });
        };
        let Some(certificate) = tls::end_entity(connection) else {
            return Err(Refusal {
                code: CODE_UNIDENTIFIED,
                reason: "no client certificate was presented".into(),
            });
        };
        let peer = Peer::Warden(KeyHash::from_certificate(&certificate));
        Ok(Destination { peer, version, queue: queue.clone() })
    })
}
