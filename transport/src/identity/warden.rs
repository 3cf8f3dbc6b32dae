//! A warden's ephemeral key, which exists only as long as the warden runs.

use rcgen::CertificateParams;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::{IdentityError, generate};
use crate::addr::KeyHash;

/// A fresh key with a self-signed certificate. No CA is involved: the agents exchange its [hash](WardenKey::hash) over
/// their own connection, and the peer accepts only that hash.
#[derive(Debug)]
pub struct WardenKey {
    certificate: CertificateDer<'static>,
    private_key: PrivateKeyDer<'static>,
}

impl WardenKey {
    /// Generates a key and its certificate.
    ///
    /// # Errors
    /// [`IdentityError::Generate`] and [`IdentityError::Certificate`].
    pub fn generate() -> Result<WardenKey, IdentityError> {
        let key = generate()?;
        let certificate =
            CertificateParams::default().self_signed(&key).map_err(IdentityError::Certificate)?;
        Ok(WardenKey { certificate: certificate.der().clone(), private_key: key.into() })
    }

    /// Returns the key hash that the peer must allow.
    #[must_use]
    pub fn hash(&self) -> KeyHash {
        KeyHash::from_certificate(&self.certificate)
    }

    pub(crate) fn certificate(&self) -> CertificateDer<'static> {
        self.certificate.clone()
    }

    pub(crate) fn private_key(&self) -> PrivateKeyDer<'static> {
        self.private_key.clone_key()
    }
}
