//! Errors of issuing and of obtaining a node's certificate.

use std::path::PathBuf;

use protocol::peer::PeerError;
use transport::endpoint::EndpointError;
use transport::identity::IdentityError;
use transport::join::JoinError;

use crate::mover::Refusal;

/// Why this node does not sign a certificate.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SigningError {
    #[error("the node with the cluster's CA key is not connected")]
    NoCaKey,
    #[error("the cluster's CA key is not in {}", .0.display())]
    KeyMissing(PathBuf),
    #[error("the requesting node does not belong to the cluster")]
    NotMember,
    #[error("the request is for another key than the member's")]
    WrongKey,
    #[error(transparent)]
    Identity(#[from] IdentityError),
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
    pub(super) fn is_refusal(&self) -> bool {
        matches!(
            self,
            RenewalError::Join(JoinError::Refused(_) | JoinError::Endpoint(EndpointError::Refused { .. }))
        )
    }
}
