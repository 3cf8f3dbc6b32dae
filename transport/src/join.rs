//! Joining a cluster: one request and one reply on a dedicated connection.
//!
//! ```text
//! joiner                                        node with the CA key
//!   | dials; the node's certificate must lead        |
//!   |   to the CA that the token names               |
//!   |--- JoinRequest: token, name, request --------->|  decide: redeem the token, sign
//!   |<-- JoinReply: certificates and peers, or error |
//! ```
//!
//! The joining node authenticates the cluster by the CA pin in its token before it sends anything. The cluster
//! authenticates the joining node by the token's secret.

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::channel::StreamKind;
use crate::endpoint::{CLOSE_NORMAL, Connection, EndpointError, close_endpoint, dial_to_join};
use crate::frame::FrameError;
use crate::identity::{CaPin, IdentityError, JoinToken, NodeIdentity, TokenError};
use crate::wire::stored::StorageFormat;

/// The request of a joining node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The token that authorises the join.
    pub token: JoinToken,
    /// The requested node name.
    pub name: String,
    /// The node's certificate signing request, in DER.
    pub request_der: Vec<u8>,
    /// The newest storage format that the node supports. Its number is sent as the frame's tail, which releases that
    /// know only format 1 omit and ignore.
    #[serde(skip)]
    pub format: StorageFormat,
}

/// The reply to a [`JoinRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinReply {
    /// The node is now a member of the cluster.
    Granted(JoinGrant),
    /// The request was refused.
    Refused(JoinRefusal),
}

/// The credentials and peer addresses that a new member receives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinGrant {
    /// The node's certificate, in PEM.
    pub certificate_pem: String,
    /// The CA certificates that the cluster's nodes trust, in PEM.
    pub authorities_pem: String,
    /// Network addresses of the cluster's other nodes, as text from the replicated state.
    pub peers: Vec<String>,
}

/// The reason why a join request is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum JoinRefusal {
    /// The token is invalid.
    #[error(transparent)]
    Token(TokenError),
    /// Another node already has the requested name.
    #[error("the cluster has a node named {0} already: choose another name")]
    NameTaken(String),
    /// The name or the signing request is invalid, or the CA cannot sign.
    #[error("the cluster's CA cannot sign the certificate: {0}")]
    Signing(String),
    /// The cluster could not commit the join in time. The token is still valid.
    #[error("the cluster cannot admit new nodes right now: {0}")]
    NoQuorum(String),
}

/// An error from joining a cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The node is unreachable, or does not belong to the cluster that issued the token.
    #[error("cannot reach the cluster")]
    Endpoint(#[from] EndpointError),
    /// Sending the request or receiving the reply failed.
    #[error("the connection failed during the join request")]
    Frame(#[from] FrameError),
    /// The peer timed out or closed the connection without a reply.
    #[error("no reply from the peer within {} s", JOIN_TIMEOUT.as_secs())]
    NoReply,
    /// The node refused the request.
    #[error("the node refuses the join request: {0}")]
    Refused(JoinRefusal),
    /// The key or certificate is invalid.
    #[error("invalid node key or certificate")]
    Identity(#[from] IdentityError),
}

/// The result of a successful join.
#[derive(Debug)]
pub struct JoinOutcome {
    /// The new node's key and certificates.
    pub identity: NodeIdentity,
    /// Network addresses of the cluster's other nodes, as text from the replicated state.
    pub peers: Vec<String>,
}

/// Joins the cluster of the node at `addr` under `name`.
///
/// # Errors
/// See [`JoinError`]. Only after [`JoinError::Frame`] and [`JoinError::NoReply`] is it unknown whether the token was
/// used.
pub async fn join(addr: SocketAddr, token: &JoinToken, name: &str) -> Result<JoinOutcome, JoinError> {
    let (key, request_der) = NodeIdentity::generate_key_and_csr()?;
    let dialled = dial_to_join(addr, token.ca_pin()).await?;
    let request = JoinRequest {
        token: token.clone(),
        name: name.to_owned(),
        request_der,
        format: StorageFormat::NEWEST,
    };
    let JoinGrant { certificate_pem, authorities_pem, peers } = request_grant(dialled, &request).await?;
    Ok(JoinOutcome { identity: key.into_identity(certificate_pem, &authorities_pem)?, peers })
}

/// Asks the node at `addr` for a new certificate. This is for a member whose certificate has expired, so that no node
/// accepts its connections.
///
/// A node that runs an older version refuses the request.
///
/// # Errors
/// See [`JoinError`].
pub async fn renew_expired_certificate(
    addr: SocketAddr,
    member: &NodeIdentity,
) -> Result<JoinGrant, JoinError> {
    let request_der = member.renewal_csr()?;
    let mut last_error = JoinError::NoReply;
    // Try the newest CA first: after a rotation it may be the only one that the cluster still has.
    for (pin, _) in member.trusted_cas().into_iter().rev() {
        match dial_to_join(addr, pin).await {
            Ok(dialled) => {
                let (token, name) = (JoinToken::for_renewal(pin), member.name().to_owned());
                let request = JoinRequest { token, name, request_der, format: StorageFormat::NEWEST };
                return request_grant(dialled, &request).await;
            }
            Err(error) => last_error = error.into(),
        }
    }
    Err(last_error)
}

/// Returns whether any QUIC endpoint responds at `addr`. Only a handshake is attempted.
pub async fn is_reachable(addr: SocketAddr) -> bool {
    use EndpointError::{Bind, Dial, NoReply};
    let dummy_pin = CaPin([0; 16]);
    !matches!(dial_to_join(addr, dummy_pin).await, Err(NoReply { .. } | Dial { .. } | Bind { .. }))
}

/// Serves one join request on a connection from [`JoinListener`](crate::endpoint::JoinListener): sends the result of
/// `decide` and returns it. `decide` must persist the redeemed token before it grants the request.
///
/// # Errors
/// [`JoinError::Frame`] and [`JoinError::NoReply`]. The request may have been granted without the joining node knowing
/// it.
pub async fn serve_request(
    connection: Connection,
    decide: impl AsyncFnOnce(JoinRequest) -> Result<JoinGrant, JoinRefusal>,
) -> Result<JoinReply, JoinError> {
    let exchange = async {
        let incoming_request = async {
            let (_, sender, mut receiver) = connection.accept().await.ok_or(JoinError::NoReply)?;
            // The peer is unauthenticated, so allocate no more memory than a request needs.
            if receiver.peek_frame_len().await?.is_none_or(|bytes| bytes > JOIN_REQUEST_BYTES_MAX) {
                return Err(JoinError::NoReply);
            }
            let (request, tail) = receiver.recv::<JoinRequest>().await?.ok_or(JoinError::NoReply)?;
            let format = tail.first().copied().map_or(StorageFormat::V1, StorageFormat::shared_with);
            Ok::<_, JoinError>((sender, JoinRequest { format, ..request }))
        };
        let (mut sender, request) =
            timeout(JOIN_REQUEST_TIMEOUT, incoming_request).await.map_err(|_| JoinError::NoReply)??;
        let reply = decide(request).await.map_or_else(JoinReply::Refused, JoinReply::Granted);
        sender.send(&reply, &[]).await?;
        sender.finish();
        // The joining node closes the connection once it has the reply. Closing it here could discard the reply.
        connection.closed().await;
        Ok(reply)
    };
    let result = timeout(JOIN_TIMEOUT, exchange).await;
    connection.close(CLOSE_NORMAL, "join request finished");
    result.map_err(|_| JoinError::NoReply)?
}

/// Sends a join request, waits for the reply and closes the temporary endpoint. Closing waits until the peer is
/// notified, because this process may exit right afterwards, which would leave the peer waiting.
async fn request_grant(
    (endpoint, connection): (quinn::Endpoint, Connection),
    request: &JoinRequest,
) -> Result<JoinGrant, JoinError> {
    let exchange = async {
        let (mut sender, mut receiver) = connection.open(StreamKind::Agent).await?;
        sender.send(request, &[request.format.number()]).await?;
        sender.finish();
        receiver.recv().await
    };
    let reply = timeout(JOIN_TIMEOUT, exchange).await;
    close_endpoint(&endpoint).await;
    match reply.map_err(|_| JoinError::NoReply)??.ok_or(JoinError::NoReply)? {
        (JoinReply::Granted(grant), _) => Ok(grant),
        (JoinReply::Refused(refusal), _) => Err(JoinError::Refused(refusal)),
    }
}

/// Maximum size of a join request. It is generous, so that an overlong name gets a proper error reply.
const JOIN_REQUEST_BYTES_MAX: usize = 128 * 1024;

/// Time within which a joining node must send its request.
const JOIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Time that either side waits for the whole exchange, which includes a Raft commit.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);

#[cfg(test)]
mod tests;
