//! Errors of issuing a node's certificate.

use std::path::PathBuf;

use transport::identity::IdentityError;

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
