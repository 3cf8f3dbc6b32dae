//! Sends requests directly to wardens, whose state their agent knows only with a delay.

use std::path::Path;

use agent::warden_client::{WardenConnection, WardenError};
use protocol::control::{FromWarden, ToWarden, WardenStatus};
use tokio::time::{Instant, timeout_at};

/// Sends a request to a warden and returns its final reply, skipping progress messages.
pub(crate) async fn send_request(
    socket: &Path,
    request: ToWarden,
    until: Instant,
) -> Result<FromWarden, WardenError> {
    let exchange = async {
        let mut connection = WardenConnection::connect(socket).await.map_err(WardenError::Connect)?;
        connection.send(&request).await?;
        loop {
            match connection.recv().await? {
                FromWarden::Progress { .. } => {}
                reply => return Ok(reply),
            }
        }
    };
    timeout_at(until, exchange).await.unwrap_or(Err(WardenError::Timeout))
}

pub(crate) async fn fetch_status(socket: &Path, deadline: Instant) -> Result<WardenStatus, WardenError> {
    match send_request(socket, ToWarden::Status, deadline).await? {
        FromWarden::Status(status) => Ok(status),
        _ => Err(WardenError::UnexpectedReply),
    }
}
