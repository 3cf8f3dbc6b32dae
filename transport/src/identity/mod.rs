//! Authentication: the cluster's CA, node certificates, join tokens and warden keys.

mod authority;
mod certificate;
mod file;
mod node;
mod token;
mod warden;

use std::io;
use std::path::PathBuf;

use rcgen::{KeyPair, PKCS_ED25519};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

pub use authority::{CaPin, CertificateAuthority};
pub use node::{JoinerKey, NodeIdentity};
pub use token::{JoinToken, TOKENS_MAX, TokenError, TokenRecord, unix_seconds};
pub use warden::WardenKey;

pub(crate) use certificate::NodeCertificate;

/// What one side needs to authenticate in TLS: its certificate chain, end-entity certificate first, and its private
/// key.
pub(crate) type Credentials = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// An error from creating, reading or writing a key or certificate.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// Key generation failed.
    #[error("cannot generate a key pair")]
    GenerateKey(#[source] rcgen::Error),
    /// Creating a certificate failed.
    #[error("cannot create the certificate")]
    CreateCertificate(#[from] rcgen::Error),
    /// A signing request is malformed or is not signed with its own key.
    #[error("bad certificate signing request")]
    BadSigningRequest(#[source] rcgen::Error),
    /// An invalid node or cluster name.
    #[error("bad name {0:?}: use 1 to 63 letters, digits, '-', '_' or '.', the first a letter or digit")]
    InvalidName(String),
    /// A certificate is malformed or is not a node certificate.
    #[error("invalid node certificate: {0}")]
    NotNodeCertificate(&'static str),
    /// The certificate does not match the private key.
    #[error("the certificate does not match the private key")]
    KeyMismatch,
    /// A file could not be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file could not be written.
    #[error("cannot write {}", path.display())]
    Write {
        /// Path of the file or its directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A private key file is accessible to users other than its owner.
    #[error("private key {} has mode {mode:03o}: run `chmod 600` on it, and replace it if it leaked", path.display())]
    InsecureKeyFile {
        /// Path of the key file.
        path: PathBuf,
        /// Permission bits of the key file.
        mode: u32,
    },
    /// A file holds no PEM certificate.
    #[error("no certificate in {}", .0.display())]
    NoCertificate(PathBuf),
    /// A file holds no private key.
    #[error("no private key in {}", path.display())]
    NoKey {
        /// Path of the key file.
        path: PathBuf,
        /// The parse error.
        source: rcgen::Error,
    },
}

/// Generates an Ed25519 key. All keys use Ed25519: it is small and fast to generate, and signing needs no randomness.
fn generate_key() -> Result<KeyPair, IdentityError> {
    KeyPair::generate_for(&PKCS_ED25519).map_err(IdentityError::GenerateKey)
}

/// Checks that a node or cluster name is safe to use in a certificate, on a command line and in a table.
fn check_name(name: &str) -> Result<(), IdentityError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let has_valid_start = name.bytes().next().is_some_and(|byte| byte.is_ascii_alphanumeric());
    if has_valid_start && name.len() <= NAME_BYTES_MAX && name.bytes().all(allowed) {
        Ok(())
    } else {
        // Truncate the name: it may come from an untrusted peer and ends up in a message.
        Err(IdentityError::InvalidName(name.chars().take(NAME_BYTES_MAX).collect()))
    }
}

/// Maximum length of a node or cluster name, the same as for a DNS label.
const NAME_BYTES_MAX: usize = 63;

#[cfg(test)]
mod tests;
