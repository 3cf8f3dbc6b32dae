//! Incoming connections: runs a bounded number of handshakes in the background and queues the identified peers.

use std::sync::Arc;
use std::time::Duration;

use quinn::{Endpoint, Incoming};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::debug;

use super::admission::{HandshakeLimiter, HandshakePermit, HandshakeVerdict};
use super::connection::{Connection, Peer};
use super::tasks::Executor;
use super::{CLOSE_BUSY, dial};

/// A callback that identifies the peer after the handshake, or refuses it.
pub(super) type IdentifyPeer = dyn Fn(&quinn::Connection) -> Result<IdentifiedPeer, Rejection> + Send + Sync;

/// A peer whose incoming connection is accepted, and the queue that receives the connection.
pub(super) struct IdentifiedPeer {
    pub(super) peer: Peer,
    pub(super) version: u16,
    pub(super) accept_queue: mpsc::Sender<Connection>,
}

/// The close code and reason for a peer that is refused after the handshake.
pub(super) struct Rejection(pub(super) u32, pub(super) String);

/// Starts accepting connections in the background, until the endpoint is closed. Dropping the returned set aborts the
/// task and all handshakes in progress. Must be called within a tokio runtime.
pub(super) fn spawn_listener(
    endpoint: Endpoint,
    executor: Executor,
    identify: Arc<IdentifyPeer>,
) -> JoinSet<()> {
    let mut task = JoinSet::new();
    executor.spawn_in(&mut task, accept_connections(endpoint, executor, identify));
    task
}

async fn accept_connections(endpoint: Endpoint, executor: Executor, identify: Arc<IdentifyPeer>) {
    let limiter = HandshakeLimiter::default();
    let mut handshakes = JoinSet::new();
    loop {
        let incoming = tokio::select! {
            incoming = endpoint.accept() => incoming,
            Some(_) = handshakes.join_next() => continue,
        };
        let Some(incoming) = incoming else { return };
        match limiter.try_admit(incoming.remote_address().ip(), incoming.remote_address_validated()) {
            HandshakeVerdict::Accept(permit) => {
                executor.spawn_in(&mut handshakes, run_handshake(incoming, permit, Arc::clone(&identify)));
            }
            HandshakeVerdict::SendQuicRetry => {
                // `retry` fails only for an address that is already validated, and this one is not.
                let _ = incoming.retry();
            }
            HandshakeVerdict::Refuse => incoming.refuse(),
        }
    }
}

async fn run_handshake(incoming: Incoming, permit: HandshakePermit, identify: Arc<IdentifyPeer>) {
    let addr = incoming.remote_address();
    match timeout(HANDSHAKE_TIMEOUT, accept_or_refuse(incoming, &*identify)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => debug!(%addr, %error, "incoming connection failed during the handshake"),
        Err(_) => debug!(%addr, "incoming connection timed out during the handshake"),
    }
    drop(permit);
}

async fn accept_or_refuse(incoming: Incoming, identify: &IdentifyPeer) -> Result<(), quinn::ConnectionError> {
    let connection = incoming.accept()?.await?;
    let refuse = |code: u32, reason: &str| connection.close(code.into(), reason.as_bytes());
    match identify(&connection) {
        Ok(IdentifiedPeer { peer, version, accept_queue }) => match accept_queue.reserve().await {
            Ok(permit) => {
                dial::confirm_client_cert(&connection).await?;
                permit.send(Connection::new(connection, peer, version));
            }
            Err(_) => refuse(CLOSE_BUSY, "this endpoint does not accept connections of this kind"),
        },
        Err(Rejection(code, reason)) => {
            debug!(addr = %connection.remote_address(), reason, "refused an incoming connection");
            refuse(code, &reason);
        }
    }
    Ok(())
}

/// Maximum number of established connections that wait to be accepted, per kind of peer.
pub(super) const ACCEPT_BACKLOG: usize = 64;

/// Timeout for a handshake, including the wait for space in the accept queue.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
