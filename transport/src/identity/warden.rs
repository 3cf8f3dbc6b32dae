//! A warden's ephemeral key, which exists only as long as the warden runs.

use std::sync::Arc;

use rcgen::CertificateParams;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::{Credentials, IdentityError, generate_key};
use crate::addr::KeyHash;

/// A warden's key and self-signed certificate. No CA is involved: the agents exchange its [hash](WardenKey::hash) over
/// their own connection, and the peer accepts only that hash.
#[derive(Clone, Debug)]
pub struct WardenKey {
    certificate: CertificateDer<'static>,
    private_key: Arc<PrivateKeyDer<'static>>,
}

impl WardenKey {
    /// Generates a key and its certificate.
    ///
    /// # Errors
    /// [`IdentityError::GenerateKey`] and [`IdentityError::CreateCertificate`].
    pub fn generate() -> Result<WardenKey, IdentityError> {
        let key = generate_key()?;
        let certificate = CertificateParams::default().self_signed(&key)?;
        Ok(WardenKey { certificate: certificate.der().clone(), private_key: Arc::new(key.into()) })
    }

    /// Returns the key hash that the peer must allow.
    #[must_use]
    pub fn hash(&self) -> KeyHash {
        KeyHash::from_certificate(&self.certificate)
    }

    pub(crate) fn tls_credentials(&self) -> Credentials {
        (vec![self.certificate.clone()], self.private_key.clone_key())
    }
}
