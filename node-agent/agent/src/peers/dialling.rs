//! Dials other nodes, and closes the duplicate connection when both sides have dialled.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use machine::reason::released::CloseReason;
use tokio::time::{sleep, timeout};
use transport::NodeId;
use transport::endpoint::{AgentEndpoint, CLOSE_NORMAL, Connection, EndpointError};

use super::rpc::REQUEST_TIMEOUT;

/// Closes the redundant one of two connections to the same peer, after its pending requests have had time to complete.
pub(super) fn close_duplicate(connection: Connection, duplicates: Arc<()>) {
    // Two references are not waiting duplicates: the one in `Peer` and this one.
    if Arc::strong_count(&duplicates) > CLOSING_CONNECTIONS_MAX + 2 {
        return connection.close(CLOSE_NORMAL, &CloseReason::Duplicate.to_string());
    }
    tokio::spawn(async move {
        sleep(REQUEST_TIMEOUT).await;
        connection.close(CLOSE_NORMAL, &CloseReason::Duplicate.to_string());
        drop(duplicates);
    });
}

/// Closes a connection that has won a simultaneous dial if its peer does not respond on it. An agent that restarts just
/// after a connection was made looks like a simultaneous dial, but that connection is dead.
pub(super) async fn close_if_silent(connection: Connection) {
    let received = connection.bytes_received();
    let _ = timeout(SILENT_CONNECTION_TIMEOUT, super::capabilities::fetch(&connection)).await;
    if connection.bytes_received() == received {
        connection.close(CLOSE_NORMAL, &CloseReason::Duplicate.to_string());
    }
}

/// Dials a node's candidate addresses in order. Only the last one gets the full connection timeout.
pub(super) async fn dial_first_reachable(
    endpoint: &AgentEndpoint,
    mut addrs: Vec<SocketAddr>,
    id: NodeId,
) -> Result<Connection, EndpointError> {
    let last = addrs.pop();
    let mut first_error = None;
    for addr in addrs {
        match timeout(PER_ADDRESS_DIAL_TIMEOUT, endpoint.connect(addr, Some(id))).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => first_error = first_error.or(Some(error)),
            Err(_) => first_error = first_error.or(Some(EndpointError::NoReply { addr })),
        }
    }
    let Some(addr) = last else { unreachable!("every member has an address") };
    endpoint.connect(addr, Some(id)).await.map_err(|error| first_error.unwrap_or(error))
}

/// Maximum number of duplicate connections per peer that wait to be closed. Without it, a member could open any number.
const CLOSING_CONNECTIONS_MAX: usize = 4;

/// Connection timeout for each of a node's addresses except the last one tried, which gets the full timeout.
const PER_ADDRESS_DIAL_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long the winner of a simultaneous dial may stay silent. Closing a live connection only costs another dial.
const SILENT_CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);
