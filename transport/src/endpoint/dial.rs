//! Outgoing connections. A connection is established only once the peer has accepted it.
//!
//! In TLS 1.3 the client finishes the handshake before the server has seen the client's certificate. The server
//! therefore sends [`CERT_ACCEPTED_BYTE`] on a separate stream once it has identified the client, and the client waits for it.

use std::net::SocketAddr;
use std::time::Duration;

use quinn::crypto::rustls::HandshakeData;
use quinn::{ClientConfig, ConnectionError, Endpoint};
use tokio::time::timeout;

use super::EndpointError;
use crate::version::{Protocol, Versions};

/// Connects to `addr` and waits until the peer confirms that it accepts this side. Returns the connection and the
/// negotiated protocol version.
pub(super) async fn dial(
    endpoint: &Endpoint,
    config: ClientConfig,
    addr: SocketAddr,
    versions: &Versions,
) -> Result<(quinn::Connection, u16), EndpointError> {
    let connecting = endpoint.connect_with(config, addr, SERVER_NAME);
    let connecting = connecting.map_err(|source| EndpointError::Dial { addr, source })?;
    let handshake = timeout(DIAL_TIMEOUT, async {
        let connection = connecting.await?;
        wait_for_cert_accepted(&connection).await?;
        Ok(connection)
    });
    let outcome = handshake.await.map_err(|_| EndpointError::NoReply { addr })?;
    let connection = outcome.map_err(|error| EndpointError::from_handshake(addr, versions, error))?;
    // Without a common version, the peer should have closed the connection instead of sending the welcome byte.
    let Some((_, version)) = negotiated_protocol(&connection, versions) else {
        let (local_versions, peer_versions) = (versions.clone(), "unknown".into());
        return Err(EndpointError::Version { addr, local_versions, peer_versions });
    };
    Ok((connection, version))
}

/// Returns the negotiated protocol and version, or `None` if the two sides have no version in common.
pub(super) fn negotiated_protocol(
    connection: &quinn::Connection,
    versions: &Versions,
) -> Option<(Protocol, u16)> {
    let data = connection.handshake_data()?.downcast::<HandshakeData>().ok()?;
    versions.parse_alpn(&data.protocol?)
}

/// Sends the byte that confirms to the client that this server has accepted its certificate.
pub(super) async fn confirm_client_cert(connection: &quinn::Connection) -> Result<(), ConnectionError> {
    let mut stream = connection.open_uni().await?;
    if stream.write_all(&[CERT_ACCEPTED_BYTE]).await.is_err() {
        return Err(connection.closed().await);
    }
    // The byte is queued. If the connection is lost now, its next user notices.
    let _ = stream.finish();
    Ok(())
}

async fn wait_for_cert_accepted(connection: &quinn::Connection) -> Result<(), ConnectionError> {
    let mut stream = connection.accept_uni().await?;
    let mut byte = [0];
    match stream.read_exact(&mut byte).await {
        Ok(()) if byte == [CERT_ACCEPTED_BYTE] => return Ok(()),
        Ok(()) => connection.close(super::CLOSE_NO_CERTIFICATE.into(), b"no welcome"),
        Err(_) => {}
    }
    Err(connection.closed().await)
}

/// Timeout for connecting, including the wait for the peer's confirmation.
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// QUIC requires a server name. It is never checked, because peers are identified by their keys.
const SERVER_NAME: &str = "homing";

/// The byte with which a server confirms that it accepts the client's certificate.
const CERT_ACCEPTED_BYTE: u8 = 1;
