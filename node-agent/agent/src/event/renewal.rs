//! The outcome of a request for a new certificate.

use protocol::peer::PeerError;
use transport::endpoint::EndpointError;
use transport::identity::IdentityError;
use transport::join::JoinError;

use crate::mover::Refusal;

/// The outcome of a request for a new certificate for this node.
pub(crate) type RenewalResult = Result<IssuedCertificate, RenewalError>;

#[derive(Debug)]
pub(crate) struct IssuedCertificate {
    pub(crate) certificate_pem: String,
    /// The trusted CA certificates, if they may have changed while this node was out of contact.
    pub(crate) authorities_pem: Option<String>,
}

/// Why this node has not obtained a new certificate.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RenewalError {
    #[error("this node is not connected to any Raft server")]
    NoRaftServer,
    #[error("this node knows no other member of the cluster")]
    NoKnownMember,
    #[error("a Raft server sent an unexpected reply to the certificate request")]
    UnexpectedReply,
    /// The error with which a Raft server refused to sign the certificate.
    #[error("{0}")]
    FromPeer(PeerError),
    #[error(transparent)]
    Unreachable(#[from] Refusal),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl RenewalError {
    /// Returns whether a member was reached and refused the connection or the request.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(
            self,
            RenewalError::Join(JoinError::Refused(_) | JoinError::Endpoint(EndpointError::Refused { .. }))
        )
    }
}
