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
use super::listener::{ACCEPTED_MAX, Destination, Listener, Refusal, Route};
use super::roaming::{Compass, Roaming};
use super::tls::{self, Credentials, ExactKeys};
use super::{CODE_UNIDENTIFIED, CODE_VERSION, EndpointError, quiet, socket};
use crate::addr::KeyHash;
use crate::identity::WardenKey;
use crate::version::{Protocol, Versions};

/// Connects to and accepts wardens with known keys. Dropping it stops accepting; existing connections stay open.
#[derive(Debug)]
pub struct WardenEndpoint {
    endpoint: Endpoint,
    local_addr: SocketAddr,
    /// The current socket, which is replaced when the local address changes.
    socket: Lock<Arc<Roaming>>,
    compass: Compass,
    certificate: CertificateDer<'static>,
    private_key: rustls_pki_types::PrivateKeyDer<'static>,
    allowed: Arc<ExactKeys>,
    options: Options,
    accepted: Mutex<mpsc::Receiver<Connection>>,
    _listener: Listener,
}

impl WardenEndpoint {
    /// Binds to a free UDP port in the range, with [`Profile::Latency`](super::Profile::Latency). Must be called within
    /// a tokio runtime, which may be single-threaded.
    ///
    /// # Errors
    /// [`EndpointError::NoPort`], [`EndpointError::Bind`] and [`EndpointError::Key`].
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
        let allowed = Arc::new(ExactKeys::new([]));
        let credentials = Credentials { chain: vec![key.certificate()], key: key.private_key() };
        let offers = options.versions.offers(&[Protocol::Warden]);
        let tls = tls::server(credentials, allowed.clone(), offers)?;
        let server = config::server(tls, options.profile, options.profile.limits(), options.pulse)?;

        // The key is random, so wardens that start at the same time try different UDP ports first.
        let [high, low, ..] = key.hash().0;
        let socket = socket::bind_in(ip, ports, u16::from_be_bytes([high, low]))?;
        let addr = socket.local_addr().unwrap_or(SocketAddr::new(ip, 0));
        let unbound = |source| EndpointError::Bind { addr, source };
        let compass = Compass::new();
        let socket = Arc::new(Roaming::new(socket, compass.clone()).map_err(unbound)?);
        let mut settings = config::endpoint();
        let ids = compass.clone();
        settings.cid_generator(move || Box::new(ids.connection_ids()));
        let (carrier, runtime) = (Arc::clone(&socket), Arc::new(options.tasks));
        let endpoint = Endpoint::new_with_abstract_socket(settings, Some(server), carrier, runtime);
        let endpoint = endpoint.map_err(unbound)?;

        let (queue, accepted) = mpsc::channel(ACCEPTED_MAX);
        let listener =
            Listener::spawn(endpoint.clone(), options.tasks, route(options.versions.clone(), queue));
        Ok(WardenEndpoint {
            endpoint,
            local_addr: addr,
            socket: Lock::new(socket),
            compass,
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
    pub fn follow_address(&self) -> Result<bool, EndpointError> {
        let socket = Arc::clone(&self.socket.lock().unwrap_or_else(PoisonError::into_inner));
        let unknown = |source| EndpointError::Bind { addr: self.local_addr, source };
        if socket.source().map_err(unknown)?.is_none_or(socket::is_of_this_machine) {
            return Ok(false);
        }
        if socket.is_everywhere().map_err(unknown)? {
            socket.let_kernel_choose();
            return Ok(true);
        }
        self.rebind().map(|()| true)
    }

    pub(super) fn rebind(&self) -> Result<(), EndpointError> {
        let mut socket = self.socket.lock().unwrap_or_else(PoisonError::into_inner);
        let moved = socket.moved().and_then(|moved| {
            let moved = Arc::new(moved);
            self.endpoint.rebind_abstract(Arc::clone(&moved) as _)?;
            Ok(moved)
        });
        *socket = moved.map_err(|source| EndpointError::Bind { addr: self.local_addr, source })?;
        Ok(())
    }

    /// Allows the peer of this outgoing connection to change its address. An endpoint follows at most one peer.
    pub fn follow(&self, connection: &Connection) {
        if let Peer::Warden(key) = *connection.peer() {
            self.compass.paths().follow(key, connection.remote_address(), Instant::now());
        }
    }

    /// Adds `ip` as a candidate address for the peer of this connection. Outgoing datagrams are also sent there until
    /// the peer acknowledges one.
    pub fn try_also(&self, connection: &Connection, ip: IpAddr) {
        let known = connection.remote_address();
        if let Peer::Warden(key) = *connection.peer()
            && known.ip() != ip
        {
            let at = SocketAddr::new(ip, known.port());
            self.compass.paths().try_also(key, known, at, Instant::now());
        }
    }

    /// Returns the send time of the newest packet that the peer has acknowledged, or `None` if there is none since
    /// either side changed its address. Call this periodically: it also makes the endpoint settle on the address that
    /// works.
    pub fn answered(&self, connection: &Connection) -> Option<Instant> {
        let sent = connection.answered()?;
        if let Peer::Warden(key) = *connection.peer() {
            self.compass.paths().answered(key, sent);
        }
        Some(sent)
    }

    /// Returns the key hash that the peer must allow.
    #[must_use]
    pub fn key_hash(&self) -> KeyHash {
        KeyHash::of_certificate(&self.certificate)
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
        let offers = self.options.versions.offers(&[Protocol::Warden]);
        let tls = tls::client(Some(credentials), Arc::new(ExactKeys::new([key])), offers)?;
        let client =
            config::client(tls, self.options.profile, self.options.profile.limits(), self.options.pulse)?;
        let (connection, version) = dial(&self.endpoint, client, addr, &self.options.versions).await?;
        Ok(Connection::new(connection, Peer::Warden(key), version))
    }

    /// Returns the next incoming connection from an allowed warden, or `None` once the endpoint is closed. Cancel-safe.
    pub async fn accept(&self) -> Option<Connection> {
        self.accepted.lock().await.recv().await
    }

    /// Closes all connections and waits up to a second for the peers to be notified.
    pub async fn close(&self) {
        quiet(&self.endpoint).await;
    }
}

fn route(versions: Versions, queue: mpsc::Sender<Connection>) -> Arc<Route> {
    Arc::new(move |connection| {
        let Some((_, version)) = dial::agreed(connection, &versions) else {
            return Err(Refusal { code: CODE_VERSION, reason: versions.to_string() });
        };
        let Some(certificate) = tls::end_entity(connection) else {
            return Err(Refusal { code: CODE_UNIDENTIFIED, reason: "no client certificate was presented".into() });
        };
        let peer = Peer::Warden(KeyHash::of_certificate(&certificate));
        Ok(Destination { peer, version, queue: queue.clone() })
    })
}
