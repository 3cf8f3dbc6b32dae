//! Sends requests directly to wardens, whose state their agent knows only with a delay.

use std::path::Path;

use protocol::control::{FromWarden, ToWarden, WardenStatus};
use protocol::exchange;
use thiserror::Error;
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout_at};
use transport::frame::{FrameError, Reader, Writer};

/// Sends a request to a warden and returns its final reply, skipping progress messages.
pub(crate) async fn send_request(
    socket: &Path,
    request: ToWarden,
    until: Instant,
) -> Result<FromWarden, WardenError> {
    let exchange = async {
        let stream = UnixStream::connect(socket).await.map_err(WardenError::Connect)?;
        let (reader, writer) = stream.into_split();
        // Keep both halves open until the reply has arrived.
        let (mut reader, mut writer) = (Reader::new(reader), Writer::new(writer));
        exchange::send_to_warden(&mut writer, &request).await?;
        loop {
            match exchange::recv_reply(&mut reader).await? {
                Some(FromWarden::Progress { .. }) => {}
                Some(reply) => return Ok(reply),
                None => return Err(WardenError::WardenExited),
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

/// A failed request to a warden.
#[derive(Debug, Error)]
pub(crate) enum WardenError {
    #[error("cannot connect to the family's warden")]
    Connect(#[source] std::io::Error),
    #[error("cannot communicate with the family's warden")]
    Transport(#[from] FrameError),
    #[error("the family's warden has exited")]
    WardenExited,
    #[error("the family's warden refused: {0}")]
    Refused(String),
    #[error("the family's warden sent an unexpected reply")]
    UnexpectedReply,
    #[error("the family's warden did not finish in time")]
    Timeout,
}
