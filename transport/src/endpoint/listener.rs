//! Incoming connections: runs a bounded number of handshakes in the background and queues the identified peers.

use std::sync::Arc;
use std::time::Duration;

use quinn::{Endpoint, Incoming};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::debug;

use super::admission::{Admission, Slot, Verdict};
use super::connection::{Connection, Peer};
use super::tasks::Executor;
use super::{CODE_BUSY, dial};

/// A callback that identifies the peer after the handshake and selects the queue for its connection.
pub(super) type Route = dyn Fn(&quinn::Connection) -> Result<Destination, Refusal> + Send + Sync;

/// An identified peer and the queue that receives its connection.
pub(super) struct Destination {
    pub(super) peer: Peer,
    pub(super) version: u16,
    pub(super) queue: mpsc::Sender<Connection>,
}

/// The close code and reason for a peer that is refused after the handshake.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) code: u32,
    pub(super) reason: String,
}

/// A background task that accepts connections until it is dropped or the endpoint is closed.
#[derive(Debug)]
pub(super) struct Listener {
    // Dropping the set aborts the task and all handshakes in progress.
    _task: JoinSet<()>,
}

impl Listener {
    /// Starts accepting. Must be called within a tokio runtime.
    pub(super) fn spawn(endpoint: Endpoint, tasks: Executor, route: Arc<Route>) -> Listener {
        let mut task = JoinSet::new();
        tasks.spawn_in(&mut task, accept(endpoint, tasks, route));
        Listener { _task: task }
    }
}

async fn accept(endpoint: Endpoint, tasks: Executor, route: Arc<Route>) {
    let admission = Admission::default();
    let mut handshakes = JoinSet::new();
    loop {
        let incoming = tokio::select! {
            incoming = endpoint.accept() => incoming,
            Some(_) = handshakes.join_next() => continue,
        };
        let Some(incoming) = incoming else {
            return;
        };
        match admission.admit(incoming.remote_address().ip(), incoming.remote_address_validated()) {
            Verdict::Accept(slot) => {
                tasks.spawn_in(&mut handshakes, handshake(incoming, slot, Arc::clone(&route)));
            }
            Verdict::Retry => {
                // `retry` fails only for an address that is already validated, and this one is not.
                let _ = incoming.retry();
            }
            Verdict::Refuse => incoming.refuse(),
        }
    }
}

async fn handshake(incoming: Incoming, slot: Slot, route: Arc<Route>) {
    let addr = incoming.remote_address();
    match timeout(HANDSHAKE_TIMEOUT, identify(incoming, &*route)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => debug!(%addr, %error, "peer not accepted"),
        Err(_) => debug!(%addr, "peer not accepted: handshake timed out"),
    }
    drop(slot);
}

async fn identify(incoming: Incoming, route: &Route) -> Result<(), quinn::ConnectionError> {
    let connection = incoming.accept()?.await?;
    let refuse = |code: u32, reason: &str| connection.close(code.into(), reason.as_bytes());
    match route(&connection) {
        Ok(Destination { peer, version, queue }) => match queue.reserve().await {
            Ok(permit) => {
                dial::send_welcome(&connection).await?;
                permit.send(Connection::new(connection, peer, version));
            }
            Err(_) => refuse(CODE_BUSY, "this endpoint does not accept connections of this kind"),
        },
        Err(Refusal { code, reason }) => {
            debug!(addr = %connection.remote_address(), reason, "peer refused");
            refuse(code, &reason);
        }
    }
    Ok(())
}

/// Maximum number of established connections that wait to be accepted, per kind of peer.
pub(super) const ACCEPT_BACKLOG: usize = 64;

/// Timeout for a handshake, including the wait for space in the accept queue.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
